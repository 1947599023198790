//! Programs beside running tasks, seen from here: `berth shell`, `berth run` within an allocation and `berth run --pty`.
//!
//! [`terminal`] makes the terminal here that of the program there;
//! [`ranks`] starts several that work together; [`forward`] brings ports here.

pub(crate) mod forward;
pub(crate) mod ranks;
pub(crate) mod terminal;
