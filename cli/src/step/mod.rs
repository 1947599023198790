//! Programs beside running tasks, seen from here: steps, `berth shell` and `berth run --pty`.
//!
//! [`driver`] runs the step engine for `srun` and for `berth run`, whose front end is [`ranks`]; [`guard`] ends what a killed caller
//! leaves; [`terminal`] makes the terminal here that of the program there; [`forward`] brings ports here.

pub(crate) mod driver;
pub(crate) mod forward;
pub(crate) mod guard;
pub(crate) mod holds;
pub(crate) mod outage;
pub(crate) mod ranks;
pub(crate) mod streams;
pub(crate) mod terminal;
