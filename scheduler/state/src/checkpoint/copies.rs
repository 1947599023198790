//! Chooses the nodes that store copies of node-local checkpoints, and the nodes to fetch them from.

use std::collections::BTreeSet;

use berth_types::{CheckpointHolder, CheckpointKey, CheckpointRecord, JobId, NodeId, ShardHolder};

use crate::{Job, Node, State};

/// Chooses a node to store another copy of a checkpoint; `None` if no node can.
///
/// A rack without a copy is preferred, since a rack's power or switch fails as a whole. Ties go to the highest random
/// weight (Thaler and Ravishankar, IEEE/ACM Transactions on Networking 1998): copies of many jobs spread evenly, those
/// of one job stay together, and every leader makes the same choice.
pub fn choose_copy_node(
    state: &State,
    checkpoint: CheckpointKey,
    can_take: impl Fn(NodeId) -> bool,
) -> Option<NodeId> {
    let copies = state.checkpoint_copies.get(&checkpoint).into_iter();
    let holders: BTreeSet<NodeId> = copies.flat_map(|copies| copies.holders()).collect();
    let shard_nodes: BTreeSet<NodeId> = state
        .shards_of(checkpoint)
        .iter()
        .map(|part| part.node)
        .collect();
    if holders.is_empty() && shard_nodes.is_empty() {
        return None;
    }
    let racks: BTreeSet<&str> = holders
        .union(&shard_nodes)
        .filter_map(|id| rack_of(state, *id))
        .collect();
    let owner = state.job(checkpoint.job).map(|job| &job.spec.user);
    // The user who runs an agent can read the copies on its node.
    let is_trusted = |node: &Node| {
        let users = &node.spec.admission.users;
        users.is_empty() || owner.is_some_and(|owner| users.contains(owner))
    };
    state
        .copy_stores
        .keys()
        .filter_map(|id| state.nodes.get(id))
        .filter(|node| is_trusted(node) && node.is_schedulable())
        .filter(|node| !holders.contains(&node.id) && can_take(node.id))
        .filter(|node| shard_nodes.is_empty() || node.spec.admission.capabilities.object_store)
        .max_by_key(|node| {
            let is_other_rack = !racks.contains(node.spec.rack.as_str());
            let weight = rendezvous_weight(checkpoint.job, node.id);
            (
                !shard_nodes.contains(&node.id),
                is_other_rack,
                weight,
                node.id,
            )
        })
        .map(|node| node.id)
}

/// Returns the checkpoints that a job can resume from now, newest first. A checkpoint that only lost nodes have is
/// skipped but stays registered, since they may return.
pub fn reachable_checkpoints<'a>(
    state: &'a State,
    job: &'a Job,
) -> impl Iterator<Item = &'a CheckpointRecord> {
    let is_lost = |id: NodeId| state.nodes.get(&id).is_some_and(|node| node.lost);
    let is_reachable = move |record: &&CheckpointRecord| {
        let key = record.key(job.id);
        if state.durable_record(key).is_some() {
            return true;
        }
        if state.checkpoint_shards.contains_key(&key) {
            return is_on_present_nodes(state, key);
        }
        let Some(copies) = state.checkpoint_copies.get(&key) else {
            return true;
        };
        let is_node_local =
            !job.spec.checkpoint.has_shared_dir() && copies.holders().next().is_some();
        !is_node_local || !copies.holders().all(is_lost)
    };
    state
        .known_checkpoints(job)
        .into_iter()
        .filter(is_reachable)
}

/// True if nodes that are not lost have a copy of the checkpoint, or all of its shards.
pub fn is_on_present_nodes(state: &State, key: CheckpointKey) -> bool {
    if let Some(set) = state.checkpoint_shards.get(&key)
        && set.is_complete()
        && state.are_shards_present(&set.shards)
    {
        return true;
    }
    let copies = state.checkpoint_copies.get(&key);
    copies.is_some_and(|copies| copies.holders().any(|node| state.is_node_present(node)))
}

/// Returns where to fetch each shard of a checkpoint; empty unless all are reachable. Merged copies are preferred, since
/// a node reports the loss of a copy, but not that of a shard.
pub fn shard_holders(state: &State, key: CheckpointKey) -> Vec<ShardHolder> {
    let copies: Vec<NodeId> = state.present_copies(key).collect();
    let mut copies = copies.iter().cycle();
    let mut holders = Vec::new();
    for part in state.shards_of(key) {
        let node = *copies.next().unwrap_or(&part.node);
        if !state.is_node_present(node) {
            return Vec::new();
        }
        holders.push(ShardHolder {
            shard: part.shard.clone(),
            node: state.name_of_node(node).unwrap_or_default().to_owned(),
            address: state
                .copy_stores
                .get(&node)
                .map_or_else(String::new, ToString::to_string),
        });
    }
    holders
}

/// Returns the nodes from which `reader` can fetch these checkpoints, those in its rack first. Lost nodes are left out,
/// so that the job resumes from an available checkpoint.
pub fn nearest_holders(
    state: &State,
    job: JobId,
    checkpoints: &[CheckpointRecord],
    reader: NodeId,
) -> Vec<CheckpointHolder> {
    let reader_rack = rack_of(state, reader);
    let mut holders = Vec::new();
    for record in checkpoints {
        let Some(copies) = state.checkpoint_copies.get(&record.key(job)) else {
            continue;
        };
        let others = copies.holders().filter(|id| *id != reader);
        let nodes = others.filter_map(|id| state.nodes.get(&id).map(AsRef::as_ref));
        let mut nodes: Vec<&Node> = nodes.filter(|node| !node.lost).collect();
        nodes.sort_by_key(|node| {
            let is_near = reader_rack.is_some() && reader_rack == rack_of(state, node.id);
            (!is_near, node.id)
        });
        holders.extend(nodes.into_iter().filter_map(|node| {
            Some(CheckpointHolder {
                epoch: record.epoch,
                step: record.step,
                node: node.spec.name.clone(),
                address: state.copy_stores.get(&node.id)?.to_string(),
            })
        }));
    }
    holders
}

/// A node's rack, if it is known.
fn rack_of(state: &State, node: NodeId) -> Option<&str> {
    let rack = state.nodes.get(&node)?.spec.rack.as_str();
    (!rack.is_empty()).then_some(rack)
}

/// Hashes both ids with the finaliser of SplitMix64.
fn rendezvous_weight(job: JobId, node: NodeId) -> u64 {
    let mut z = job.0.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ u64::from(node.0).rotate_left(32);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}
