//! Tests of the NVML probe process, on the fake library and, where installed, on NVIDIA's.

mod contract;
mod driver_faults;
mod harness;
mod readings;
mod supervision;
