//! Simulated clusters: chaos from seeds, and the twin.

mod seeds;
mod twin;
