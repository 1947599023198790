//! What people are told: why a job waits, why it sits where it sits, and what would start it.

pub(crate) mod evidence;
pub(crate) mod reason;
pub(crate) mod why;
