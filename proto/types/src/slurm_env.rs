//! A batch job's allocation, and the `SLURM_*` environment variables that describe it.

use std::collections::BTreeMap;
use std::fmt::Write;

use crate::layout::spread;
use crate::{GroupSpec, JobId, JobSpec, MILLI, NodeShare, SlurmLayout, hostlist};

/// The cluster name that Slurm's commands and variables report.
pub const CLUSTER_NAME: &str = "berth";
/// The QOS of jobs that specify none.
pub const DEFAULT_QOS: &str = "normal";
const MIB: u64 = 1 << 20;

/// The nodes allocated to one group: a component of a heterogeneous Slurm job.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AllocationComponent {
    /// Index into the job's groups.
    pub index: usize,
    /// The requested layout.
    pub layout: SlurmLayout,
    /// The rank of the group's first worker.
    pub first_rank: u32,
    /// Host names, by rank.
    pub hosts: Vec<String>,
    /// Resources on the fullest node. Only the number of GPUs differs between nodes.
    pub share: NodeShare,
    /// GPUs by node, if the numbers differ.
    pub uneven_gpus: Option<Vec<u32>>,
}

impl AllocationComponent {
    /// Builds one component per group, from the number of workers in each group and the workers' hosts in rank order.
    pub fn for_job(
        spec: &JobSpec,
        sizes: &[u32],
        mut hosts: impl Iterator<Item = String>,
    ) -> Vec<Self> {
        let mut components = Vec::with_capacity(sizes.len());
        let mut first_rank = 0;
        for (index, (group, &size)) in spec.groups.iter().zip(sizes).enumerate() {
            let group_hosts = hosts.by_ref().take(size as usize).collect();
            components.push(Self {
                index,
                uneven_gpus: spec.uneven_gpus(group),
                ..Self::for_group(group, first_rank, group_hosts)
            });
            first_rank += size;
        }
        components
    }

    /// Builds the component of a group on its own, with index 0 and the same GPUs on every node.
    pub fn for_group(group: &GroupSpec, first_rank: u32, hosts: Vec<String>) -> Self {
        Self {
            index: 0,
            uneven_gpus: None,
            layout: group.layout.as_deref().cloned().unwrap_or_default(),
            first_rank,
            hosts,
            share: NodeShare {
                cpus: group.resources.millicpu.div_ceil(MILLI),
                gpus: group.resources.devices(),
                mem_bytes: group.resources.mem_bytes,
            },
        }
    }

    pub fn node_count(&self) -> u32 {
        u32::try_from(self.hosts.len()).unwrap_or(u32::MAX)
    }

    /// The nodes as a Slurm host list.
    pub fn host_list(&self) -> String {
        hostlist::fold_in_order(&self.hosts.iter().map(String::as_str).collect::<Vec<_>>())
    }

    /// Tasks by node. If the job specifies no number, each node gets as many as its CPUs allow.
    pub fn tasks_per_node(&self) -> Vec<u32> {
        match self.layout.tasks_on(self.node_count()) {
            Some(tasks) => spread(tasks, self.node_count()).collect(),
            None => vec![self.share.cpus / self.layout.cpus_per_task.max(1); self.hosts.len()],
        }
    }

    /// The component's variables, without those that would be empty or 0.
    fn variables(&self, id: JobId, spec: &JobSpec) -> Vec<(&'static str, String)> {
        let layout = &self.layout;
        let (job_name, queue) = spec.name_and_queue(self.index);
        let reservation = spec.reservation();
        let cpus_per_node = run_length_encode(self.hosts.iter().map(|_| self.share.cpus));
        let tasks_per_node = run_length_encode(self.tasks_per_node().into_iter());
        let mut vars = vec![
            ("SLURM_JOB_ID", id.to_string()),
            ("SLURM_JOB_NAME", job_name.to_owned()),
            ("SLURM_JOB_PARTITION", queue.to_owned()),
            ("SLURM_JOB_ACCOUNT", account(spec).to_owned()),
            ("SLURM_JOB_QOS", spec.qos().to_owned()),
            ("SLURM_JOB_RESERVATION", reservation.to_owned()),
            ("SLURM_JOB_NODELIST", self.host_list()),
            ("SLURM_JOB_NUM_NODES", self.node_count().to_string()),
            ("SLURM_JOB_CPUS_PER_NODE", cpus_per_node),
            ("SLURM_TASKS_PER_NODE", tasks_per_node),
        ];
        vars.retain(|(_, value)| !value.is_empty());

        let tasks = u64::from(layout.tasks_on(self.node_count()).unwrap_or(0));
        for (name, number) in [
            ("SLURM_NTASKS", tasks),
            ("SLURM_NPROCS", tasks),
            ("SLURM_NTASKS_PER_NODE", layout.tasks_per_node.into()),
            ("SLURM_NTASKS_PER_GPU", layout.tasks_per_gpu.into()),
            ("SLURM_CPUS_PER_TASK", layout.cpus_per_task.into()),
            ("SLURM_CPUS_PER_GPU", layout.cpus_per_gpu.into()),
            ("SLURM_GPUS", layout.gpus.into()),
            ("SLURM_GPUS_PER_NODE", layout.gpus_per_node.into()),
            ("SLURM_GPUS_PER_TASK", layout.gpus_per_task.into()),
            ("SLURM_MEM_PER_NODE", layout.mem_per_node_bytes / MIB),
            ("SLURM_MEM_PER_CPU", layout.mem_per_cpu_bytes / MIB),
            ("SLURM_MEM_PER_GPU", layout.mem_per_gpu_bytes / MIB),
            ("SLURM_OVERCOMMIT", layout.overcommit.into()),
        ] {
            if number > 0 {
                vars.push((name, number.to_string()));
            }
        }
        if layout.all_memory {
            let mem_mib = self.share.mem_bytes / MIB;
            vars.push(("SLURM_MEM_PER_NODE", mem_mib.to_string()));
        }
        vars
    }
}

/// True if other programs cannot resolve some node's name: it has a loopback address and is not in `/etc/hosts`.
/// `nodes` yields names with their addresses.
pub fn has_unresolvable_names<'a>(
    mut nodes: impl Iterator<Item = (&'a str, &'a str)>,
    etc_hosts: &str,
) -> bool {
    let is_listed = |name: &str| {
        let lines = etc_hosts.lines().filter_map(|line| line.split('#').next());
        lines
            .flat_map(str::split_whitespace)
            .any(|word| word == name)
    };
    let is_loopback = |address: &str| address.starts_with("127.") || address == "::1";
    nodes.any(|(name, address)| is_loopback(address) && !is_listed(name))
}

/// The job's Slurm account, which defaults to the user's name.
pub fn account(spec: &JobSpec) -> &str {
    match spec.account() {
        "" => &spec.user,
        named => named,
    }
}

/// The variables that are common to a job's script, steps and interactive caller.
pub fn variables(
    id: JobId,
    spec: &JobSpec,
    components: &[AllocationComponent],
) -> BTreeMap<String, String> {
    let mut vars = BTreeMap::new();
    for (index, component) in components.iter().enumerate() {
        for (name, value) in component.variables(id, spec) {
            if components.len() > 1 {
                vars.insert(format!("{name}_HET_GROUP_{index}"), value.clone());
            }
            // The plain names describe the first component.
            if index == 0 {
                vars.insert(name.to_owned(), value);
            }
        }
    }

    // Job-wide variables, including Slurm's older aliases.
    let mut set = |name: &str, value: &str| _ = vars.insert(name.to_owned(), value.to_owned());
    if let Some(first) = components.first() {
        set("SLURM_NODELIST", &first.host_list());
        set("SLURM_NNODES", &first.node_count().to_string());
    }
    if components.len() > 1 {
        set("SLURM_HET_SIZE", &components.len().to_string());
    }
    set("SLURM_JOBID", &id.to_string());
    set("SLURM_CLUSTER_NAME", CLUSTER_NAME);
    if let Some(origin) = &spec.origin
        && !origin.directory.is_empty()
    {
        set("SLURM_SUBMIT_DIR", &origin.directory);
    }
    if let Some(batch) = &spec.batch {
        set("SLURM_SUBMIT_HOST", &batch.submit_host);
        if !batch.export.is_empty() {
            set("SLURM_EXPORT_ENV", &batch.export);
        }
    }
    // These make `mpirun` start its daemons through `srun`, without taking resources from other steps.
    for name in ["HYDRA_BOOTSTRAP", "I_MPI_HYDRA_BOOTSTRAP"] {
        set(name, "slurm");
    }
    for name in [
        "HYDRA_LAUNCHER_EXTRA_ARGS",
        "I_MPI_HYDRA_BOOTSTRAP_EXEC_EXTRA_ARGS",
        "OMPI_MCA_plm_slurm_args",
        "PRTE_MCA_plm_slurm_args",
    ] {
        set(name, "--external-launcher");
    }
    vars
}

/// Adjusts `env` for a step that uses only some components of a heterogeneous job. Variables about the request then
/// describe the first used component, and those about nodes cover all used components. `used` indexes `components`.
pub fn narrow_to_components(
    env: &mut BTreeMap<String, String>,
    id: JobId,
    spec: &JobSpec,
    (components, used): (&[AllocationComponent], &[usize]),
) {
    let used: Vec<_> = used
        .iter()
        .filter_map(|index| components.get(*index))
        .collect();
    if components.len() < 2 {
        return;
    }
    let Some(first) = used.first() else { return };
    // The plain names still describe component 0, and may include some that `first` does not set.
    for (name, _) in components[0].variables(id, spec) {
        env.remove(name);
    }

    let hosts: Vec<_> = used
        .iter()
        .flat_map(|component| &component.hosts)
        .map(String::as_str)
        .collect();
    let cpus = used
        .iter()
        .flat_map(|component| component.hosts.iter().map(|_| component.share.cpus));
    let node_vars = [
        ("SLURM_JOB_NODELIST", hostlist::fold_in_order(&hosts)),
        ("SLURM_NODELIST", hostlist::fold_in_order(&hosts)),
        ("SLURM_JOB_NUM_NODES", hosts.len().to_string()),
        ("SLURM_JOB_CPUS_PER_NODE", run_length_encode(cpus)),
    ];
    let vars = first.variables(id, spec).into_iter().chain(node_vars);
    env.extend(vars.map(|(name, value)| (name.to_owned(), value)));
}

/// Formats per-node counts in Slurm's notation: `2(x3),1`.
pub fn run_length_encode(numbers: impl Iterator<Item = u32>) -> String {
    let mut runs: Vec<(u32, u32)> = Vec::new();
    for number in numbers {
        match runs.last_mut() {
            Some((last, count)) if *last == number => *count += 1,
            _ => runs.push((number, 1)),
        }
    }
    let mut text = String::new();
    for (number, count) in runs {
        let comma = if text.is_empty() { "" } else { "," };
        // Writing to a `String` cannot fail.
        let _ = match count {
            1 => write!(text, "{comma}{number}"),
            _ => write!(text, "{comma}{number}(x{count})"),
        };
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn run_length_encoding_matches_slurm() {
        for (numbers, expected) in [
            (&[][..], ""),
            (&[4], "4"),
            (&[2, 2, 2], "2(x3)"),
            (&[2, 2, 1, 2], "2(x2),1,2"),
        ] {
            assert_eq!(run_length_encode(numbers.iter().copied()), expected);
        }
    }
}
