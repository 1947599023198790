//! Commands that concern this machine alone.

pub(super) mod cluster;
pub(super) mod help;
mod team;
