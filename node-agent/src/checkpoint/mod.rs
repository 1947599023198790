//! Checkpoints on this node: verifying and pruning them, joining the shards of several nodes, and copies for other nodes.

pub(crate) mod copies;
pub(crate) mod files;
mod hash_cache;
pub(crate) mod shards;
