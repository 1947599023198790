//! One member and its messages, and whole groups of members.
#![allow(clippy::unwrap_used)] // helpers of tests fail as tests do

mod cluster;
mod happy_path;
mod messages;
