//! Programs beside a task, and its ports.

use std::collections::BTreeMap;

use berth_proto::step::{Incoming, encode};
use berth_proto::v1::{
    Begin, FromStep, OpenPipe, PipeData, PipeError, Resume, StepOf, TerminalSize, ToStep, Typed,
    from_step, master_message, open_pipe, to_step,
};
use berth_types::TaskKey;

use crate::harness::{FakeMaster, Node, key, shell};

/// A connection to a step, as a caller has it.
pub(crate) struct Caller<'a> {
    master: &'a FakeMaster,
    pipe: u64,
}

impl<'a> Caller<'a> {
    pub(crate) fn open(master: &'a FakeMaster, pipe: u64, task: TaskKey, step: StepOf) -> Self {
        master.say(master_message::Kind::OpenPipe(OpenPipe {
            pipe_id: pipe,
            key: Some((&task).into()),
            target: Some(open_pipe::Target::Step(step)),
        }));
        let caller = Self { master, pipe };
        caller.say(to_step::Kind::Resume(Resume::default()));
        caller
    }

    pub(crate) fn say(&self, kind: to_step::Kind) {
        let data = encode(&ToStep { kind: Some(kind) });
        self.master.say(master_message::Kind::PipeData(PipeData {
            pipe_id: self.pipe,
            data,
            ..PipeData::default()
        }));
    }

    pub(crate) fn types(&self, offset: u64, text: &'static str) {
        let (data, last) = (text.into(), false);
        self.say(to_step::Kind::Typed(Typed { offset, data, last }));
    }

    /// Everything printed so far, and the code if it is over.
    fn heard(&self, pipes: &[PipeData]) -> (String, Option<i32>) {
        let mut incoming = Incoming::default();
        let own = pipes.iter().filter(|data| data.pipe_id == self.pipe);
        own.for_each(|data| incoming.push(&data.data));
        let (mut text, mut code) = (Vec::new(), None);
        while let Some(message) = incoming.take::<FromStep>().unwrap() {
            match message.kind {
                Some(from_step::Kind::Printed(printed)) => text.extend_from_slice(&printed.data),
                Some(from_step::Kind::Ended(ended)) => code = Some(ended.code),
                _ => {}
            }
        }
        (String::from_utf8(text).unwrap(), code)
    }

    async fn prints(&self, what: &str) {
        let found = |pipes: &[PipeData]| self.heard(pipes).0.contains(what).then_some(());
        self.master.pipes(what, found).await;
    }

    pub(crate) async fn ends(&self) -> (String, i32) {
        let over = |pipes: &[PipeData]| {
            let (text, code) = self.heard(pipes);
            Some((text, code?))
        };
        self.master.pipes("the program's end", over).await
    }
}

pub(crate) fn of(id: &str) -> StepOf {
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

/// Why a pipe does not stand.
pub(crate) async fn refused(master: &FakeMaster, pipe: u64) -> (PipeError, String) {
    let end = |pipes: &[PipeData]| {
        let mut own = pipes.iter().filter(|data| data.pipe_id == pipe && data.end);
        own.next().map(|data| (data.kind(), data.error.clone()))
    };
    master.pipes("a refusal", end).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_terminal_in_a_task_works_as_one() {
    let master = FakeMaster::start().await;
    let _node = Node::start(&[&master.address]);
    let task = key(1, 1, 0);
    master.launch([shell(task, "sleep 1000")]).await;
    master.running(task).await;
    let caller = Caller::open(&master, 1, task, of("terminal0"));
    let terminal = TerminalSize {
        rows: 33,
        columns: 99,
    };
    caller.say(to_step::Kind::Begin(Begin {
        terminal: Some(terminal),
        env: BTreeMap::from([("PS1".to_owned(), "ready> ".to_owned())]),
        ..begin(&["sh"])
    }));
    let line = "stty size; echo job-$BERTH_JOB_ID\n";
    caller.types(0, line);
    caller.prints("33 99").await;
    caller.prints("job-1").await;
    let terminal = TerminalSize {
        rows: 20,
        columns: 60,
    };
    caller.say(to_step::Kind::Size(terminal));
    // Ctrl-C ends the program, and not the shell.
    let more = "sh -c 'stty size; exec sleep 1000'\n";
    caller.types(line.len() as u64, more);
    caller.prints("20 60").await;
    let typed = (line.len() + more.len()) as u64;
    caller.types(typed, "\x03");
    caller.prints("^C").await;
    let asks_again = |pipes: &[PipeData]| {
        let text = caller.heard(pipes).0;
        text.rsplit_once("^C")?.1.contains("ready> ").then_some(())
    };
    master.pipes("another prompt", asks_again).await;
    caller.types(typed + 1, "exit 9\n");
    assert_eq!(caller.ends().await.1, 9);
}

#[tokio::test(flavor = "multi_thread")]
async fn steps_share_a_task_and_end_with_it() {
    let master = FakeMaster::start().await;
    let node = Node::start(&[&master.address]);
    let task = key(1, 1, 0);
    master.launch([shell(task, "sleep 1000")]).await;
    master.running(task).await;
    let half = |id: &str| StepOf {
        millicpu: Some(600),
        task_millicpu: 1_000,
        ..of(id)
    };
    // Saves its work when the task is asked to stop, though the task's own program has gone at once.
    let saves =
        "trap 'sleep 0.3; echo saved; exit 3' TERM; echo up; while true; do sleep 0.05; done";
    let first = Caller::open(&master, 1, task, half("first0000"));
    first.say(to_step::Kind::Begin(begin(&["sh", "-c", saves])));
    first.prints("up").await;
    Caller::open(&master, 2, task, half("second000"));
    let (kind, text) = refused(&master, 2).await;
    assert_eq!(
        (kind, text.as_str()),
        (PipeError::Busy, "other steps have its CPUs")
    );
    Caller::open(&master, 3, key(9, 1, 0), of("third0000"));
    assert_eq!(refused(&master, 3).await.0, PipeError::NotFound);
    let absent = Caller::open(&master, 4, task, of("fourth000"));
    absent.say(to_step::Kind::Begin(begin(&["absent-program"])));
    assert_eq!(absent.ends().await.1, 127);
    absent.say(to_step::Kind::Over(to_step::Done {}));

    master.tombstone(task).await;
    let (text, code) = first.ends().await;
    assert!(text.ends_with("saved\n"), "{text}");
    assert_eq!(code, 3);
    // A step waits for this, and its task with it.
    first.say(to_step::Kind::Over(to_step::Done {}));
    assert_eq!(master.ended(task).await.code, 143);
    drop(node);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_ports_of_the_job_are_reached() {
    let master = FakeMaster::start().await;
    let _node = Node::start(&[&master.address]);
    let task = key(1, 1, 0);
    master.launch([shell(task, "sleep 1000")]).await;
    master.running(task).await;
    // Of this test, and of no job.
    let other = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = other.local_addr().unwrap().port();
    master.say(master_message::Kind::OpenPipe(OpenPipe {
        pipe_id: 1,
        key: Some((&task).into()),
        target: Some(open_pipe::Target::Port(port.into())),
    }));
    let (kind, text) = refused(&master, 1).await;
    assert_eq!(kind, PipeError::NotFound);
    assert!(text.contains("it listens on none yet"), "{text}");
}
