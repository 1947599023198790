//! Both backends on real files: reopened, damaged, killed, and without power.
#![allow(clippy::unwrap_used)] // helpers of tests fail as tests do

mod backup;
mod damage;
mod differential;
mod formats;
mod kill;
mod power_cuts;
mod reopen;
