//! Integration tests of the simulator's library and binary.

mod autoscale;
mod bad_rows;
mod chaos;
mod clusters;
mod gains;
mod guarantees;
mod guard;
mod imports;
mod interference;
mod interrupt;
mod intervals;
mod loaders;
mod multi_user;
mod openb;
mod placement;
mod policy_server;
mod pools;
mod predicted;
mod preemption;
mod published;
mod recorded;
mod run;
mod sia;
mod support;
mod teams;
mod whatif;
