//! Commands about the cluster as a whole.

pub(super) mod backup;
pub(super) mod certificates;
pub(super) mod events;
pub(super) mod masters;
pub(super) mod policy;
pub(super) mod queues;
pub(super) mod site;
pub(super) mod status;
mod train;
pub(super) mod whatif;
