//! Which account of the operating system a user of the cluster has, and whether tasks may run under it.
//!
//! Owns the operator's [`Rules`] and the questions to the host's name service. Must not know who asks, or how a process becomes
//! the account. Everything here blocks: a name service may be far away.

mod nss;
mod rules;

pub use nss::{NSSWITCH, remote_source};
pub use nss::{by_name, by_uid};
pub use rules::{Refusal, Rules};
