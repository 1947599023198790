//! Tests of both backends on real files: reopening, corruption, kills and power cuts.
#![allow(clippy::unwrap_used)] // test helpers may panic

mod backup;
mod damage;
mod differential;
mod formats;
mod kill;
mod power_cuts;
mod reopen;
mod support;
