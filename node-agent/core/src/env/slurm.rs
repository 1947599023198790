//! Slurm's variables, from which frameworks detect their rank and peers. All or none are set, because a partial set
//! misleads some frameworks.

use std::collections::BTreeSet;

use berth_agent_protocol::LaunchTask;
use berth_types::hostlist;
use berth_types::slurm_env::{CLUSTER_NAME, run_length_encode};

use super::rank_layout::RankLayout;
use super::{LocalEnv, MAX_VARIABLE_BYTES, accessible_gpus, cpus, visible_gpus};

/// Sets the variables that a task would see under `srun`.
pub(super) fn set_step_variables(
    launch: &LaunchTask,
    layout: &RankLayout<'_>,
    set: &mut impl FnMut(&str, String),
) {
    // In an allocation, these variables would make programs launch their workers with `srun`.
    if launch.rules.allocation || launch.rules.without_slurm {
        return;
    }
    let hosts: Vec<&str> = layout.hosts().collect();
    let node_list = hostlist::fold_in_order(&hosts);
    let task_counts = || layout.nodes.iter().map(|node| node.tasks);
    let tasks_per_node = run_length_encode(task_counts());
    // No program could start with so long a variable, so set none.
    if node_list.len().max(tasks_per_node.len()) >= MAX_VARIABLE_BYTES {
        return;
    }

    let (rank, size) = if launch.group.independent {
        (0, 1)
    } else {
        (launch.rank(), launch.world_size)
    };
    set("SLURM_JOB_ID", launch.key.job.to_string());
    set("SLURM_JOBID", launch.key.job.to_string());
    set("SLURM_JOB_NAME", launch.job_name.clone());
    set("SLURM_JOB_USER", launch.user.clone());
    set("SLURM_JOB_NODELIST", node_list.clone());
    set("SLURM_NODELIST", node_list.clone());
    set("SLURM_STEP_NODELIST", node_list);
    set("SLURM_NNODES", layout.node_count().to_string());
    set("SLURM_JOB_NUM_NODES", layout.node_count().to_string());
    set("SLURM_STEP_NUM_NODES", layout.node_count().to_string());
    set("SLURM_NTASKS", size.to_string());
    set("SLURM_NPROCS", size.to_string());
    set("SLURM_STEP_NUM_TASKS", size.to_string());
    set("SLURM_TASKS_PER_NODE", tasks_per_node.clone());
    set("SLURM_STEP_TASKS_PER_NODE", tasks_per_node);
    // PyTorch Lightning reads this. Even without Berth's Python hooks, it then refuses several devices in one task,
    // instead of silently training on one shard.
    if task_counts().all(|tasks| tasks == layout.local_size) {
        set("SLURM_NTASKS_PER_NODE", layout.local_size.to_string());
    }

    let cpus = cpus(launch);
    let cpus_per_node = task_counts().map(|tasks| tasks * cpus);
    set("SLURM_JOB_CPUS_PER_NODE", run_length_encode(cpus_per_node));
    set("SLURM_CPUS_ON_NODE", (layout.local_size * cpus).to_string());
    set("SLURM_CPUS_PER_TASK", cpus.to_string());

    set("SLURM_PROCID", rank.to_string());
    let host = hosts.get(layout.node_rank as usize).copied();
    set("SLURMD_NODENAME", host.unwrap_or_default().to_owned());
    set_task_variables(launch, layout, set);
}

/// Sets the task's position in its step and array.
fn set_task_variables(
    launch: &LaunchTask,
    layout: &RankLayout<'_>,
    set: &mut impl FnMut(&str, String),
) {
    set("SLURM_STEP_ID", "0".to_owned());
    set("SLURM_STEPID", "0".to_owned());
    set("SLURM_GTIDS", comma_separated(layout.ranks_on_node()));
    set("SLURM_LAUNCH_NODE_IPADDR", launch.master_addr.clone());
    set("SLURM_LOCALID", layout.local_rank.to_string());
    set("SLURM_NODEID", layout.node_rank.to_string());
    set("SLURM_RESTART_COUNT", launch.restart_count.to_string());
    set("SLURM_GPUS_ON_NODE", visible_gpus(launch).len().to_string());
    if let Some(array) = launch.element {
        set("SLURM_ARRAY_JOB_ID", array.element.array.to_string());
        set("SLURM_ARRAY_TASK_ID", array.element.index.to_string());
        set("SLURM_ARRAY_TASK_COUNT", array.count.to_string());
        set("SLURM_ARRAY_TASK_MIN", array.min_index.to_string());
        set("SLURM_ARRAY_TASK_MAX", array.max_index.to_string());
    }
}

/// Sets the variables shared by all steps of a job. No framework derives its rank from these, so an allocation gets
/// them too.
pub(super) fn set_job_variables(
    launch: &LaunchTask,
    local: &LocalEnv,
    set: &mut impl FnMut(&str, String),
) {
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
    // A batch job's memory variables come from `batch::set_variables`.
    if launch.mem_bytes > 0 && launch.batch.is_none() {
        let tasks = u64::from(launch.local_world_size);
        let node_mib = launch.mem_bytes.saturating_mul(tasks) >> 20;
        set("SLURM_MEM_PER_NODE", node_mib.to_string());
    }
    if !launch.gpus.is_empty() {
        // The driver's indices, not CUDA ordinals. The partitions of a card share its index.
        let card = |gpu: u16| match local.driver_indices.get(usize::from(gpu)) {
            Some(index) => *index,
            // The configuration declares the GPUs.
            None => Some(gpu),
        };
        let cards: BTreeSet<u16> = accessible_gpus(launch)
            .into_iter()
            .filter_map(card)
            .collect();
        let gpus = comma_separated(cards);
        set("SLURM_JOB_GPUS", gpus.clone());
        set("SLURM_STEP_GPUS", gpus);
    }
}

pub(super) fn comma_separated(items: impl IntoIterator<Item = impl ToString>) -> String {
    let texts: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    texts.join(",")
}
