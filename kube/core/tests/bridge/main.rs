//! A bridge against objects as the API server sends them. The chaos world has it with real masters and with faults.

mod devices;
mod gangs;
mod hints;
mod lab;
mod nodes;
mod places;
mod replicas;
mod sharing;
mod spark;
mod topology;
mod volumes;
mod workloads;
