//! Tests of steps (programs run beside a task) and of port forwarding.

use std::collections::BTreeMap;

use berth_proto::step::{FrameDecoder, encode};
use berth_proto::v1::{
    Begin, FromStep, OpenPipe, PipeData, PipeError, Resume, StepOf, TerminalSize, ToStep, Typed,
    from_step, master_message, open_pipe, to_step,
};
use berth_types::TaskKey;

use crate::harness::{FakeMaster, key};
use crate::socket::start_idle_task;

/// The caller's end of a connection to a step.
pub(crate) struct TestCaller<'a> {
    master: &'a FakeMaster,
    pipe: u64,
}

impl<'a> TestCaller<'a> {
    /// Opens a pipe to the step, and asks for its output from the beginning.
    pub(crate) fn open(master: &'a FakeMaster, pipe: u64, task: TaskKey, step: StepOf) -> Self {
        master.send(master_message::Kind::OpenPipe(OpenPipe {
            pipe_id: pipe,
            key: Some((&task).into()),
            target: Some(open_pipe::Target::Step(step)),
        }));
        let caller = Self { master, pipe };
        caller.send(to_step::Kind::Resume(Resume::default()));
        caller
    }

    pub(crate) fn send(&self, kind: to_step::Kind) {
        let data = encode(&ToStep { kind: Some(kind) });
        self.master.send(master_message::Kind::PipeData(PipeData {
            pipe_id: self.pipe,
            data,
            ..PipeData::default()
        }));
    }

    pub(crate) fn send_input(&self, offset: u64, text: &'static str) {
        self.send(to_step::Kind::Typed(Typed {
            offset,
            data: text.into(),
            last: false,
        }));
    }

    /// The output so far, and the exit code if the step has ended.
    fn output(&self, pipes: &[PipeData]) -> (String, Option<i32>) {
        let mut incoming = FrameDecoder::default();
        for chunk in pipes.iter().filter(|chunk| chunk.pipe_id == self.pipe) {
            incoming.push(&chunk.data);
        }
        let mut text = Vec::new();
        let mut code = None;
        while let Some(message) = incoming.next_message::<FromStep>().unwrap() {
            match message.kind {
                Some(from_step::Kind::Printed(printed)) => text.extend_from_slice(&printed.data),
                Some(from_step::Kind::Ended(ended)) => code = Some(ended.code),
                _ => {}
            }
        }
        (String::from_utf8(text).unwrap(), code)
    }

    async fn wait_for_output(&self, expected: &str) {
        let found = |pipes: &[PipeData]| {
            let (text, _) = self.output(pipes);
            text.contains(expected).then_some(())
        };
        self.master.wait_for_pipes(expected, found).await;
    }

    /// Returns the step's output and exit code.
    pub(crate) async fn wait_for_exit(&self) -> (String, i32) {
        let exited = |pipes: &[PipeData]| {
            let (text, code) = self.output(pipes);
            Some((text, code?))
        };
        self.master
            .wait_for_pipes("the program's end", exited)
            .await
    }
}

/// A request to start a step. An id has exactly nine lower-case letters or digits, hence the padding in the tests.
pub(crate) fn new_step(id: &str) -> StepOf {
    StepOf {
        id: id.to_owned(),
        start: true,
        ..StepOf::default()
    }
}

fn begin(command: &[&str]) -> Begin {
    Begin {
        command: command.iter().map(|word| (*word).to_owned()).collect(),
        ..Begin::default()
    }
}

/// Waits for a pipe to close, and returns its error.
pub(crate) async fn wait_for_refusal(master: &FakeMaster, pipe: u64) -> (PipeError, String) {
    let end = |pipes: &[PipeData]| {
        let last = pipes.iter().find(|data| data.pipe_id == pipe && data.end)?;
        Some((last.kind(), last.error.clone()))
    };
    master.wait_for_pipes("a refusal", end).await
}

#[tokio::test(flavor = "multi_thread")]
async fn terminal_step_supports_resize_and_ctrl_c() {
    let (master, _node, task) = start_idle_task().await;
    let caller = TestCaller::open(&master, 1, task, new_step("terminal0"));
    let size = |rows, columns| TerminalSize { rows, columns };
    caller.send(to_step::Kind::Begin(Begin {
        terminal: Some(size(33, 99)),
        env: BTreeMap::from([("PS1".to_owned(), "ready> ".to_owned())]),
        ..begin(&["sh"])
    }));
    let line = "stty size; echo job-$BERTH_JOB_ID\n";
    caller.send_input(0, line);
    caller.wait_for_output("33 99").await;
    caller.wait_for_output("job-1").await;

    caller.send(to_step::Kind::Size(size(20, 60)));
    let second_line = "sh -c 'stty size; exec sleep 1000'\n";
    caller.send_input(line.len() as u64, second_line);
    caller.wait_for_output("20 60").await;

    // Ctrl-C ends the program, and not the shell.
    let typed = (line.len() + second_line.len()) as u64;
    caller.send_input(typed, "\x03");
    caller.wait_for_output("^C").await;
    let prompts_again = |pipes: &[PipeData]| {
        let (text, _) = caller.output(pipes);
        let (_, after_interrupt) = text.rsplit_once("^C")?;
        after_interrupt.contains("ready> ").then_some(())
    };
    master.wait_for_pipes("another prompt", prompts_again).await;
    caller.send_input(typed + 1, "exit 9\n");
    let (_, code) = caller.wait_for_exit().await;
    assert_eq!(code, 9);
}

#[tokio::test(flavor = "multi_thread")]
async fn steps_share_a_task_and_end_with_it() {
    let (master, _node, task) = start_idle_task().await;
    let big_step = |id: &str| StepOf {
        millicpu: Some(600),
        task_millicpu: 1_000,
        ..new_step(id)
    };
    // This step checkpoints on SIGTERM, while the task's own program exits at once.
    let script =
        "trap 'sleep 0.3; echo saved; exit 3' TERM; echo up; while true; do sleep 0.05; done";
    let first = TestCaller::open(&master, 1, task, big_step("first0000"));
    first.send(to_step::Kind::Begin(begin(&["sh", "-c", script])));
    first.wait_for_output("up").await;

    // Two steps of 600 millicpu do not fit in the task's 1,000.
    TestCaller::open(&master, 2, task, big_step("second000"));
    let (kind, text) = wait_for_refusal(&master, 2).await;
    assert_eq!(kind, PipeError::Busy);
    assert_eq!(text, "other steps have its CPUs");

    // A step needs an existing task.
    TestCaller::open(&master, 3, key(9, 1, 0), new_step("third0000"));
    let (kind, _) = wait_for_refusal(&master, 3).await;
    assert_eq!(kind, PipeError::NotFound);

    // A missing program gives the shell's exit code for "command not found".
    let absent = TestCaller::open(&master, 4, task, new_step("fourth000"));
    absent.send(to_step::Kind::Begin(begin(&["absent-program"])));
    let (_, code) = absent.wait_for_exit().await;
    assert_eq!(code, 127);
    absent.send(to_step::Kind::Over(to_step::Done {}));

    // Stopping the task gives the first step time to save.
    master.tombstone(task).await;
    let (text, code) = first.wait_for_exit().await;
    assert!(text.ends_with("saved\n"), "{text}");
    assert_eq!(code, 3);
    // The step, and so its task, ends only after this acknowledgement.
    first.send(to_step::Kind::Over(to_step::Done {}));
    assert_eq!(master.wait_ended(task).await.code, 143, "128 + SIGTERM");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_jobs_ports_are_forwarded() {
    let (master, _node, task) = start_idle_task().await;
    // This port belongs to the test process, not to the job.
    let other = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = other.local_addr().unwrap().port();
    master.send(master_message::Kind::OpenPipe(OpenPipe {
        pipe_id: 1,
        key: Some((&task).into()),
        target: Some(open_pipe::Target::Port(port.into())),
    }));
    let (kind, text) = wait_for_refusal(&master, 1).await;
    assert_eq!(kind, PipeError::NotFound);
    assert!(text.contains("it listens on none yet"), "{text}");
}
