//! Integration tests of single Raft members and of whole groups.
#![allow(clippy::unwrap_used)] // test helpers may panic

mod cluster;
mod happy_path;
mod messages;
