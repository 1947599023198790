//! Tests of the replicated state: scripts with golden output, property tests, encoding and invariant checks.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)] // tests read golden files and UPDATE_GOLDEN

mod attained_service;
mod batch;
mod certificates;
mod copies;
mod encoding;
mod environments;
mod epochs;
mod health;
mod interrupted_tasks;
mod invariants;
mod job_stores;
mod keys;
mod laws;
mod limits;
mod make;
mod notifications;
mod operations;
mod pods;
mod pool_admission;
mod pools;
mod queries;
mod random;
mod recovery;
mod regrouping;
mod revisions;
mod samples;
mod script;
mod script_args;
mod scripts;
mod services;
mod time;
mod trials;
mod usage;
mod workflows;
