//! From what a driver lists to what a node offers.
//!
//! Places of tasks are indices in the offer, so an index once given to a GPU stays its own: one that is no longer listed
//! keeps its place (and is lost), a new one gets a place at the end. Only a new partitioning takes places away.

use crate::telemetry::{GpuIdentity, GpuPath};
use berth_types::{GpuInfo, gpu_model};

/// Model of a GPU that does not tell its name.
const UNKNOWN: &str = "unknown";

/// The offer, from the one before and what was found now. `silent` are the driver's numbers of GPUs that it lists and that do
/// not tell their names. `paths` are absent while they are not known.
///
/// Every listed GPU gets a place, so that people see what is out of service: one that does not tell its name, and one in
/// MIG mode without instances. Neither takes tasks ([`judge`](crate::gpus::judge)).
pub fn offer(
    before: &[GpuInfo],
    found: &[GpuIdentity],
    silent: &[u16],
    paths: Option<&[GpuPath]>,
) -> Vec<GpuInfo> {
    let mut offer = before.to_vec();
    let places = || before.iter().enumerate();
    let nameless = places().filter(|(_, known)| known.uuid.is_empty());
    let mut nameless = nameless.map(|(at, _)| at);
    // A silent GPU is probably one of those that were known and are not found.
    let is_found = |known: &GpuInfo| found.iter().any(|gpu| gpu.uuid == known.uuid);
    let missing = places().filter(|(_, known)| !known.uuid.is_empty() && !is_found(known));
    let mut missing = missing.count();
    let mut listed: Vec<(u16, Option<&GpuIdentity>)> = silent.iter().map(|i| (*i, None)).collect();
    listed.extend(found.iter().map(|gpu| (gpu.index, Some(gpu))));
    listed.sort_by_key(|(index, _)| *index);
    for (_, gpu) in listed {
        let Some(gpu) = gpu else {
            if missing > 0 {
                missing -= 1;
            } else if nameless.next().is_none() {
                offer.push(a_silent_one(offer.len()));
            }
            continue;
        };
        let known = before.iter().position(|known| known.uuid == gpu.uuid);
        let place = known.or_else(|| nameless.next()).unwrap_or_else(|| {
            offer.push(a_silent_one(offer.len()));
            offer.len() - 1
        });
        let place = &mut offer[place];
        *place = GpuInfo {
            uuid: gpu.uuid.clone(),
            model: match &gpu.profile {
                Some(profile) => gpu_model::of_instance(&gpu.name, profile),
                None if gpu.rocm_index.is_some() => gpu.name.clone(),
                None => gpu_model::short(&gpu.name),
            },
            mem_bytes: gpu.mem_bytes.unwrap_or(place.mem_bytes),
            nvlink_group: place.nvlink_group,
            numa: gpu.numa.unwrap_or(0),
        };
    }
    if let Some(paths) = paths {
        group(&mut offer, found, paths);
    }
    offer
}

/// True of a device that the operator has done away with by partitioning: an instance that is gone, or a GPU that has instances now.
pub fn is_repartitioned<'a>(
    known: &GpuInfo,
    mut found: impl Iterator<Item = &'a GpuIdentity>,
) -> bool {
    match known.uuid.starts_with("MIG-") {
        true => !found.any(|gpu| gpu.instances.iter().any(|own| own.uuid == known.uuid)),
        false => found.any(|gpu| gpu.uuid == known.uuid && !gpu.instances.is_empty()),
    }
}

fn a_silent_one(place: usize) -> GpuInfo {
    GpuInfo {
        uuid: String::new(),
        model: UNKNOWN.to_owned(),
        mem_bytes: 0,
        nvlink_group: u16::try_from(place).unwrap_or(u16::MAX),
        numa: 0,
    }
}

/// GPUs that NVLink joins get the index of the first of them, directly or over others.
fn group(offer: &mut [GpuInfo], found: &[GpuIdentity], paths: &[GpuPath]) {
    let place = |index: u16| {
        // MIG instances have no NVLink.
        let mut whole = found.iter().filter(|gpu| gpu.profile.is_none());
        let uuid = &whole.find(|gpu| gpu.index == index)?.uuid;
        offer.iter().position(|known| known.uuid == *uuid)
    };
    let pairs: Vec<(usize, usize)> = paths
        .iter()
        .filter(|path| path.nvlink)
        .filter_map(|path| Some((place(path.a)?, place(path.b)?)))
        .collect();
    let listed: Vec<bool> = offer
        .iter()
        .map(|known| found.iter().any(|g| g.uuid == known.uuid))
        .collect();
    // One that is gone says nothing of its links: those that were of its group stay there.
    let kept = (0..offer.len()).flat_map(|a| (0..offer.len()).map(move |b| (a, b)));
    let kept: Vec<(usize, usize)> = kept
        .filter(|(a, b)| !listed[*a] && offer[*a].nvlink_group == offer[*b].nvlink_group)
        .collect();
    let mut groups: Vec<usize> = (0..offer.len()).collect();
    // A node has at most a few hundred GPUs.
    loop {
        let before = groups.clone();
        for (a, b) in pairs.iter().chain(&kept) {
            let least = groups[*a].min(groups[*b]);
            (groups[*a], groups[*b]) = (least, least);
        }
        if groups == before {
            break;
        }
    }
    for ((gpu, group), listed) in offer.iter_mut().zip(groups).zip(listed) {
        if listed {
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

    fn uuids(offer: &[GpuInfo]) -> Vec<&str> {
        offer.iter().map(|gpu| gpu.uuid.as_str()).collect()
    }

    #[test]
    fn an_index_once_given_stays() {
        let first = offer(
            &[],
            &[found(0, "a"), found(1, "b"), found(2, "c")],
            &[],
            None,
        );
        assert_eq!(uuids(&first), ["a", "b", "c"]);
        // b is gone, so the driver counts anew; d is new.
        let second = offer(
            &first,
            &[found(0, "a"), found(1, "c"), found(2, "d")],
            &[],
            None,
        );
        assert_eq!(uuids(&second), ["a", "b", "c", "d"]);
        assert_eq!(offer(&second, &[], &[], None), second);
    }

    #[test]
    fn a_gpu_without_a_name_has_a_place() {
        let first = offer(&[], &[found(0, "a"), found(2, "c")], &[1, 3], None);
        assert_eq!(uuids(&first), ["a", "", "c", ""]);
        assert_eq!(first[1].model, "unknown");
        // After a restart one of them answers, and later so does another in its place.
        let second = offer(
            &first,
            &[found(0, "a"), found(1, "b"), found(2, "c")],
            &[3],
            None,
        );
        assert_eq!(uuids(&second), ["a", "b", "c", ""]);
        assert_eq!(
            offer(&second, &[found(0, "a"), found(2, "c")], &[1, 3], None),
            second
        );
        let third = offer(&second, &[found(0, "a"), found(1, "d")], &[], None);
        assert_eq!(uuids(&third), ["a", "b", "c", "d"]);
    }

    #[test]
    fn memory_once_known_stays() {
        let told = GpuIdentity {
            mem_bytes: Some(80 << 30),
            ..found(0, "a")
        };
        let first = offer(&[], &[told], &[], None);
        assert_eq!(offer(&first, &[found(0, "a")], &[], None), first);
    }

    #[test]
    fn nvlink_joins_over_others() {
        let gpus: Vec<GpuIdentity> = (0..6).map(|i| found(i, &format!("g{i}"))).collect();
        let groups = |paths: &[GpuPath]| -> Vec<u16> {
            offer(&[], &gpus, &[], Some(paths))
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
    fn groups_hold_while_paths_are_not_known() {
        let gpus = [found(0, "a"), found(1, "b")];
        let linked = offer(&[], &gpus, &[], Some(&[nvlink(0, 1)]));
        assert_eq!(offer(&linked, &gpus, &[], None), linked);
        // And while the one that holds them together is gone.
        assert_eq!(offer(&linked, &gpus[1..], &[], Some(&[])), linked);
    }
}
