//! A bridge against objects as the API server sends them. The chaos world has it with real masters and with faults.

mod cluster;
mod devices;
mod foreign;
mod gangs;
mod hints;
mod lab;
mod min_resources;
mod nodes;
mod outcomes;
mod places;
mod rendezvous;
mod replicas;
mod sharing;
mod slices;
mod spark;
mod topology;
mod volumes;
mod workloads;
