//! The tests of `make test-release`: packages, installs, real accounts and real frameworks.

mod frameworks;
mod grpc;
mod installed;
mod launchers;
mod monitoring;
mod pack;
mod packages;
mod resizing;
mod second_host;
mod single_worker;
mod slurm;
mod units;
