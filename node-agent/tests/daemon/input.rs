//! Tests of standard input, which a task receives through a step.

use std::sync::Arc;

use berth_agent_protocol::LaunchTask;
use berth_proto::v1::{ClosePipe, PipeError, StepOf, Typed, master_message, to_step};
use berth_types::{SubmitContext, TaskKey};

use crate::harness::{EXIT_SIGKILL, FakeMaster, key, shell, start_cluster, until, wait_for_gate};
use crate::steps::{TestCaller, new_step, wait_for_refusal};

const INPUT_STEP: &str = "input0000";

fn with_input(task: TaskKey, script: &str) -> LaunchTask {
    let origin = SubmitContext {
        input: Some(INPUT_STEP.into()),
        ..SubmitContext::default()
    };
    LaunchTask {
        origin: Some(Arc::new(origin)),
        ..shell(task, script)
    }
}

/// Connects a caller to the task's existing input step. `pipe` identifies the connection.
fn attach(master: &FakeMaster, pipe: u64, task: TaskKey) -> TestCaller<'_> {
    let step = StepOf {
        start: false,
        ..new_step(INPUT_STEP)
    };
    TestCaller::open(master, pipe, task, step)
}

/// Sends the final chunk of input, followed by EOF.
fn send_last(caller: &TestCaller<'_>, offset: u64, text: &'static str) {
    caller.send(to_step::Kind::Typed(Typed {
        offset,
        data: text.into(),
        last: true,
    }));
}

#[tokio::test(flavor = "multi_thread")]
async fn input_arrives_once_and_outlives_the_agent() {
    let (master, mut node) = start_cluster().await;
    let task = key(1, 1, 0);
    let other = key(1, 1, 1);
    let launches = [task, other].map(|task| with_input(task, "cat /dev/stdin"));
    master.launch(launches).await;
    master.wait_running(task).await;
    // Only rank 0 gets input.
    assert_eq!(master.wait_ended(other).await.code, 0);
    attach(&master, 1, other);
    let (error, ..) = wait_for_refusal(&master, 1).await;
    assert_eq!(error, PipeError::NotFound);

    attach(&master, 2, task).send_input(0, "first\n");
    until("the first line", || node.stdout(task) == "first\n").await;
    node.kill_agent();
    node.start_agent();
    master.registration(1).await;
    let caller = attach(&master, 3, task);
    // The first three bytes of this chunk have arrived before.
    caller.send_input(3, "st\nsec");
    send_last(&caller, 9, "ond\n");
    caller.wait_for_exit().await;
    assert_eq!(master.wait_ended(task).await.code, 0);
    assert_eq!(node.stdout(task), "first\nsecond\n");
    // A caller that missed the end is told again.
    attach(&master, 4, task).wait_for_exit().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_input_kills_only_tasks_blocked_on_it() {
    let (master, node) = start_cluster().await;
    let gate = node.dir.path().join("gate");
    let blocked = key(1, 1, 0);
    let busy = key(2, 1, 0);
    // While it waits, this shell is blocked on a pipe too, but not on its input.
    let work = format!("head -1; done=$({})", wait_for_gate(&gate));
    let launches = [
        with_input(blocked, "cat; echo whole"),
        with_input(busy, &work),
    ];
    master.launch(launches).await;
    for (pipe_id, task) in [(1, blocked), (2, busy)] {
        master.wait_running(task).await;
        attach(&master, pipe_id, task).send_input(0, "half\n");
        until("the line", || node.stdout(task) == "half\n").await;
        master.send(master_message::Kind::ClosePipe(ClosePipe { pipe_id }));
    }

    // Both callers have left without sending EOF.
    let stderr = |task| std::fs::read_to_string(node.task_file(task, "stderr.log")).unwrap();
    assert_eq!(master.wait_ended(blocked).await.code, EXIT_SIGKILL);
    assert_eq!(node.stdout(blocked), "half\n");
    let notice = stderr(blocked);
    assert!(notice.contains("cut off after 5 bytes"), "{notice}");
    until("the notice", || stderr(busy).contains("the task runs on")).await;
    std::fs::write(gate, "").unwrap();
    assert_eq!(master.wait_ended(busy).await.code, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn stopping_task_sees_no_eof_and_still_gets_input() {
    let (master, node) = start_cluster().await;
    let task = key(1, 1, 0);
    let script = "trap '' TERM; echo up; read line && exit 3";
    let mut launch = with_input(task, script);
    launch.grace_ms = 3_600_000;
    master.launch([launch]).await;
    until("the task starts", || node.stdout(task) == "up\n").await;
    master.tombstone(task).await;
    attach(&master, 1, task).send_input(0, "late\n");
    assert_eq!(master.wait_ended(task).await.code, 3);
}
