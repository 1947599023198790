//! Tests of the workload simulator, on small workloads with known results.

mod faults;
mod fixtures;
mod forecasts;
mod initial_state;
mod isolated;
mod models;
mod modes;
mod pools;
mod queues;
mod randomised;
mod rentals;
mod rounds;
