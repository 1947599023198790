//! A task's variables: those that `srun` sends, and those that only its node knows.

use berth_proto::v1::{PlannedTask, TaskPlan};
use berth_slurm::environment::Env;

const GPUS: [&str; 2] = ["CUDA_VISIBLE_DEVICES", "BERTH_GPUS"];
/// What the node's has for the script, and a step must not.
const OF_SCRIPT: [&str; 2] = ["SLURM_GPUS_ON_NODE", "SLURM_STEP_GPUS"];

/// `own` are those that the node has given this process.
pub(super) fn of_task(own: &Env, plan: &TaskPlan, task: &PlannedTask) -> Env {
    let mut env = plan.env.clone();
    env.retain(|name, _| !GPUS.contains(&name.as_str()) && !OF_SCRIPT.contains(&name.as_str()));
    let sent_prelude = env
        .get("BASH_ENV")
        .filter(|file| !file.ends_with(".bash_env"))
        .cloned();
    for (name, value) in own
        .iter()
        .filter(|(name, _)| !OF_SCRIPT.contains(&name.as_str()))
    {
        let is_placed = name.starts_with("BERTH_")
            || ["BASH_ENV", "CUDA_DEVICE_ORDER", "SLURM_JOB_GPUS"].contains(&name.as_str());
        if is_placed || (plan.in_image && !name.starts_with("SLURM_")) {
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
    let commands = own.get("PATH").and_then(|path| path.split(':').next());
    if let Some((commands, path)) = commands.zip(env.get_mut("PATH")) {
        let others = path.split(':').filter(|other| *other != commands);
        *path = Vec::from_iter([commands].into_iter().chain(others)).join(":");
    }
    let visible = Vec::from_iter(
        own.get(GPUS[0])
            .into_iter()
            .flat_map(|names| names.split(',')),
    );
    let seen = Vec::from_iter(
        task.gpus
            .iter()
            .filter_map(|gpu| visible.get(*gpu as usize).copied()),
    )
    .join(",");
    if !seen.is_empty() && !seen.contains(char::is_alphabetic) {
        env.insert(OF_SCRIPT[1].to_owned(), visible.join(","));
    }
    env.extend(GPUS.map(|name| (name.to_owned(), seen.clone())));
    env.extend(task.env.clone());
    env
}

/// What a task's prolog has printed: `export A=1`, `unset A`. Returns the lines behind `print`.
pub(super) fn follow_prolog(printed: &str, env: &mut Env) -> String {
    let mut text = String::new();
    for line in printed.lines() {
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
