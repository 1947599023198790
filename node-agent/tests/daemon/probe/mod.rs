//! The probe as a process, on a library with scenarios; and, where the machine has NVIDIA's own, on that as well.

mod contract;
mod driver_faults;
mod harness;
mod readings;
mod supervision;
