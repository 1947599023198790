//! Builds a task's environment from the variables that `srun` sends and those that only its node knows.

use berth_proto::v1::{PlannedTask, TaskPlan};
use berth_slurm::environment::EnvMap;

const GPU_VARIABLES: [&str; 2] = ["CUDA_VISIBLE_DEVICES", "BERTH_GPUS"];
/// Variables that the node sets for the batch script, and that a step must not inherit.
const SCRIPT_VARIABLES: [&str; 2] = ["SLURM_GPUS_ON_NODE", "SLURM_STEP_GPUS"];

/// Returns a task's environment. `node_env` is the environment that the node gave this process.
pub(super) fn for_task(node_env: &EnvMap, plan: &TaskPlan, task: &PlannedTask) -> EnvMap {
    let mut env = plan.env.clone();
    env.retain(|name, _| {
        !GPU_VARIABLES.contains(&name.as_str()) && !SCRIPT_VARIABLES.contains(&name.as_str())
    });
    let sent_prelude = env
        .get("BASH_ENV")
        .filter(|file| !file.ends_with(".bash_env"))
        .cloned();
    for (name, value) in node_env
        .iter()
        .filter(|(name, _)| !SCRIPT_VARIABLES.contains(&name.as_str()))
    {
        let node_wins = name.starts_with("BERTH_")
            || ["BASH_ENV", "CUDA_DEVICE_ORDER", "SLURM_JOB_GPUS"].contains(&name.as_str());
        if node_wins || (plan.in_image && !name.starts_with("SLURM_")) {
            env.insert(name.clone(), value.clone());
        } else if name.starts_with("SLURM_JOB_") || ["PATH", "TMPDIR"].contains(&name.as_str()) {
            env.entry(name.clone()).or_insert_with(|| value.clone());
        }
    }
    env.extend(
        sent_prelude
            .filter(|_| !plan.in_image)
            .map(|file| ("BERTH_BASH_ENV".to_owned(), file)),
    );
    let commands_dir = node_env.get("PATH").and_then(|path| path.split(':').next());
    if let Some((commands_dir, path)) = commands_dir.zip(env.get_mut("PATH")) {
        let others = path.split(':').filter(|other| *other != commands_dir);
        *path = [commands_dir]
            .into_iter()
            .chain(others)
            .collect::<Vec<_>>()
            .join(":");
    }
    let visible: Vec<_> = node_env
        .get(GPU_VARIABLES[0])
        .into_iter()
        .flat_map(|names| names.split(','))
        .collect();
    let task_gpus = task
        .gpus
        .iter()
        .filter_map(|gpu| visible.get(*gpu as usize).copied())
        .collect::<Vec<_>>()
        .join(",");
    if !task_gpus.is_empty() && !task_gpus.contains(char::is_alphabetic) {
        env.insert(SCRIPT_VARIABLES[1].to_owned(), visible.join(","));
    }
    env.extend(GPU_VARIABLES.map(|name| (name.to_owned(), task_gpus.clone())));
    env.extend(task.env.clone());
    env
}

/// Applies the `export A=1` and `unset A` lines of a task prolog. Returns the text of its `print` lines.
pub(super) fn apply_prolog_output(output: &str, env: &mut EnvMap) -> String {
    let mut text = String::new();
    for line in output.lines() {
        match line.trim_start().split_once(' ') {
            Some(("export", pair)) => env.extend(
                pair.split_once('=')
                    .map(|(name, value)| (name.trim().to_owned(), value.to_owned())),
            ),
            Some(("unset", name)) => _ = env.remove(name.trim()),
            Some(("print", line)) => text.extend([line, "\n"]),
            _ => {}
        }
    }
    text
}
