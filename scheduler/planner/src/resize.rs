//! Resizes running jobs: by lending them idle GPUs, and in place if they can regroup.

pub(crate) mod in_place;
pub(crate) mod lend;
