//! Integration tests of in-process masters, called over real gRPC.
#![allow(clippy::unwrap_used)] // test helpers may panic, like the tests themselves

mod backup;
mod certificates;
mod changes;
mod gangs;
mod job_files;
mod keys;
mod metrics;
mod node_owners;
mod one_master;
mod policies;
mod providers;
mod rejections;
mod released;
mod requeue;
mod roles;
mod stores;
mod submit_batch;
mod support;
mod three_masters;
mod unknown_leader;
