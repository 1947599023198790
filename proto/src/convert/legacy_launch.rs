//! Orders for an agent that does not read a task's origin and watched checkpoints ([`reads_origin`](crate::v1::Register::reads_origin)).
//! It is told the variables and the script that it knows them by.
//!
//! Such an agent takes standard input only on a port of its own. It gives the task a pipe all the same, so that a program which
//! reads nothing runs; a caller that attaches hears that the step is not there, and `berth run` then cancels the job and says why.

use std::sync::Arc;

use berth_agent_protocol::LaunchTask;

use crate::env_vars;

/// The command follows as arguments. The agent has put the supervisor's directory first on `PYTHONPATH`.
const SUPERVISED: &str = r#"watch=${PYTHONPATH%%:*}/berth_supervisor.py
[ -f "$watch" ] || { echo "berth: checkpoint.watch needs a newer agent on $BERTH_NODE_NAME" >&2; exit 127; }
command -v python3 > /dev/null || { echo "berth: checkpoint.watch needs python3 on $BERTH_NODE_NAME, or in the image if there is one" >&2; exit 127; }
exec python3 -I -S "$watch" "$@""#;

/// Replaces the fields. Tasks of an attempt that shared their variables and command still do, so that these travel once.
pub fn to_variables(tasks: &mut [LaunchTask]) {
    let mut last: Option<(LaunchTask, LaunchTask)> = None;
    let has_fields = |task: &&mut LaunchTask| task.origin.is_some() || task.watch.is_some();
    for task in tasks.iter_mut().filter(has_fields) {
        let known = last.take().filter(|(told, _)| are_alike(told, task));
        let (_, lowered) = last.insert(known.unwrap_or_else(|| (task.clone(), lower(task))));
        task.env = Arc::clone(&lowered.env);
        task.command = Arc::clone(&lowered.command);
        (task.origin, task.watch) = (None, None);
    }
}

fn are_alike(one: &LaunchTask, other: &LaunchTask) -> bool {
    one.key.job == other.key.job
        && Arc::ptr_eq(&one.env, &other.env)
        && Arc::ptr_eq(&one.command, &other.command)
        && env_vars::only_waits(one) == env_vars::only_waits(other)
}

fn lower(task: &LaunchTask) -> LaunchTask {
    let mut lowered = task.clone();
    let env = Arc::make_mut(&mut lowered.env);
    let origin = task.origin.as_deref().cloned().unwrap_or_default();
    env_vars::publish(&origin, &task.work_dir, task.watch.as_deref(), env);
    env_vars::name_caller(&origin, env);
    if task.watch.is_some() && !env_vars::only_waits(task) {
        let shell = ["/bin/sh", "-c", SUPERVISED, "berth"].map(String::from);
        lowered.command = [&shell[..], &task.command[..]].concat().into();
    }
    lowered
}

#[cfg(test)]
mod tests {
    use berth_types::{Origin, Rank, Terminal, Watch};

    use super::*;

    fn gang(first: &LaunchTask, ranks: u32) -> Vec<LaunchTask> {
        let mut tasks = vec![first.clone(); ranks as usize];
        for (task, rank) in tasks.iter_mut().zip(0..) {
            task.key.rank = Rank(rank);
        }
        to_variables(&mut tasks);
        tasks
    }

    fn watched() -> LaunchTask {
        LaunchTask {
            command: ["train".into(), "it's".into()].into(),
            watch: Some(Arc::new(Watch {
                pattern: "out/*".into(),
                complete: "done".into(),
            })),
            ..LaunchTask::default()
        }
    }

    #[test]
    fn fields_become_variables_and_a_script() {
        let origin = Origin {
            directory: "/home/ada".into(),
            umask: Some(0o027),
            input: Some("stdinput0".into()),
            terminal: Some(Terminal {
                step: "terminal0".into(),
                rows: 33,
                columns: 99,
            }),
        };
        let origin = Some(Arc::new(origin));
        let tasks = gang(
            &LaunchTask {
                origin,
                ..watched()
            },
            2,
        );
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
            [SUPERVISED, "berth", "train", "it's"]
        );
        assert!(tasks[1].origin.is_none() && tasks[1].watch.is_none());
        assert!(Arc::ptr_eq(&tasks[0].env, &tasks[1].env));
        assert!(Arc::ptr_eq(&tasks[0].command, &tasks[1].command));
    }

    #[test]
    fn the_waiting_workers_of_an_allocation_get_the_variables_alone() {
        let mut first = watched();
        first.rules.allocation = true;
        let tasks = gang(&first, 2);
        assert_eq!(tasks[0].command[0], "/bin/sh");
        assert_eq!(tasks[1].command, first.command);
        assert_eq!(tasks[1].env[env_vars::WATCH], "out/*");
    }

    #[test]
    fn a_task_without_the_fields_stays_as_it_is() {
        let plain = LaunchTask {
            watch: None,
            ..watched()
        };
        assert_eq!(gang(&plain, 1), [plain]);
    }
}
