//! Simulated clusters: chaos from seeds, and the twin.

mod seeds;
mod workload_sim;
