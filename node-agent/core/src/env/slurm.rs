//! Slurm's variables, from which frameworks detect their rank and peers. All or none are set, because a partial set
//! misleads some frameworks.

use berth_agent_protocol::LaunchTask;
use berth_types::slurm_env::{CLUSTER_NAME, run_length_encode};

use super::rank_layout::RankLayout;
use super::{LocalEnv, MAX_VARIABLE_BYTES, accessible_gpus, cpus, visible_gpus};

/// Sets the variables that a task would see under `srun`.
pub(super) fn set_step_variables(
    launch: &LaunchTask,
    layout: &RankLayout<'_>,
    set: &mut impl FnMut(&str, String),
) {
    let hosts: Vec<&str> = layout.hosts().collect();
    let node_list = berth_types::hostlist::fold_in_order(&hosts);
    let tasks = run_length_encode(layout.nodes.iter().map(|(_, tasks)| *tasks));
    // In an allocation, these variables would make programs launch their workers with `srun`.
    if launch.rules.allocation
        || launch.rules.without_slurm
        || node_list.len().max(tasks.len()) >= MAX_VARIABLE_BYTES
    {
        return;
    }
    let (rank, size) = if launch.group.independent {
        (0, 1)
    } else {
        (launch.rank(), launch.world_size)
    };
    let nodes = layout.node_count().to_string();
    let cpus = cpus(launch);
    let mut set_all = |names: &[&str], value: String| {
        for name in names {
            set(name, value.clone());
        }
    };
    set_all(&["SLURM_JOB_ID", "SLURM_JOBID"], launch.key.job.to_string());
    set_all(&["SLURM_JOB_NAME"], launch.job_name.clone());
    set_all(&["SLURM_JOB_USER"], launch.user.clone());
    set_all(
        &[
            "SLURM_JOB_NODELIST",
            "SLURM_NODELIST",
            "SLURM_STEP_NODELIST",
        ],
        node_list,
    );
    set_all(
        &[
            "SLURM_NNODES",
            "SLURM_JOB_NUM_NODES",
            "SLURM_STEP_NUM_NODES",
        ],
        nodes,
    );
    set_all(
        &["SLURM_NTASKS", "SLURM_NPROCS", "SLURM_STEP_NUM_TASKS"],
        size.to_string(),
    );
    set_all(
        &["SLURM_TASKS_PER_NODE", "SLURM_STEP_TASKS_PER_NODE"],
        tasks,
    );
    let is_uniform = layout.nodes.iter().all(|node| node.1 == layout.local_size);
    // Without Berth's hooks, this makes Lightning refuse several devices in one task instead of training on one shard.
    if is_uniform {
        set_all(&["SLURM_NTASKS_PER_NODE"], layout.local_size.to_string());
    }
    let on_nodes = layout.nodes.iter().map(|(_, tasks)| tasks * cpus);
    set_all(&["SLURM_JOB_CPUS_PER_NODE"], run_length_encode(on_nodes));
    let cpus_on_node = layout.local_size * cpus;
    set_all(&["SLURM_CPUS_ON_NODE"], cpus_on_node.to_string());
    set_all(&["SLURM_CPUS_PER_TASK"], cpus.to_string());
    set_all(&["SLURM_PROCID"], rank.to_string());
    let host = hosts.get(layout.node_rank as usize).copied();
    set_all(&["SLURMD_NODENAME"], host.unwrap_or_default().to_owned());
    set_task_variables(launch, layout, &mut set_all);
}

/// Sets the task's position in its step and array.
fn set_task_variables(
    launch: &LaunchTask,
    layout: &RankLayout<'_>,
    set_all: &mut impl FnMut(&[&str], String),
) {
    set_all(&["SLURM_STEP_ID", "SLURM_STEPID"], "0".to_owned());
    set_all(&["SLURM_GTIDS"], comma_separated(layout.ranks_on_node()));
    set_all(&["SLURM_LAUNCH_NODE_IPADDR"], launch.master_addr.clone());
    set_all(&["SLURM_LOCALID"], layout.local_rank.to_string());
    set_all(&["SLURM_NODEID"], layout.node_rank.to_string());
    set_all(&["SLURM_RESTART_COUNT"], launch.restart_count.to_string());
    set_all(
        &["SLURM_GPUS_ON_NODE"],
        visible_gpus(launch).len().to_string(),
    );
    if let Some(array) = launch.element {
        set_all(&["SLURM_ARRAY_JOB_ID"], array.element.array.to_string());
        set_all(&["SLURM_ARRAY_TASK_ID"], array.element.index.to_string());
        set_all(&["SLURM_ARRAY_TASK_COUNT"], array.count.to_string());
        set_all(&["SLURM_ARRAY_TASK_MIN"], array.min_index.to_string());
        set_all(&["SLURM_ARRAY_TASK_MAX"], array.max_index.to_string());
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
    if launch.mem_bytes > 0 && launch.batch.is_none() {
        let on_node = launch
            .mem_bytes
            .saturating_mul(launch.local_world_size.into());
        set("SLURM_MEM_PER_NODE", (on_node >> 20).to_string());
    }
    if !launch.gpus.is_empty() {
        // Roster indices, not CUDA ordinals.
        let gpus = comma_separated(accessible_gpus(launch).into_iter());
        set("SLURM_JOB_GPUS", gpus.clone());
        set("SLURM_STEP_GPUS", gpus);
    }
}

pub(super) fn comma_separated(numbers: impl Iterator<Item = impl ToString>) -> String {
    Vec::from_iter(numbers.map(|number| number.to_string())).join(",")
}
