//! A bridge against objects as the API server sends them. The chaos world has it with real masters and with faults.

mod gangs;
mod lab;
mod nodes;
mod places;
mod volumes;
mod workloads;
