//! Copies of checkpoints on other nodes' disks: who keeps one, and from whom a node fetches it.

use std::collections::BTreeSet;

use berth_types::{CheckpointHolder, CheckpointKey, CheckpointRecord, JobId, NodeId};

use crate::{Job, Node, State};

/// Who should keep a copy of this checkpoint, if anybody can.
///
/// A node in another rack than the one that wrote it if there is one, since a rack's power or switch fails as a whole. Among
/// equals the highest random weight decides (Thaler and Ravishankar, IEEE/ACM Transactions on Networking 1998): copies of
/// many jobs spread evenly, those of one job stay together, and whoever leads chooses alike.
pub fn choose_keeper(
    state: &State,
    checkpoint: CheckpointKey,
    can_take: impl Fn(NodeId) -> bool,
) -> Option<NodeId> {
    let copies = state.copies.get(&checkpoint)?;
    let holders: BTreeSet<NodeId> = copies.holders().collect();
    let racks: BTreeSet<&str> = holders
        .iter()
        .filter_map(|id| rack_of(state, *id))
        .collect();
    let able = state
        .copy_stores
        .keys()
        .filter_map(|id| state.nodes.get(id))
        .filter(|node| {
            // Whoever runs an agent reads its copies.
            let users = &node.spec.admission.users;
            users.is_empty()
                || state
                    .job(checkpoint.job)
                    .is_some_and(|job| users.contains(&job.spec.user))
        });
    able.filter(|node| node.is_schedulable() && !holders.contains(&node.id) && can_take(node.id))
        .max_by_key(|node| {
            let is_apart = !racks.contains(node.spec.rack.as_str());
            (is_apart, weight(checkpoint.job, node.id), node.id)
        })
        .map(|node| node.id)
}

/// What a job can go on from now, newest first. What only lost nodes have on their disks may come back with them, so it is
/// passed over, and stays registered.
pub fn within_reach<'a>(
    state: &'a State,
    job: &'a Job,
) -> impl Iterator<Item = &'a CheckpointRecord> {
    let is_lost = |id: NodeId| state.nodes.get(&id).is_some_and(|node| node.lost);
    let is_within = move |record: &&CheckpointRecord| {
        let Some(copies) = state.copies.get(&record.key(job.id)) else {
            return true;
        };
        !job.spec.checkpoint.dir.is_empty()
            || copies.holders().next().is_none()
            || !copies.holders().all(is_lost)
    };
    job.checkpoints.iter().filter(is_within)
}

/// Whom `reader` asks for these checkpoints, nearest first: its own rack before others. What only lost nodes
/// have is lost, so that a job goes on from what there is.
pub fn holders(
    state: &State,
    job: JobId,
    checkpoints: &[CheckpointRecord],
    reader: NodeId,
) -> Vec<CheckpointHolder> {
    let own_rack = rack_of(state, reader);
    let mut all = Vec::new();
    for record in checkpoints {
        let Some(copies) = state.copies.get(&record.key(job)) else {
            continue;
        };
        let others = copies.holders().filter(|id| *id != reader);
        let nodes = others.filter_map(|id| state.nodes.get(&id).map(AsRef::as_ref));
        let mut nodes: Vec<&Node> = nodes.filter(|node| !node.lost).collect();
        nodes.sort_by_key(|node| {
            let is_near = own_rack.is_some() && own_rack == rack_of(state, node.id);
            (!is_near, node.id)
        });
        all.extend(nodes.into_iter().filter_map(|node| {
            Some(CheckpointHolder {
                epoch: record.epoch,
                step: record.step,
                node: node.spec.name.clone(),
                address: state.copy_stores.get(&node.id)?.to_string(),
            })
        }));
    }
    all
}

/// A node's rack, if it is known.
fn rack_of(state: &State, node: NodeId) -> Option<&str> {
    let rack = state.nodes.get(&node)?.spec.rack.as_str();
    (!rack.is_empty()).then_some(rack)
}

/// The finaliser of SplitMix64 over both numbers.
fn weight(job: JobId, node: NodeId) -> u64 {
    let mut z = job.0.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ u64::from(node.0).rotate_left(32);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}
