//! Checkpoints on this node: verification, pruning, merging of shards, and transfers to other nodes and stores.

pub(crate) mod copies;
pub(crate) mod files;
pub(crate) mod hash_cache;
pub(crate) mod opened;
pub(crate) mod shards;
