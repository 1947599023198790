//! Checkpoints on this node: verification, pruning, merging of shards, and replication to other nodes.

pub(crate) mod copies;
pub(crate) mod files;
pub(crate) mod hash_cache;
pub(crate) mod shards;
