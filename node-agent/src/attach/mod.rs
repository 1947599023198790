//! Connections from callers to running tasks, over the stream to a master.

pub(crate) mod pipes;
pub(crate) mod ports;
pub(crate) mod steps;
