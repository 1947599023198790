//! Connections from callers to running tasks, over the stream to a master: to steps, to standard input and to ports.
//!
//! [`target`] resolves a connection's destination, off the event loop; [`pipes`] carries its bytes.

pub(crate) mod legacy_input;
pub(crate) mod pipes;
mod ports;
pub(crate) mod probe;
mod sockets;
pub(crate) mod steps;
pub(crate) mod target;
