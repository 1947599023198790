//! Programs beside running tasks, seen from here: steps, `berth shell` and `berth run --pty`.
//!
//! [`driver`] runs the step engine for `srun` and for `berth run`, whose front end is [`ranks`]; [`guard`] ends what a killed caller
//! leaves; [`terminal`] makes the terminal here that of the program there; [`forward`] brings ports here.

pub mod driver;
pub mod enclosing;
pub mod forward;
pub mod guard;
pub mod outage;
pub mod ranks;
pub mod streams;
pub mod terminal;
