//! Binds tasks to the cores in their GPUs' NUMA nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use berth_types::MILLI;

use crate::task::directories::entries;

/// The CPUs of each NUMA node that has any.
#[derive(Clone, Debug, Default)]
pub(crate) struct NumaCpus(BTreeMap<u16, Vec<u16>>);

/// Parses a list such as `0-23,48-71`.
fn parse_cpu_list(list: &str) -> Vec<u16> {
    let range = |part: &str| {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        Some(first.parse::<u16>().ok()?..=last.parse().ok()?)
    };
    list.trim().split(',').filter_map(range).flatten().collect()
}

impl NumaCpus {
    pub(crate) fn read(sysfs: &Path) -> Self {
        let node = |dir: PathBuf| {
            let number = dir
                .file_name()?
                .to_str()?
                .strip_prefix("node")?
                .parse()
                .ok()?;
            let cpus = parse_cpu_list(&std::fs::read_to_string(dir.join("cpulist")).ok()?);
            (!cpus.is_empty()).then_some((number, cpus))
        };
        Self(
            entries(&sysfs.join("devices/system/node"))
                .filter_map(node)
                .collect(),
        )
    }

    /// The CPUs to bind a task with these GPUs to; empty means unbound. `numa` gives the NUMA node of each of the
    /// machine's GPUs.
    ///
    /// A task that requests more than its GPUs' share of the local cores stays unbound, since it would contend with its
    /// neighbours while other cores idle.
    pub(crate) fn affinity_for(
        &self,
        gpus: &[u16],
        millicpu: u32,
        numa: &[Option<u16>],
    ) -> Vec<u16> {
        let numa_node = |gpu: &u16| *numa.get(usize::from(*gpu))?;
        let nodes: BTreeSet<u16> = gpus
            .iter()
            .map(numa_node)
            .collect::<Option<_>>()
            .unwrap_or_default();
        let local_cpus: Option<Vec<&Vec<u16>>> =
            nodes.iter().map(|node| self.0.get(node)).collect();
        let local_cpus: Vec<_> = local_cpus
            .into_iter()
            .flatten()
            .flatten()
            .copied()
            .collect();
        let local_gpus = numa
            .iter()
            .flatten()
            .filter(|node| nodes.contains(node))
            .count();
        let fits = millicpu as usize * local_gpus <= local_cpus.len() * gpus.len() * MILLI as usize;
        if fits && nodes.len() < self.0.len() {
            local_cpus
        } else {
            Vec::new()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn task_is_bound_only_within_its_share_of_local_cores() {
        let cores = NumaCpus(
            [
                (0, parse_cpu_list("0-3,8-11\n")),
                (1, parse_cpu_list("4-7,12-15")),
            ]
            .into(),
        );
        let numa = [Some(0), Some(0), Some(1), Some(1), None];
        for (gpus, requested_cpus, expected) in [
            (&[0][..], 4, "0-3,8-11"),
            (&[2, 3], 8, "4-7,12-15"),
            (&[0], 5, ""),
            (&[1, 2], 1, ""),
            (&[4], 1, ""),
            (&[], 1, ""),
        ] {
            let affinity = cores.affinity_for(gpus, requested_cpus * MILLI, &numa);
            assert_eq!(affinity, parse_cpu_list(expected), "{gpus:?}");
        }
    }
}
