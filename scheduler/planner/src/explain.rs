//! User-facing explanations: why a job waits, why it got its placement, and what would let it start.

pub(crate) mod evidence;
mod pools;
pub(crate) mod reason;
pub(crate) mod why;
