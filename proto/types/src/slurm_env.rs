//! What a batch job has got, and the variables by which Slurm tells a script so.

use std::collections::BTreeMap;
use std::fmt::Write;

use crate::layout::spread;
use crate::{GroupSpec, JobId, JobSpec, Layout, MILLI, NodeShare, hostlist};

/// What Slurm calls a cluster that has no name.
pub const CLUSTER_NAME: &str = "berth";
/// The class of service of jobs that name none.
pub const USUAL_QOS: &str = "normal";

/// The nodes of one group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Component {
    /// Which of the job's groups.
    pub index: usize,
    /// What was asked for.
    pub layout: Layout,
    /// The rank of its first worker.
    pub first_rank: u32,
    /// What others call its nodes, by rank.
    pub hosts: Vec<String>,
    /// What it has on the fullest. Only GPUs differ between them.
    pub share: NodeShare,
    /// The GPUs on each, if they differ.
    pub uneven_gpus: Option<Vec<u32>>,
}

impl Component {
    /// Of groups of these sizes, whose workers are on these hosts.
    pub fn all(spec: &JobSpec, sizes: &[u32], hosts: impl Iterator<Item = String>) -> Vec<Self> {
        let (mut hosts, mut next) = (hosts, 0);
        let component = |(index, (group, size)): (usize, (&GroupSpec, &u32))| {
            next += size;
            let hosts = hosts.by_ref().take(*size as usize).collect();
            Self {
                index,
                uneven_gpus: spec.uneven_gpus(group),
                ..Self::of(group, next - size, hosts)
            }
        };
        spec.groups
            .iter()
            .zip(sizes)
            .enumerate()
            .map(component)
            .collect()
    }

    /// A group without a layout has a task for each worker.
    pub fn of(group: &GroupSpec, first_rank: u32, hosts: Vec<String>) -> Self {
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

    /// How many nodes it has.
    pub fn nodes(&self) -> u32 {
        u32::try_from(self.hosts.len()).unwrap_or(u32::MAX)
    }

    /// Its nodes in Slurm's notation.
    pub fn host_list(&self) -> String {
        hostlist::fold_in_order(&Vec::from_iter(self.hosts.iter().map(String::as_str)))
    }

    /// Tasks by node; as many as there are CPUs for, if the job names no number.
    pub fn tasks_per_node(&self) -> Vec<u32> {
        match self.layout.tasks_on(self.nodes()) {
            Some(tasks) => spread(tasks, self.nodes()).collect(),
            None => vec![self.share.cpus / self.layout.cpus_per_task.max(1); self.hosts.len()],
        }
    }

    fn variables(&self, id: JobId, spec: &JobSpec) -> Vec<(&'static str, String)> {
        let layout = &self.layout;
        let qos = Some(spec.booked(|own| &own.qos)).filter(|qos| !qos.is_empty());
        let mut all = vec![
            ("SLURM_JOB_ID", id.to_string()),
            ("SLURM_JOB_NAME", spec.names_of(self.index).0.to_owned()),
            (
                "SLURM_JOB_PARTITION",
                spec.names_of(self.index).1.to_owned(),
            ),
            ("SLURM_JOB_ACCOUNT", account(spec).to_owned()),
            ("SLURM_JOB_QOS", qos.unwrap_or(USUAL_QOS).to_owned()),
            (
                "SLURM_JOB_RESERVATION",
                spec.booked(|own| &own.reservation).to_owned(),
            ),
            ("SLURM_JOB_NODELIST", self.host_list()),
            ("SLURM_JOB_NUM_NODES", self.nodes().to_string()),
            (
                "SLURM_JOB_CPUS_PER_NODE",
                runs(self.hosts.iter().map(|_| self.share.cpus)),
            ),
            (
                "SLURM_TASKS_PER_NODE",
                runs(self.tasks_per_node().into_iter()),
            ),
        ];
        all.retain(|(_, value)| !value.is_empty());
        let tasks = layout.tasks_on(self.nodes()).unwrap_or(0).into();
        let numbers = [
            ("SLURM_NTASKS", tasks),
            ("SLURM_NPROCS", tasks),
            ("SLURM_NTASKS_PER_NODE", layout.tasks_per_node.into()),
            ("SLURM_NTASKS_PER_GPU", layout.tasks_per_gpu.into()),
            ("SLURM_CPUS_PER_TASK", layout.cpus_per_task.into()),
            ("SLURM_CPUS_PER_GPU", layout.cpus_per_gpu.into()),
            ("SLURM_GPUS", layout.gpus.into()),
            ("SLURM_GPUS_PER_NODE", layout.gpus_per_node.into()),
            ("SLURM_GPUS_PER_TASK", layout.gpus_per_task.into()),
            ("SLURM_MEM_PER_NODE", layout.mem_per_node_bytes >> 20),
            ("SLURM_MEM_PER_CPU", layout.mem_per_cpu_bytes >> 20),
            ("SLURM_MEM_PER_GPU", layout.mem_per_gpu_bytes >> 20),
            ("SLURM_OVERCOMMIT", layout.overcommit.into()),
        ];
        let said = numbers.into_iter().filter(|(_, number)| *number > 0);
        all.extend(said.map(|(name, number): (_, u64)| (name, number.to_string())));
        all.extend(layout.all_memory.then(|| {
            (
                "SLURM_MEM_PER_NODE",
                (self.share.mem_bytes >> 20).to_string(),
            )
        }));
        all
    }
}

/// True if other programs cannot find these nodes by their names: they share one host, and its `/etc/hosts` lacks them.
pub fn are_made_up<'a>(
    mut nodes: impl Iterator<Item = (&'a str, &'a str)>,
    etc_hosts: &str,
) -> bool {
    let is_listed = |name: &str| {
        let lines = etc_hosts.lines().filter_map(|line| line.split('#').next());
        lines
            .flat_map(str::split_whitespace)
            .any(|word| word == name)
    };
    nodes.any(|(name, address)| {
        (address.starts_with("127.") || address == "::1") && !is_listed(name)
    })
}

/// The account that a job names, or else one with the name of its user.
pub fn account(spec: &JobSpec) -> &str {
    match spec.booked(|own| &own.account) {
        "" => &spec.user,
        named => named,
    }
}

/// What is the same wherever a job's script, steps or caller run.
pub fn variables(id: JobId, spec: &JobSpec, components: &[Component]) -> BTreeMap<String, String> {
    let mut all = BTreeMap::new();
    for (index, component) in components.iter().enumerate() {
        for (name, value) in component.variables(id, spec) {
            if components.len() > 1 {
                all.insert(format!("{name}_HET_GROUP_{index}"), value.clone());
            }
            if index == 0 {
                all.insert(name.to_owned(), value);
            }
        }
    }
    let mut set = |name: &str, value: &str| _ = all.insert(name.to_owned(), value.to_owned());
    if let Some(first) = components.first() {
        set("SLURM_NODELIST", &first.host_list());
        set("SLURM_NNODES", &first.nodes().to_string());
    }
    if components.len() > 1 {
        set("SLURM_HET_SIZE", &components.len().to_string());
    }
    set("SLURM_JOBID", &id.to_string());
    set("SLURM_CLUSTER_NAME", CLUSTER_NAME);
    if let Some(origin) = spec.origin.as_ref().filter(|own| !own.directory.is_empty()) {
        set("SLURM_SUBMIT_DIR", &origin.directory);
    }
    if let Some(batch) = &spec.batch {
        set("SLURM_SUBMIT_HOST", &batch.submit_host);
        if !batch.export.is_empty() {
            set("SLURM_EXPORT_ENV", &batch.export);
        }
    }
    // By these, `mpirun` starts its daemons with `srun`, and those take nothing from other steps.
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
    all
}

/// In a step on some of several components, the job's variables are about those: the first for what was asked, all for the nodes.
pub fn narrow(
    env: &mut BTreeMap<String, String>,
    id: JobId,
    spec: &JobSpec,
    (all, used): (&[Component], &[usize]),
) {
    let used = Vec::from_iter(used.iter().filter_map(|index| all.get(*index)));
    let ([usual, _, ..], Some(first)) = (all, used.first()) else {
        return;
    };
    for (name, _) in usual.variables(id, spec) {
        env.remove(name);
    }
    let hosts = Vec::from_iter(used.iter().flat_map(|own| &own.hosts).map(String::as_str));
    let cpus = used
        .iter()
        .flat_map(|own| own.hosts.iter().map(|_| own.share.cpus));
    let of_nodes = [
        ("SLURM_JOB_NODELIST", hostlist::fold_in_order(&hosts)),
        ("SLURM_NODELIST", hostlist::fold_in_order(&hosts)),
        ("SLURM_JOB_NUM_NODES", hosts.len().to_string()),
        ("SLURM_JOB_CPUS_PER_NODE", runs(cpus)),
    ];
    let own = first.variables(id, spec).into_iter().chain(of_nodes);
    env.extend(own.map(|(name, value)| (name.to_owned(), value)));
}

/// Slurm's notation for numbers by node: `2(x3),1`.
pub fn runs(numbers: impl Iterator<Item = u32>) -> String {
    let mut runs: Vec<(u32, u32)> = Vec::new();
    for number in numbers {
        match runs.last_mut() {
            Some((last, times)) if *last == number => *times += 1,
            _ => runs.push((number, 1)),
        }
    }
    let mut text = String::new();
    for (number, times) in runs {
        let comma = if text.is_empty() { "" } else { "," };
        let _ = match times {
            1 => write!(text, "{comma}{number}"),
            _ => write!(text, "{comma}{number}(x{times})"),
        };
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_by_node_are_written_as_slurm_does() {
        for (numbers, expected) in [
            (&[][..], ""),
            (&[4], "4"),
            (&[2, 2, 2], "2(x3)"),
            (&[2, 2, 1, 2], "2(x2),1,2"),
        ] {
            assert_eq!(runs(numbers.iter().copied()), expected);
        }
    }
}
