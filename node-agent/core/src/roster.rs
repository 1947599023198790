//! Builds the roster, the list of GPUs that a node advertises, from the devices that the driver lists.
//!
//! Placements refer to GPUs by roster index, so indices are stable: a GPU that disappears keeps its slot and counts as
//! lost. A new card or partition takes its predecessor's slot, or else is appended.

mod cards;

use berth_types::{GpuInfo, gpu_model};

use crate::telemetry::{GpuIdentity, GpuPath};
pub use cards::{CardAddresses, DriverListing};

const UNKNOWN_MODEL: &str = "unknown";

/// Merges the `found` [devices](devices_in_order) into the previous roster. `unidentified` holds the ascending driver
/// indices of listed GPUs whose identity cannot be read. `paths` is `None` while the topology is unknown.
///
/// Every listed GPU gets a slot, so that users can see what is out of service. That includes unidentified GPUs and
/// those in MIG mode without instances, neither of which takes tasks
/// ([`gpu_availability`](crate::gpus::gpu_availability)).
pub fn build_roster(
    before: &[GpuInfo],
    found: &[GpuIdentity],
    unidentified: &[u16],
    paths: Option<&[GpuPath]>,
) -> Vec<GpuInfo> {
    let mut roster = before.to_vec();
    // Slots that were given to unidentified GPUs earlier are reused before the roster grows.
    let mut nameless_slots = (0..before.len()).filter(|slot| before[*slot].uuid.is_empty());
    // An unidentified GPU is probably a previously known one that is now missing.
    let is_missing = |entry: &&GpuInfo| !entry.uuid.is_empty() && !is_found(entry, found);
    let mut missing = before.iter().filter(is_missing).count();

    let mut listed: Vec<Option<&GpuIdentity>> = found.iter().map(Some).collect();
    for index in unidentified {
        listed.insert(usize::from(*index).min(listed.len()), None);
    }
    for gpu in listed {
        let Some(gpu) = gpu else {
            if missing > 0 {
                missing -= 1;
            } else if nameless_slots.next().is_none() {
                roster.push(placeholder_gpu(roster.len()));
            }
            continue;
        };
        let known_slot = before.iter().position(|entry| entry.uuid == gpu.uuid);
        let slot = known_slot
            .or_else(|| nameless_slots.next())
            .unwrap_or(roster.len());
        if slot == roster.len() {
            roster.push(placeholder_gpu(slot));
        }
        let entry = &mut roster[slot];
        *entry = GpuInfo {
            uuid: gpu.uuid.clone(),
            model: match &gpu.profile {
                Some(profile) => gpu_model::mig_model(&gpu.name, profile),
                // An AMD GPU keeps its name as reported.
                None if gpu.rocm_index.is_some() => gpu.name.clone(),
                None => gpu_model::short_name(&gpu.name),
            },
            mem_bytes: gpu.mem_bytes.unwrap_or(entry.mem_bytes),
            nvlink_group: entry.nvlink_group,
            numa: gpu.numa.unwrap_or(0),
        };
    }
    if let Some(paths) = paths {
        assign_nvlink_groups(&mut roster, found, paths);
    }
    roster
}

/// The cards' allocatable devices. Each card's first comes before all others, so that its slot is the driver's index.
pub fn devices_in_order(cards: &[GpuIdentity]) -> Vec<GpuIdentity> {
    let mut ordered = Vec::new();
    let mut further = Vec::new();
    for card in cards {
        let mut devices = card.devices().into_iter();
        ordered.extend(devices.next());
        further.extend(devices);
    }
    ordered.append(&mut further);
    ordered
}

fn is_found(entry: &GpuInfo, found: &[GpuIdentity]) -> bool {
    found.iter().any(|gpu| gpu.uuid == entry.uuid)
}

/// A roster entry without an identity, in an NVLink group of its own.
fn placeholder_gpu(slot: usize) -> GpuInfo {
    GpuInfo {
        uuid: String::new(),
        model: UNKNOWN_MODEL.to_owned(),
        mem_bytes: 0,
        nvlink_group: u16::try_from(slot).unwrap_or(u16::MAX),
        numa: 0,
    }
}

/// Labels each NVLink-connected component with the lowest roster index in it.
fn assign_nvlink_groups(roster: &mut [GpuInfo], found: &[GpuIdentity], paths: &[GpuPath]) {
    let slot = |index: u16| {
        // MIG instances have no NVLink.
        let mut whole = found.iter().filter(|gpu| gpu.profile.is_none());
        let uuid = &whole.find(|gpu| gpu.index == index)?.uuid;
        roster.iter().position(|entry| entry.uuid == *uuid)
    };
    let mut links: Vec<(usize, usize)> = paths
        .iter()
        .filter(|path| path.nvlink)
        .filter_map(|path| Some((slot(path.a)?, slot(path.b)?)))
        .collect();
    // A missing GPU reports no links, so keep its previous group together.
    for (a, entry) in roster.iter().enumerate() {
        if !is_found(entry, found) {
            let peers = (0..roster.len()).filter(|b| roster[*b].nvlink_group == entry.nvlink_group);
            links.extend(peers.map(|b| (a, b)));
        }
    }

    // Spread the lowest index along the links until nothing changes. A node has at most a few hundred GPUs.
    let mut groups: Vec<usize> = (0..roster.len()).collect();
    loop {
        let before = groups.clone();
        for &(a, b) in &links {
            let lowest = groups[a].min(groups[b]);
            groups[a] = lowest;
            groups[b] = lowest;
        }
        if groups == before {
            break;
        }
    }
    for (gpu, group) in roster.iter_mut().zip(groups) {
        if is_found(gpu, found) {
            gpu.nvlink_group = u16::try_from(group).unwrap_or(u16::MAX);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(index: u16, uuid: &str) -> GpuIdentity {
        GpuIdentity {
            index,
            uuid: uuid.into(),
            name: "NVIDIA H100 80GB HBM3".into(),
            ..GpuIdentity::default()
        }
    }

    fn nvlink(a: u16, b: u16) -> GpuPath {
        GpuPath {
            a,
            b,
            nvlink: true,
            pcie: None,
        }
    }

    fn uuids(roster: &[GpuInfo]) -> Vec<&str> {
        roster.iter().map(|gpu| gpu.uuid.as_str()).collect()
    }

    #[test]
    fn roster_indices_are_stable() {
        let gpus = [found(0, "a"), found(1, "b"), found(2, "c")];
        let first = build_roster(&[], &gpus, &[], None);
        assert_eq!(uuids(&first), ["a", "b", "c"]);
        // b is gone, so the driver renumbers its GPUs; d is new.
        let gpus = [found(0, "a"), found(1, "c"), found(2, "d")];
        let second = build_roster(&first, &gpus, &[], None);
        assert_eq!(uuids(&second), ["a", "b", "c", "d"]);
        assert_eq!(build_roster(&second, &[], &[], None), second);
    }

    #[test]
    fn unidentified_gpu_gets_a_slot() {
        let first = build_roster(&[], &[found(0, "a"), found(2, "c")], &[1, 3], None);
        assert_eq!(uuids(&first), ["a", "", "c", ""]);
        assert_eq!(first[1].model, "unknown");
        // After a restart, one of the unidentified GPUs responds. Later, a new GPU takes the remaining slot.
        let gpus = [found(0, "a"), found(1, "b"), found(2, "c")];
        let second = build_roster(&first, &gpus, &[3], None);
        assert_eq!(uuids(&second), ["a", "b", "c", ""]);
        assert_eq!(
            build_roster(&second, &[found(0, "a"), found(2, "c")], &[1, 3], None),
            second
        );
        let third = build_roster(&second, &[found(0, "a"), found(1, "d")], &[], None);
        assert_eq!(uuids(&third), ["a", "b", "c", "d"]);
    }

    #[test]
    fn memory_size_is_kept_when_unreported() {
        let with_memory = GpuIdentity {
            mem_bytes: Some(80 << 30),
            ..found(0, "a")
        };
        let first = build_roster(&[], &[with_memory], &[], None);
        assert_eq!(build_roster(&first, &[found(0, "a")], &[], None), first);
    }

    #[test]
    fn nvlink_groups_are_transitive() {
        let gpus: Vec<GpuIdentity> = (0..6).map(|i| found(i, &format!("g{i}"))).collect();
        let groups = |paths: &[GpuPath]| -> Vec<u16> {
            build_roster(&[], &gpus, &[], Some(paths))
                .iter()
                .map(|gpu| gpu.nvlink_group)
                .collect()
        };
        assert_eq!(groups(&[]), [0, 1, 2, 3, 4, 5]);
        assert_eq!(groups(&[nvlink(0, 1), nvlink(2, 3)]), [0, 0, 2, 2, 4, 5]);
        assert_eq!(
            groups(&[nvlink(4, 5), nvlink(3, 4), nvlink(0, 5)]),
            [0, 1, 2, 0, 0, 0]
        );
        let no_link = GpuPath {
            nvlink: false,
            ..nvlink(0, 1)
        };
        assert_eq!(groups(&[no_link]), [0, 1, 2, 3, 4, 5]);
    }

    #[test]
    fn nvlink_groups_are_kept_while_topology_is_unknown() {
        let gpus = [found(0, "a"), found(1, "b")];
        let linked = build_roster(&[], &gpus, &[], Some(&[nvlink(0, 1)]));
        assert_eq!(build_roster(&linked, &gpus, &[], None), linked);
        // Groups also survive the loss of the GPU that connects them.
        assert_eq!(build_roster(&linked, &gpus[1..], &[], Some(&[])), linked);
    }
}
