//! Tests of the chaos simulation and the workload simulator.

mod seeds;
mod workload_sim;
