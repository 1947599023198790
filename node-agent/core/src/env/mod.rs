//! The environment of a task: what frameworks look for, and what Berth adds.
//!
//! Nothing of the agent's own environment reaches a task but the few names of [`LocalEnv::base`]; nothing of the
//! submitter's but what the job file names, or what `sbatch` has taken along.

mod batch;
pub(crate) mod hooks;
mod rank_layout;
mod slurm;

use std::collections::{BTreeMap, BTreeSet};

use berth_agent_protocol::LaunchTask;
use berth_types::GpuBinding;
use berth_types::output_pattern::{NO_INDEX, Placeholders};

use crate::hooks::HookRun;
use rank_layout::Cast;

/// Linux starts no program with a longer variable, its name included (`MAX_ARG_STRLEN` is 128 KiB). Thousands of nodes with
/// names that cannot be folded make one.
const MAX_VARIABLE_BYTES: usize = 127 << 10;

/// What only the node knows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalEnv {
    /// Inherited from the agent: `PATH`, `HOME`, `LANG` and the like; the job file may replace them.
    pub base: BTreeMap<String, String>,
    /// The socket that the task may report to.
    pub socket: String,
    /// The epoch's checkpoint directory.
    pub checkpoint_dir: String,
    /// The checkpoint directory to resume from; empty for a fresh start.
    pub resume_from: String,
    /// The step of that checkpoint.
    pub resume_step: Option<u64>,
    /// The task's own directory, where its logs are.
    pub task_dir: String,
    /// Stable names of the node's GPUs by their index in its offer; empty where GPUs are declared.
    pub gpu_uuids: Vec<String>,
    /// CUDA's numbers of them in the order of the PCI bus, which more programs read than names; empty where they are not certain.
    pub gpu_numbers: Vec<String>,
    /// Where the task starts.
    pub work_dir: String,
    /// The node's clock, in seconds since 1970.
    pub now_s: u64,
    /// The ids of the user and the group that the task runs as.
    pub ids: (u32, u32),
    /// The node's `/etc/hosts`, for a batch job.
    pub etc_hosts: String,
}

/// All variables of a task. What Berth says of identity and rendezvous wins over the job file; `OMP_NUM_THREADS`,
/// `PYTHONUNBUFFERED` and the inherited names are only defaults.
pub fn task_env(launch: &LaunchTask, local: &LocalEnv) -> BTreeMap<String, String> {
    let mut env = local.base.clone();
    if launch.batch.is_none() {
        env.insert("OMP_NUM_THREADS".into(), threads(launch).to_string());
        // Python buffers what goes into a file, and a task that is stopped or crashes loses its last lines.
        env.insert("PYTHONUNBUFFERED".into(), "1".into());
    }
    let asked = launch.env.iter();
    env.extend(asked.map(|(name, value)| (name.clone(), value.clone())));
    if !launch.env.contains_key("PATH") {
        activate(&mut env, &launch.env);
    }
    let mut set = |name: &str, value: String| {
        env.insert(name.into(), value);
    };
    let cast = Cast::of(launch);
    rendezvous(launch, &cast, &mut set);
    slurm::variables(launch, &cast, &mut set);
    slurm::of_job(launch, local, &mut set);
    batch::variables(launch, local, &mut set);
    peers(launch, local, &mut set);
    if !local.gpu_numbers.is_empty() {
        set("CUDA_DEVICE_ORDER", "PCI_BUS_ID".to_owned());
    }
    let names = match local.gpu_numbers.is_empty() {
        true => &local.gpu_uuids,
        false => &local.gpu_numbers,
    };
    set(
        "CUDA_VISIBLE_DEVICES",
        visible_gpus(seen_gpus(launch).into_iter(), names),
    );
    set(
        "BERTH_GPUS",
        visible_gpus(launch.gpus.iter().map(|share| share.gpu), names),
    );
    set("BERTH_CPUS", cpus(launch).to_string());
    if launch.rules.allocation {
        set("BERTH_ALLOCATION", launch.world_size.to_string());
    }
    if launch.joins {
        set("BERTH_JOINS", "1".to_owned());
    }
    if let Some(compression) = launch.gradient_compression {
        set("BERTH_GRADIENT_COMPRESSION", compression.name().to_owned());
    }
    set("BERTH_JOB_ID", launch.key.job.to_string());
    set("BERTH_JOB_NAME", launch.job_name.clone());
    set("BERTH_USER", launch.user.clone());
    set("BERTH_ATTEMPT", launch.key.epoch.to_string());
    set("BERTH_NODE_NAME", own_name(launch));
    set("BERTH_CHECKPOINT_DIR", local.checkpoint_dir.clone());
    set("BERTH_RESUME_FROM", local.resume_from.clone());
    let step = local.resume_step.map(|step| step.to_string());
    set("BERTH_RESUME_STEP", step.unwrap_or_default());
    set("BERTH_SOCKET", local.socket.clone());
    set("BERTH_TASK_DIR", local.task_dir.clone());
    if launch.batch.is_some() {
        env.remove("SLURM_STEP_GPUS");
    }
    env
}

/// Finds programs in the virtual environment that a job names, as if it were active. One that this node lacks does no harm.
fn activate(env: &mut BTreeMap<String, String>, asked: &BTreeMap<String, String>) {
    // An environment of Python may lie in one of Conda, and comes first then.
    for name in ["CONDA_PREFIX", "VIRTUAL_ENV"] {
        if let Some(dir) = asked.get(name).filter(|dir| !dir.is_empty()) {
            let path = env.entry("PATH".into()).or_default();
            *path = format!("{dir}/bin:{path}");
        }
    }
}

/// What the placeholders in the names of a task's files stand for.
pub fn placeholders(launch: &LaunchTask) -> Placeholders<'_> {
    Placeholders {
        job: launch.key.job.0,
        name: &launch.job_name,
        user: &launch.user,
        array: launch
            .element
            .map_or(launch.key.job, |of| of.element.array)
            .0,
        index: launch.element.map_or(NO_INDEX, |of| of.element.index),
        rank: launch.key.rank.0,
        node_rank: launch.node_rank,
        node: launch
            .node_names
            .get(launch.node_rank as usize)
            .map_or("", String::as_str),
        restarts: launch.restart_count,
        step: None,
    }
}

/// What a prolog or an epilog is told. Numbers of GPUs are those of the node's offer, `gpu_uuids` their stable names.
pub fn hook_env(run: &HookRun, node: &str, gpu_uuids: &[String]) -> BTreeMap<String, String> {
    let gpus = run.gpus.iter().copied();
    let env = [
        ("BERTH_HOOK", run.hook.name().to_owned()),
        ("BERTH_JOB_ID", run.job.to_string()),
        ("BERTH_JOB_NAME", run.job_name.clone()),
        ("BERTH_USER", run.user.clone()),
        ("BERTH_ATTEMPT", run.epoch.to_string()),
        ("BERTH_NODE_NAME", node.to_owned()),
        ("CUDA_VISIBLE_DEVICES", visible_gpus(gpus, gpu_uuids)),
        ("SLURM_JOB_ID", run.job.to_string()),
        ("SLURM_JOBID", run.job.to_string()),
        (
            "SLURM_SCRIPT_CONTEXT",
            format!("{}_slurmd", run.hook.name()),
        ),
        ("SLURM_JOB_USER", run.user.clone()),
        ("SLURMD_NODENAME", node.to_owned()),
    ];
    let nodes = run.nodes.clone().map(|nodes| ("SLURM_JOB_NODELIST", nodes));
    let indices = [
        "SLURM_JOB_GPUS",
        "GPU_DEVICE_ORDINAL",
        "ROCR_VISIBLE_DEVICES",
    ]
    .into_iter()
    .filter(|_| !run.gpus.is_empty())
    .map(|name| (name, slurm::listed(run.gpus.iter())));
    env.into_iter()
        .chain(nodes)
        .chain(indices)
        .map(|(name, value)| (name.to_owned(), value))
        .chain(run.variables.iter().cloned())
        .collect()
}

/// CUDA's own order of GPUs need not be the driver's, so they are named where they have a name.
fn visible_gpus(gpus: impl Iterator<Item = u16>, names: &[String]) -> String {
    let name = |gpu: u16| match names.get(usize::from(gpu)) {
        Some(name) => name.clone(),
        None => gpu.to_string(),
    };
    gpus.map(name).collect::<Vec<_>>().join(",")
}

/// What torch.distributed and its relatives read. Tasks that do not work together have a number and nothing to meet at.
fn rendezvous(launch: &LaunchTask, cast: &Cast<'_>, set: &mut impl FnMut(&str, String)) {
    if launch.rules.allocation {
        return;
    }
    let rank = launch.rank().to_string();
    set("RANK", rank.clone());
    if !launch.group.independent || launch.group.serves {
        set("MASTER_ADDR", launch.master_addr.clone());
        set("MASTER_PORT", launch.master_port.to_string());
    }
    if launch.group.independent {
        if launch.rules.gpu_binding == GpuBinding::Node {
            set("LOCAL_RANK", launch.local_rank.to_string());
        }
        return;
    }
    set("WORLD_SIZE", launch.world_size.to_string());
    set("LOCAL_RANK", cast.local_rank.to_string());
    set("LOCAL_WORLD_SIZE", cast.local_size.to_string());
    set("NODE_RANK", cast.node_rank.to_string());
    set("GROUP_RANK", cast.node_rank.to_string());
    set("GROUP_WORLD_SIZE", cast.len().to_string());
    set("ROLE_RANK", rank);
    set("ROLE_WORLD_SIZE", launch.world_size.to_string());
}

/// The environment of one rank of a step: the same as that of the task beside which it runs, but for its place.
pub fn step_env(base: &BTreeMap<String, String>, launch: &LaunchTask) -> BTreeMap<String, String> {
    let mut env = base.clone();
    env.remove("BERTH_ALLOCATION");
    let mut set = |name: &str, value: String| {
        env.insert(name.into(), value);
    };
    let cast = Cast::of(launch);
    rendezvous(launch, &cast, &mut set);
    slurm::variables(launch, &cast, &mut set);
    set("BERTH_GROUP_RANK", launch.key.rank.to_string());
    set("BERTH_GROUP_SIZE", launch.world_size.to_string());
    set("BERTH_HOSTS", hosts(launch));
    env
}

/// Where the task is among the others, and where they are.
fn peers(launch: &LaunchTask, local: &LocalEnv, set: &mut impl FnMut(&str, String)) {
    let group = &launch.group;
    if group.size > 0 {
        let rank = launch.rank().saturating_sub(group.first_rank);
        set("BERTH_GROUP", group.name.clone());
        set("BERTH_GROUP_RANK", rank.to_string());
        set("BERTH_GROUP_SIZE", group.size.to_string());
    }
    if group.all > 0 {
        set("BERTH_TASKS", group.all.to_string());
    }
    if let Some(own) = launch.addresses.get(launch.node_rank as usize) {
        set("BERTH_ADDRESS", own.clone());
    }
    let hosts = hosts(launch);
    if !hosts.is_empty() && hosts.len() < MAX_VARIABLE_BYTES {
        set("BERTH_HOSTS", hosts);
    }
    if !launch.seats.is_empty() {
        set("BERTH_HOSTFILE", format!("{}/{HOST_FILE}", local.task_dir));
    }
    if !launch.ports.is_empty() {
        let ports: Vec<String> = launch.ports.iter().map(u16::to_string).collect();
        set("BERTH_PORTS", ports.join(","));
    }
    let peers = addresses_of_peers(launch);
    if !launch.peers.is_empty() && peers.len() < MAX_VARIABLE_BYTES {
        set("BERTH_PEERS", peers);
    }
    if let Some(of) = launch.element {
        set("BERTH_ARRAY_ID", of.element.array.to_string());
        set("BERTH_ARRAY_INDEX", of.element.index.to_string());
        set("BERTH_ARRAY_COUNT", of.count.to_string());
    }
}

/// Where the tasks of each group listen, as the `cluster` of TensorFlow's `TF_CONFIG` has it.
fn addresses_of_peers(launch: &LaunchTask) -> String {
    let hosts = hosts_by_rank(launch);
    let mut hosts = hosts.into_iter();
    let groups = launch.peers.iter().map(|peers| {
        // An IPv6 address has colons itself.
        let tasks = peers.ports.iter().zip(&mut hosts);
        let listed = tasks.filter(|(port, _)| **port != 0);
        let text = listed.map(|(port, host)| match host.contains(':') {
            true => format!("[{host}]:{port}"),
            false => format!("{host}:{port}"),
        });
        (peers.group.clone(), text.collect::<Vec<_>>())
    });
    serde_json::to_string(&groups.collect::<BTreeMap<_, _>>()).unwrap_or_default()
}

/// The address of each task, in the order of ranks.
fn hosts(launch: &LaunchTask) -> String {
    hosts_by_rank(launch).join(",")
}

fn hosts_by_rank(launch: &LaunchTask) -> Vec<&str> {
    let mut all = Vec::new();
    for seats in launch.seats.iter() {
        let address = launch.addresses.get(seats.node_rank as usize);
        let address = address.map_or("", String::as_str);
        all.extend(std::iter::repeat_n(address, seats.tasks as usize));
    }
    all
}

/// Name of the host file in the task's directory.
pub const HOST_FILE: &str = "hosts";

/// The content of the host file, as `mpirun`, `deepspeed` and `horovodrun` read it: a line per node, in the order of ranks.
pub fn host_file(launch: &LaunchTask) -> String {
    let (mut slots, mut known) = (Vec::<(&str, u32)>::new(), BTreeMap::new());
    for seats in launch.seats.iter() {
        let address = launch.addresses.get(seats.node_rank as usize);
        let address = address.map_or("", String::as_str);
        // Several agents of one host may have the same, and programs refuse a host that comes twice.
        let place = *known.entry(address).or_insert(slots.len());
        match slots.get_mut(place) {
            Some((_, tasks)) => *tasks += seats.tasks,
            None => slots.push((address, seats.tasks)),
        }
    }
    let line = |(address, tasks)| format!("{address} slots={tasks}\n");
    slots.into_iter().map(line).collect()
}

/// GPUs that the task sees, by the node's numbers.
pub fn seen_gpus(launch: &LaunchTask) -> Vec<u16> {
    let has_any = !launch.gpus.is_empty();
    match launch.rules.gpu_binding {
        GpuBinding::Node if has_any && !launch.node_gpus.is_empty() => launch.node_gpus.to_vec(),
        _ => launch.gpus.iter().map(|share| share.gpu).collect(),
    }
}

/// GPUs that the task can open, ascending: those of its whole attempt on the node. NCCL needs its neighbours' GPUs, whatever
/// `CUDA_VISIBLE_DEVICES` says.
pub fn open_gpus(launch: &LaunchTask) -> Vec<u16> {
    let own = launch.gpus.iter().map(|share| share.gpu);
    let others = launch.node_gpus.iter().filter(|_| !launch.gpus.is_empty());
    BTreeSet::from_iter(own.chain(others.copied()))
        .into_iter()
        .collect()
}

fn own_name(launch: &LaunchTask) -> String {
    let own = launch.node_names.get(launch.node_rank as usize);
    own.cloned().unwrap_or_default()
}

fn cpus(launch: &LaunchTask) -> u32 {
    let millicpu = launch.millicpu.max(launch.usable_millicpu);
    millicpu.div_ceil(berth_types::MILLI).max(1)
}

/// CPUs that come with GPUs are meant for a process on each of them.
fn threads(launch: &LaunchTask) -> u32 {
    let gpus = u32::try_from(launch.gpus.len()).unwrap_or(u32::MAX);
    match launch.usable_millicpu > launch.millicpu {
        true => (cpus(launch) / gpus.max(1)).max(1),
        false => cpus(launch),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_of_a_virtual_environment_are_found_first() {
        let map = |pairs: &[(&str, &str)]| -> BTreeMap<String, String> {
            let pairs = pairs.iter();
            pairs
                .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
                .collect()
        };
        for (asked, path) in [
            (&[][..], "/usr/bin"),
            (&[("VIRTUAL_ENV", "/v")], "/v/bin:/usr/bin"),
            (
                &[("VIRTUAL_ENV", "/v"), ("CONDA_PREFIX", "/c")],
                "/v/bin:/c/bin:/usr/bin",
            ),
            (&[("VIRTUAL_ENV", "")], "/usr/bin"),
        ] {
            let mut env = map(&[("PATH", "/usr/bin")]);
            activate(&mut env, &map(asked));
            assert_eq!(env["PATH"], path, "{asked:?}");
        }
    }
}
