//! The `berth-sim` tool, which runs Berth's simulators from the command line.
//!
//! Owns files, threads, terminals and the choice of policies around `berth-world`, which stays pure. Must not know:
//! simulator internals, real clusters, or networks (except for callers of [`policy_server`]).
//!
//! Start reading at [`chaos`] (fault injection over many seeds), [`experiment`] (one workload under one policy),
//! [`load`] (trace formats), [`runner`] (many runs in parallel), then [`cli`].

pub mod chaos;
pub mod checkpoints;
pub mod cli;
pub mod cluster;
pub mod compare;
pub mod describe;
pub mod experiment;
pub mod forecast;
pub mod gains;
pub mod generate;
pub mod help;
pub mod input;
pub mod load;
pub mod output;
pub mod policy_server;
pub mod pools;
pub mod report;
pub mod reproduce;
pub mod runner;
pub mod scale;
pub mod serve;
pub mod spot;
pub mod statistics;
pub mod stragglers;
mod synthetic;
pub mod whatif;
