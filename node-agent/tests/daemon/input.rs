//! Standard input through a task's step.

use std::sync::Arc;

use berth_agent_protocol::LaunchTask;
use berth_proto::v1::{ClosePipe, PipeError, StepOf, Typed, master_message, to_step};
use berth_types::{Origin, TaskKey};

use crate::harness::{FakeMaster, Node, key, shell, until};
use crate::steps::{Caller, of, refused};

const STEP: &str = "input0000";

fn reading(task: TaskKey, script: &str) -> LaunchTask {
    let origin = Origin {
        input: Some(STEP.into()),
        ..Origin::default()
    };
    LaunchTask {
        origin: Some(Arc::new(origin)),
        ..shell(task, script)
    }
}

fn attach(master: &FakeMaster, pipe: u64, task: TaskKey) -> Caller<'_> {
    let step = StepOf {
        start: false,
        ..of(STEP)
    };
    Caller::open(master, pipe, task, step)
}

fn end(caller: &Caller<'_>, offset: u64, text: &'static str) {
    let (data, last) = (text.into(), true);
    caller.say(to_step::Kind::Typed(Typed { offset, data, last }));
}

#[tokio::test(flavor = "multi_thread")]
async fn input_arrives_once_and_outlives_the_agent() {
    let master = FakeMaster::start().await;
    let mut node = Node::start(&[&master.address]);
    let (task, other) = (key(1, 1, 0), key(1, 1, 1));
    let launches = [task, other].map(|task| reading(task, "cat /dev/stdin"));
    master.launch(launches).await;
    master.running(task).await;
    assert_eq!(master.ended(other).await.code, 0);
    attach(&master, 1, other);
    assert_eq!(refused(&master, 1).await.0, PipeError::NotFound);

    attach(&master, 2, task).types(0, "first\n");
    until("the first line", || node.stdout(task) == "first\n").await;
    node.kill_agent();
    node.start_agent();
    master.registration(1).await;
    let caller = attach(&master, 3, task);
    caller.types(3, "st\nsec");
    end(&caller, 9, "ond\n");
    caller.ends().await;
    assert_eq!(master.ended(task).await.code, 0);
    assert_eq!(node.stdout(task), "first\nsecond\n");
    // A caller that has missed the end hears it again.
    attach(&master, 4, task).ends().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cut_off_input_kills_the_task_that_waits_for_more_and_no_other() {
    let master = FakeMaster::start().await;
    let node = Node::start(&[&master.address]);
    let gate = node.dir.path().join("gate");
    let (waits, works) = (key(1, 1, 0), key(2, 1, 0));
    let work = format!(
        "head -1; done=$(until [ -e {} ]; do sleep 0.05; done)",
        gate.display()
    );
    let launches = [reading(waits, "cat; echo whole"), reading(works, &work)];
    master.launch(launches).await;
    for (pipe_id, task) in [(1, waits), (2, works)] {
        master.running(task).await;
        attach(&master, pipe_id, task).types(0, "half\n");
        until("the line", || node.stdout(task) == "half\n").await;
        master.say(master_message::Kind::ClosePipe(ClosePipe { pipe_id }));
    }
    let said = |task| std::fs::read_to_string(node.task_file(task, "stderr.log")).unwrap();
    assert_eq!(master.ended(waits).await.code, 137);
    assert_eq!(node.stdout(waits), "half\n");
    assert!(
        said(waits).contains("cut off after 5 bytes"),
        "{}",
        said(waits)
    );
    until("the remark", || said(works).contains("the task runs on")).await;
    std::fs::write(gate, "").unwrap();
    assert_eq!(master.ended(works).await.code, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_task_that_is_asked_to_stop_reads_no_end_and_is_not_held_up() {
    let master = FakeMaster::start().await;
    let node = Node::start(&[&master.address]);
    let task = key(1, 1, 0);
    let script = "trap '' TERM; echo up; read line && exit 3";
    let mut launch = reading(task, script);
    launch.grace_ms = 3_600_000;
    master.launch([launch]).await;
    until("its start", || node.stdout(task) == "up\n").await;
    master.tombstone(task).await;
    attach(&master, 1, task).types(0, "late\n");
    assert_eq!(master.ended(task).await.code, 3);
}
