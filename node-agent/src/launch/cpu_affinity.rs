//! Binds tasks to the cores in their GPUs' NUMA nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use berth_agent_core::env::visible_gpus;
use berth_agent_protocol::LaunchTask;
use berth_types::MILLI;
use rustix::thread::{CpuSet, sched_getaffinity};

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
        // A cpuset may leave only a few of a NUMA node's CPUs.
        let allowed = sched_getaffinity(None).ok();
        let is_allowed = |cpu: usize| {
            cpu < CpuSet::MAX_CPU && allowed.as_ref().is_none_or(|set| set.is_set(cpu))
        };
        let read_node = |dir: PathBuf| {
            let name = dir.file_name()?.to_str()?;
            let number = name.strip_prefix("node")?.parse().ok()?;
            let mut cpus = parse_cpu_list(&std::fs::read_to_string(dir.join("cpulist")).ok()?);
            cpus.retain(|cpu| is_allowed(usize::from(*cpu)));
            (!cpus.is_empty()).then_some((number, cpus))
        };
        let node_dirs = entries(&sysfs.join("devices/system/node"));
        Self(node_dirs.filter_map(read_node).collect())
    }

    /// The CPUs to bind a task to; empty means unbound. `numa` gives the NUMA node of each of the machine's GPUs.
    pub(crate) fn affinity_for_task(&self, launch: &LaunchTask, numa: &[Option<u16>]) -> Vec<u16> {
        let gpus = visible_gpus(launch);
        let own_milligpu: u32 = launch.gpus.iter().map(|share| share.milligpu).sum();
        // The other tasks on these GPUs get the same cores, and are taken to use as many.
        let usable = u64::from(launch.millicpu.max(launch.usable_millicpu));
        let millicpu =
            usable * gpus.len() as u64 * u64::from(MILLI) / u64::from(own_milligpu.max(1));
        self.affinity_for(&gpus, u32::try_from(millicpu).unwrap_or(u32::MAX), numa)
    }

    /// Tasks that may use more than their GPUs' share of the local cores stay unbound, since they would contend with
    /// their neighbours while other cores idle.
    fn affinity_for(&self, gpus: &[u16], millicpu: u32, numa: &[Option<u16>]) -> Vec<u16> {
        let numa_node = |gpu: &u16| *numa.get(usize::from(*gpu))?;
        let Some(nodes) = gpus
            .iter()
            .map(numa_node)
            .collect::<Option<BTreeSet<u16>>>()
        else {
            return Vec::new();
        };
        let mut local_cpus = Vec::new();
        for node in &nodes {
            let Some(cpus) = self.0.get(node) else {
                return Vec::new();
            };
            local_cpus.extend_from_slice(cpus);
        }

        let local_gpus = numa
            .iter()
            .flatten()
            .filter(|node| nodes.contains(node))
            .count();
        // Requested CPUs per GPU <= local CPUs per local GPU, cross-multiplied.
        let fits = millicpu as usize * local_gpus <= local_cpus.len() * gpus.len() * MILLI as usize;
        let spans_machine = nodes.len() == self.0.len();
        if fits && !spans_machine {
            local_cpus
        } else {
            Vec::new()
        }
    }
}

#[cfg(test)]
mod tests {
    use berth_types::{GpuBinding, GpuShare};

    use super::*;

    #[test]
    fn task_is_not_bound_to_fewer_cores_than_it_may_use() {
        // As in a DGX A100, half of the cores have no GPU.
        let cores = NumaCpus(BTreeMap::from([
            (0, parse_cpu_list("0-7")),
            (1, parse_cpu_list("8-15")),
        ]));
        for (gpus, milligpu, binding, usable_cpus, expected) in [
            (2, MILLI, GpuBinding::Task, 16, ""),
            (2, MILLI, GpuBinding::Task, 8, "0-7"),
            (1, MILLI, GpuBinding::Node, 8, ""),
            (1, MILLI, GpuBinding::Node, 4, "0-7"),
            (1, 500, GpuBinding::Task, 4, ""),
            (1, 500, GpuBinding::Task, 2, "0-7"),
        ] {
            let mut launch = LaunchTask {
                gpus: (0..gpus).map(|gpu| GpuShare { gpu, milligpu }).collect(),
                node_gpus: [0, 1].into(),
                millicpu: MILLI,
                usable_millicpu: usable_cpus * MILLI,
                ..LaunchTask::default()
            };
            launch.rules.gpu_binding = binding;
            let affinity = cores.affinity_for_task(&launch, &[Some(0); 2]);
            assert_eq!(affinity, parse_cpu_list(expected), "{launch:?}");
        }
    }

    #[test]
    fn task_is_bound_only_within_its_share_of_local_cores() {
        let cores = NumaCpus(BTreeMap::from([
            (0, parse_cpu_list("0-3,8-11\n")),
            (1, parse_cpu_list("4-7,12-15")),
        ]));
        let numa = [Some(0), Some(0), Some(1), Some(1), None];
        for (gpus, requested_cpus, expected) in [
            // Each GPU's share is 4 CPUs.
            (&[0][..], 4, "0-3,8-11"),
            (&[2, 3], 8, "4-7,12-15"),
            // Unbound: more than its share, both NUMA nodes, an unknown NUMA node, and no GPU.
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
