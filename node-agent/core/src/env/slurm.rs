//! Slurm's variables, by which frameworks find out where they are. All of them or none: half a set leads some astray.

use berth_agent_protocol::LaunchTask;
use berth_types::slurm_env::{CLUSTER_NAME, runs};

use super::rank_layout::Cast;
use super::{LocalEnv, MAX_VARIABLE_BYTES, cpus, open_gpus, seen_gpus};

/// What a task under `srun` finds.
pub(super) fn variables(launch: &LaunchTask, cast: &Cast<'_>, set: &mut impl FnMut(&str, String)) {
    let hosts: Vec<&str> = cast.hosts().collect();
    let list = berth_types::hostlist::fold_in_order(&hosts);
    let tasks = runs(cast.nodes.iter().map(|(_, tasks)| *tasks));
    // Programs would start others with `srun`.
    if launch.rules.allocation
        || launch.rules.without_slurm
        || list.len().max(tasks.len()) >= MAX_VARIABLE_BYTES
    {
        return;
    }
    let independent = launch.group.independent;
    let (rank, size) = match independent {
        true => (0, 1),
        false => (launch.rank(), launch.world_size),
    };
    let nodes = cast.len().to_string();
    let cpus = cpus(launch);
    let mut all = |names: &[&str], value: String| {
        for name in names {
            set(name, value.clone());
        }
    };
    all(&["SLURM_JOB_ID", "SLURM_JOBID"], launch.key.job.to_string());
    all(&["SLURM_JOB_NAME"], launch.job_name.clone());
    all(&["SLURM_JOB_USER"], launch.user.clone());
    all(
        &[
            "SLURM_JOB_NODELIST",
            "SLURM_NODELIST",
            "SLURM_STEP_NODELIST",
        ],
        list,
    );
    all(
        &[
            "SLURM_NNODES",
            "SLURM_JOB_NUM_NODES",
            "SLURM_STEP_NUM_NODES",
        ],
        nodes,
    );
    all(
        &["SLURM_NTASKS", "SLURM_NPROCS", "SLURM_STEP_NUM_TASKS"],
        size.to_string(),
    );
    all(
        &["SLURM_TASKS_PER_NODE", "SLURM_STEP_TASKS_PER_NODE"],
        tasks,
    );
    let even = cast.nodes.iter().all(|node| node.1 == cast.local_size);
    // Without Berth's hooks, this makes Lightning refuse several devices in one task instead of training on one shard.
    if even {
        all(&["SLURM_NTASKS_PER_NODE"], cast.local_size.to_string());
    }
    let on_nodes = cast.nodes.iter().map(|(_, tasks)| tasks * cpus);
    all(&["SLURM_JOB_CPUS_PER_NODE"], runs(on_nodes));
    all(
        &["SLURM_CPUS_ON_NODE"],
        (cast.local_size * cpus).to_string(),
    );
    all(&["SLURM_CPUS_PER_TASK"], cpus.to_string());
    all(&["SLURM_PROCID"], rank.to_string());
    let host = hosts.get(cast.node_rank as usize).copied();
    all(&["SLURMD_NODENAME"], host.unwrap_or_default().to_owned());
    of_task(launch, cast, &mut all);
}

/// Where the task is, and what it is of its job.
fn of_task(launch: &LaunchTask, cast: &Cast<'_>, all: &mut impl FnMut(&[&str], String)) {
    all(&["SLURM_STEP_ID", "SLURM_STEPID"], "0".to_owned());
    all(&["SLURM_GTIDS"], listed(cast.ranks_here()));
    all(&["SLURM_LAUNCH_NODE_IPADDR"], launch.master_addr.clone());
    all(&["SLURM_LOCALID"], cast.local_rank.to_string());
    all(&["SLURM_NODEID"], cast.node_rank.to_string());
    all(&["SLURM_RESTART_COUNT"], launch.restart_count.to_string());
    all(&["SLURM_GPUS_ON_NODE"], seen_gpus(launch).len().to_string());
    if let Some(of) = launch.element {
        all(&["SLURM_ARRAY_JOB_ID"], of.element.array.to_string());
        all(&["SLURM_ARRAY_TASK_ID"], of.element.index.to_string());
        all(&["SLURM_ARRAY_TASK_COUNT"], of.count.to_string());
        all(&["SLURM_ARRAY_TASK_MIN"], of.least.to_string());
        all(&["SLURM_ARRAY_TASK_MAX"], of.most.to_string());
    }
}

/// What is the same in the job's steps. No framework finds its place by these, so an allocation has them too.
pub(super) fn of_job(launch: &LaunchTask, local: &LocalEnv, set: &mut impl FnMut(&str, String)) {
    if launch.rules.without_slurm {
        return;
    }
    set("SLURM_SUBMIT_DIR", local.work_dir.clone());
    set("SLURM_CLUSTER_NAME", CLUSTER_NAME.to_owned());
    set("SLURM_JOB_START_TIME", local.now_s.to_string());
    if launch.time_limit_ms > 0 {
        let end_s = local.now_s.saturating_add(launch.time_limit_ms / 1_000);
        set("SLURM_JOB_END_TIME", end_s.to_string());
    }
    if !launch.queue.is_empty() {
        set("SLURM_JOB_PARTITION", launch.queue.clone());
    }
    if launch.mem_bytes > 0 && launch.batch.is_none() {
        let on_node = launch
            .mem_bytes
            .saturating_mul(launch.local_world_size.into());
        set("SLURM_MEM_PER_NODE", (on_node >> 20).to_string());
    }
    if !launch.gpus.is_empty() {
        // By the node's numbers, not CUDA's.
        let gpus = listed(open_gpus(launch).into_iter());
        set("SLURM_JOB_GPUS", gpus.clone());
        set("SLURM_STEP_GPUS", gpus);
    }
}

pub(super) fn listed(numbers: impl Iterator<Item = impl ToString>) -> String {
    Vec::from_iter(numbers.map(|number| number.to_string())).join(",")
}
