//! Tests of the replicated state: scripts with golden output, laws over random commands, bytes, and invariants that fail.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)] // tests read golden files and UPDATE_GOLDEN

mod batch;
mod bytes;
mod certificates;
mod copies;
mod epochs;
mod interrupted_tasks;
mod invariants;
mod keys;
mod laws;
mod limits;
mod make;
mod messages;
mod operations;
mod pods;
mod random;
mod reads;
mod recovery;
mod regrouping;
mod revisions;
mod samples;
mod script;
mod scripts;
mod service;
mod services;
mod setups;
mod time;
mod trials;
mod usage;
mod words;
mod workflows;
