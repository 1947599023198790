//! Integration tests that run real agents, keepers and tasks against a fake master.

// Test helpers may panic, like the tests themselves.
#![allow(clippy::unwrap_used)]

mod adoption;
mod checkpoints;
mod cloud;
mod gpus;
mod guard;
mod harness;
mod host;
mod input;
mod lifecycle;
mod logs;
mod masters;
mod probe;
mod run;
mod socket;
mod steps;
