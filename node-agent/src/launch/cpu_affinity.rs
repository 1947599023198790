//! The cores near a task's GPUs.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use berth_types::MILLI;

use crate::task::directories::entries;

/// The CPUs of each NUMA node that has any.
#[derive(Clone, Debug, Default)]
pub(crate) struct Cores(BTreeMap<u16, Vec<u16>>);

/// A list such as `0-23,48-71`.
fn cpus(list: &str) -> Vec<u16> {
    let range = |part: &str| {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        Some(first.parse::<u16>().ok()?..=last.parse().ok()?)
    };
    list.trim().split(',').filter_map(range).flatten().collect()
}

impl Cores {
    pub(crate) fn read(sysfs: &Path) -> Self {
        let node = |dir: PathBuf| {
            let number = dir
                .file_name()?
                .to_str()?
                .strip_prefix("node")?
                .parse()
                .ok()?;
            let cpus = cpus(&std::fs::read_to_string(dir.join("cpulist")).ok()?);
            (!cpus.is_empty()).then_some((number, cpus))
        };
        Self(
            entries(&sysfs.join("devices/system/node"))
                .filter_map(node)
                .collect(),
        )
    }

    /// The CPUs to bind a task with these GPUs to; none if it is not to be bound. `numa` has the NUMA node of each GPU of the machine.
    ///
    /// A task with more CPUs than its GPUs' share of those cores stays unbound: it would crowd the tasks beside it while others idle.
    pub(crate) fn near(&self, gpus: &[u16], millicpu: u32, numa: &[Option<u16>]) -> Vec<u16> {
        let of_gpu = |gpu: &u16| *numa.get(usize::from(*gpu))?;
        let nodes: BTreeSet<u16> = gpus
            .iter()
            .map(of_gpu)
            .collect::<Option<_>>()
            .unwrap_or_default();
        let near: Option<Vec<&Vec<u16>>> = nodes.iter().map(|node| self.0.get(node)).collect();
        let near = Vec::from_iter(near.into_iter().flatten().flatten().copied());
        let neighbours = numa
            .iter()
            .flatten()
            .filter(|node| nodes.contains(node))
            .count();
        let fits = millicpu as usize * neighbours <= near.len() * gpus.len() * MILLI as usize;
        match fits && nodes.len() < self.0.len() {
            true => near,
            false => Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_task_is_bound_only_within_its_share_of_the_near_cores() {
        let cores = Cores([(0, cpus("0-3,8-11\n")), (1, cpus("4-7,12-15"))].into());
        let numa = [Some(0), Some(0), Some(1), Some(1), None];
        for (gpus, cpus_asked, bound) in [
            (&[0][..], 4, "0-3,8-11"),
            (&[2, 3], 8, "4-7,12-15"),
            (&[0], 5, ""),
            (&[1, 2], 1, ""),
            (&[4], 1, ""),
            (&[], 1, ""),
        ] {
            let near = cores.near(gpus, cpus_asked * MILLI, &numa);
            assert_eq!(near, cpus(bound), "{gpus:?}");
        }
    }
}
