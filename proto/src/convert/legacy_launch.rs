//! Downgrades launches for older agents that ignore a task's `origin` and `watch`
//! ([`reads_origin`](crate::v1::Register::reads_origin)). They get the equivalent environment variables and a wrapper
//! script instead.
//!
//! Such an agent cannot receive standard input through a step, only on its own port. A program that reads no input
//! still runs. A caller that tries to attach is told that the step does not exist, and `berth run` then cancels the job
//! with an explanation.

use std::sync::Arc;

use berth_agent_protocol::LaunchTask;

use crate::env_vars;

/// Runs its arguments under the checkpoint supervisor, whose directory the agent has put first on `PYTHONPATH`.
const SUPERVISOR_SCRIPT: &str = r#"watch=${PYTHONPATH%%:*}/berth_supervisor.py
[ -f "$watch" ] || { echo "berth: checkpoint.watch needs a newer agent on $BERTH_NODE_NAME" >&2; exit 127; }
command -v python3 > /dev/null || { echo "berth: checkpoint.watch needs python3 on $BERTH_NODE_NAME, or in the image if there is one" >&2; exit 127; }
exec python3 -I -S "$watch" "$@""#;

/// Replaces `origin` and `watch` in each task. Tasks that shared their variables and command still do, so these are
/// sent once.
pub fn downgrade_tasks(tasks: &mut [LaunchTask]) {
    let mut previous: Option<(LaunchTask, LaunchTask)> = None;
    for task in tasks {
        if task.origin.is_none() && task.watch.is_none() {
            continue;
        }
        let (original, downgraded) = match previous.take() {
            Some((original, downgraded)) if can_reuse(&original, task) => (original, downgraded),
            _ => (task.clone(), downgrade(task)),
        };
        task.env = Arc::clone(&downgraded.env);
        task.command = Arc::clone(&downgraded.command);
        task.origin = None;
        task.watch = None;
        previous = Some((original, downgraded));
    }
}

/// Whether both tasks would be downgraded to the same variables and command.
fn can_reuse(first: &LaunchTask, other: &LaunchTask) -> bool {
    first.key.job == other.key.job
        && Arc::ptr_eq(&first.env, &other.env)
        && Arc::ptr_eq(&first.command, &other.command)
        && env_vars::is_idle_worker(first) == env_vars::is_idle_worker(other)
}

fn downgrade(task: &LaunchTask) -> LaunchTask {
    let mut downgraded = task.clone();
    let env = Arc::make_mut(&mut downgraded.env);
    let origin = task.origin.as_deref().cloned().unwrap_or_default();
    env_vars::set_public_vars(&origin, &task.work_dir, task.watch.as_deref(), env);
    env_vars::set_legacy_stdin_vars(&origin, env);
    if task.watch.is_some() && !env_vars::is_idle_worker(task) {
        // "berth" becomes the script's `$0`, so that the whole command is in `$@`.
        let shell = ["/bin/sh", "-c", SUPERVISOR_SCRIPT, "berth"].map(String::from);
        downgraded.command = [&shell[..], &task.command[..]].concat().into();
    }
    downgraded
}

#[cfg(test)]
mod tests {
    use berth_types::{CheckpointWatch, Rank, SubmitContext, TerminalSpec};

    use super::*;

    fn downgraded_gang(first: &LaunchTask, ranks: u32) -> Vec<LaunchTask> {
        let mut tasks = vec![first.clone(); ranks as usize];
        for (task, rank) in tasks.iter_mut().zip(0..) {
            task.key.rank = Rank(rank);
        }
        downgrade_tasks(&mut tasks);
        tasks
    }

    fn watched_task() -> LaunchTask {
        LaunchTask {
            command: ["train".into(), "it's".into()].into(),
            watch: Some(Arc::new(CheckpointWatch {
                pattern: "out/*".into(),
                complete: "done".into(),
            })),
            ..LaunchTask::default()
        }
    }

    #[test]
    fn fields_become_variables_and_a_script() {
        let origin = SubmitContext {
            directory: "/home/ada".into(),
            umask: Some(0o027),
            input: Some("stdinput0".into()),
            terminal: Some(TerminalSpec {
                step: "terminal0".into(),
                rows: 33,
                columns: 99,
            }),
        };
        let mut first = watched_task();
        first.origin = Some(Arc::new(origin));
        let tasks = downgraded_gang(&first, 2);

        let env = tasks[0].env.iter().map(|(k, v)| format!("{k}={v}"));
        let expected = [
            "BERTH_CHECKPOINT_COMPLETE=done",
            "BERTH_CHECKPOINT_WATCH=out/*",
            "BERTH_INPUT=1",
            "BERTH_PROGRESS=auto",
            "BERTH_SUBMIT_DIR=/home/ada",
            "BERTH_TERMINAL=terminal0 33 99",
            "BERTH_UMASK=027",
        ];
        assert_eq!(env.collect::<Vec<_>>(), expected);
        assert_eq!(
            tasks[0].command[2..],
            [SUPERVISOR_SCRIPT, "berth", "train", "it's"]
        );
        assert!(tasks[1].origin.is_none() && tasks[1].watch.is_none());
        assert!(Arc::ptr_eq(&tasks[0].env, &tasks[1].env));
        assert!(Arc::ptr_eq(&tasks[0].command, &tasks[1].command));
    }

    #[test]
    fn waiting_allocation_workers_get_only_the_variables() {
        let mut first = watched_task();
        first.rules.allocation = true;
        let tasks = downgraded_gang(&first, 2);
        assert_eq!(tasks[0].command[0], "/bin/sh");
        assert_eq!(tasks[1].command, first.command);
        assert_eq!(tasks[1].env[env_vars::CHECKPOINT_WATCH], "out/*");
    }

    #[test]
    fn task_without_origin_or_watch_is_unchanged() {
        let plain = LaunchTask {
            watch: None,
            ..watched_task()
        };
        assert_eq!(downgraded_gang(&plain, 1), [plain]);
    }
}
