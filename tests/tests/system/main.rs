//! The programs as real processes. What lies in `release` needs more than the compiler: `make test-release` installs it.
#![allow(clippy::unwrap_used)] // helpers of tests fail as tests do

mod bad_input;
mod cli;
mod hardware;
mod hooks;
mod input;
mod launchers;
mod manual;
mod messages;
mod nemesis;
mod policy;
mod python;
mod recorded;
mod release;
mod released;
mod repairs;
mod scenarios;
mod service;
mod serving;
mod slurm;
mod teams;
mod upgrade;
