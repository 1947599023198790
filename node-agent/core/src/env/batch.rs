//! The variables that `slurmd` sets for a batch script. The job's other workers get them too, as the base for its
//! steps.

use berth_agent_protocol::LaunchTask;
use berth_types::slurm_env::{self, AllocationComponent, has_unresolvable_names};

use super::{LocalEnv, UNLIMITED_TIME_S, cpus, node_name};

/// Variables that are always 0 for a batch script.
const ZERO_VARIABLES: [&str; 6] = [
    "SLURM_PROCID",
    "SLURM_LOCALID",
    "SLURM_NODEID",
    "SLURM_GTIDS",
    "SLURM_PRIO_PROCESS",
    "SLURM_OOM_KILL_STEP",
];

/// The nodes' names, or their addresses if a name cannot be resolved.
fn resolvable_hosts<'a>(launch: &'a LaunchTask, etc_hosts: &str) -> &'a [String] {
    let names = launch.node_names.iter().map(String::as_str);
    let addresses = launch.addresses.iter().map(String::as_str);
    if has_unresolvable_names(names.zip(addresses), etc_hosts) {
        &launch.addresses
    } else {
        &launch.node_names
    }
}

pub(super) fn set_variables(
    launch: &LaunchTask,
    local: &LocalEnv,
    set: &mut impl FnMut(&str, String),
) {
    let Some(batch) = &launch.batch else {
        return;
    };
    let hosts = resolvable_hosts(launch, &local.etc_hosts);
    let host = |node: u32| hosts.get(node as usize).cloned().unwrap_or_default();
    let by_rank = launch
        .rank_blocks
        .iter()
        .flat_map(|block| std::iter::repeat_n(host(block.node_rank), block.tasks as usize));
    let components = AllocationComponent::for_job(&batch.spec, &batch.sizes, by_rank);
    for (name, value) in slurm_env::variables(launch.key.job, &batch.spec, &components) {
        // The job's record has only the names of an export list. The inherited variable has the values too.
        if name != "SLURM_EXPORT_ENV" || !local.base.contains_key(&name) {
            set(&name, value);
        }
    }

    set("HOSTNAME", host(launch.node_rank));
    // Scripts search for this name in the node list.
    set("SLURMD_NODENAME", host(launch.node_rank));
    set("SLURM_TOPOLOGY_ADDR", node_name(launch));
    for name in ZERO_VARIABLES {
        set(name, "0".to_owned());
    }
    set("ENVIRONMENT", "BATCH".to_owned());
    set("SLURM_TOPOLOGY_ADDR_PATTERN", "node".to_owned());
    set("SLURM_JOB_USER", launch.user.clone());
    let (uid, gid) = local.uid_gid;
    set("SLURM_JOB_UID", uid.to_string());
    set("SLURM_JOB_GID", gid.to_string());
    set("SLURM_CPUS_ON_NODE", cpus(launch).to_string());

    // The end time of a job with a limit comes from `slurm::set_job_variables`.
    if launch.time_limit_ms == 0 {
        let end_s = local.now_s.saturating_add(UNLIMITED_TIME_S);
        set("SLURM_JOB_END_TIME", end_s.to_string());
    }
    if !launch.gpus.is_empty() {
        set("SLURM_GPUS_ON_NODE", launch.gpus.len().to_string());
    }
    if launch.restart_count > 0 {
        set("SLURM_RESTART_COUNT", launch.restart_count.to_string());
    }
    if let Some(array) = launch.element {
        set("SLURM_ARRAY_JOB_ID", array.element.array.to_string());
        set("SLURM_ARRAY_TASK_ID", array.element.index.to_string());
        set("SLURM_ARRAY_TASK_COUNT", array.count.to_string());
        set("SLURM_ARRAY_TASK_MIN", array.min_index.to_string());
        set("SLURM_ARRAY_TASK_MAX", array.max_index.to_string());
        set("SLURM_ARRAY_TASK_STEP", batch.array_step.to_string());
    }
}
