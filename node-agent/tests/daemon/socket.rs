//! What tasks say on the socket, from the task's side.

use berth_agent_protocol::TaskEvent;
use berth_types::{BatchReport, TaskProgress};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};

use crate::harness::{FakeMaster, Node, key, shell};

/// A connection to a node's task socket; it belongs to no task by its environment.
pub(crate) struct Talk {
    lines: Lines<BufReader<OwnedReadHalf>>,
    writer: OwnedWriteHalf,
}

impl Talk {
    pub(crate) async fn open(node: &Node) -> Self {
        let stream = UnixStream::connect(node.layout().task_socket())
            .await
            .unwrap();
        let (reader, writer) = stream.into_split();
        Self {
            lines: BufReader::new(reader).lines(),
            writer,
        }
    }

    pub(crate) async fn say(&mut self, text: &str) {
        // The agent may have hung up; the next line that is read tells.
        let _ = self.writer.write_all(text.as_bytes()).await;
        let _ = self.writer.write_all(b"\n").await;
    }

    pub(crate) async fn hear(&mut self) -> Option<String> {
        let line = tokio::time::timeout(crate::harness::DEADLINE, self.lines.next_line());
        line.await.expect("the agent answers").unwrap_or(None)
    }

    pub(crate) async fn hello(&mut self, job: u64, epoch: u32, rank: u32) {
        self.say(&format!(
            r#"{{"type":"hello","version":1,"job":{job},"epoch":{epoch},"rank":{rank}}}"#
        ))
        .await;
        assert_eq!(
            self.hear().await.as_deref(),
            Some(r#"{"type":"welcome","version":1}"#)
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn progress_is_relayed() {
    let master = FakeMaster::start().await;
    let node = Node::start(&[&master.address]);
    let task = key(1, 1, 0);
    master.launch([shell(task, "sleep 1000")]).await;
    master.running(task).await;
    let mut talk = Talk::open(&node).await;
    talk.hello(1, 1, 0).await;
    talk.say(r#"{"type":"progress","step":120,"samples":7680,"loss":0.31,"step_ms":12.5,"batch":{"local":64,"most":512}}"#)
        .await;
    let progress = master
        .event("progress", |event| match event {
            TaskEvent::Progress { key, progress } => Some((*key, *progress)),
            _ => None,
        })
        .await;
    let expected = TaskProgress {
        step: 120,
        samples: 7_680,
        loss_micros: Some(310_000),
        step_us: Some(12_500),
        batch: Some(BatchReport {
            local: 64,
            most: 512,
            ..BatchReport::default()
        }),
        ..TaskProgress::default()
    };
    assert_eq!(progress, (task, expected));
    master.tombstone(task).await;
    let stop = talk.hear().await.unwrap();
    assert!(
        stop.starts_with(r#"{"type":"stop","deadline_ms":"#),
        "{stop}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_task_is_known_by_its_environment() {
    let master = FakeMaster::start().await;
    let node = Node::start(&[&master.address]);
    let task = key(7, 2, 3);
    let script = r#"python3 -c '
import os, socket
s = socket.socket(socket.AF_UNIX)
s.connect(os.environ["BERTH_SOCKET"])
f = s.makefile("rw")
f.write("{\"type\":\"hello\",\"version\":1,\"rank\":3,\"epoch\":2,\"pid\":%d}\n" % os.getpid())
f.flush()
print(f.readline(), end="")
f.write("{\"type\":\"progress\",\"step\":5}\n")
f.flush()
f.write("{\"type\":\"hello\",\"version\":1,\"rank\":3,\"epoch\":1}\n")
f.flush()
print(f.readline(), end="")
print(repr(f.readline()))
'"#;
    master
        .launch([shell(task, script), shell(key(8, 2, 3), "sleep 1000")])
        .await;
    assert_eq!(master.ended(task).await.code, 0);
    let told = node.stdout(task);
    let lines: Vec<&str> = told.lines().collect();
    assert_eq!(lines[0], r#"{"type":"welcome","version":1}"#);
    assert!(lines[1].contains("epoch 1 is not yours"), "{told}");
    assert_eq!(lines[2], "''", "the connection is closed");
    let step = master.event("progress", |event| match event {
        TaskEvent::Progress { key, progress } if *key == task => Some(progress.step),
        _ => None,
    });
    assert_eq!(step.await, 5, "told with the end at the latest");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_report_that_cannot_be_read_is_refused_and_the_next_one_counts() {
    let master = FakeMaster::start().await;
    let node = Node::start(&[&master.address]);
    let task = key(1, 1, 0);
    master.launch([shell(task, "sleep 1000")]).await;
    master.running(task).await;
    let mut talk = Talk::open(&node).await;
    talk.hello(1, 1, 0).await;
    // As Python writes a name that is no text.
    talk.say(r#"{"type": "checkpoint", "step": 20, "path": "/d", "files": [{"path": "mod\udce8le.pt", "bytes": 1, "sha256": "h"}]}"#)
        .await;
    let told = talk.hear().await.unwrap();
    assert!(told.contains(r#""step":20,"accepted":false"#), "{told}");
    assert!(told.contains("the name of a file is no UTF-8"), "{told}");
    // 5,000 files make a line of more than 1 MiB.
    let file = |n: u32| format!(r#"{{"path":"{n:0>200}","bytes":1,"sha256":"{:0>64}"}}"#, 0);
    let files: Vec<String> = (0..5_000).map(file).collect();
    let files = files.join(",");
    talk.say(&format!(
        r#"{{"type":"checkpoint","step":30,"path":"/d","files":[{files}]}}"#
    ))
    .await;
    let told = talk.hear().await.unwrap();
    assert!(
        told.contains(r#""step":30,"accepted":false,"reason":"/d: No such file"#),
        "{told}"
    );
    talk.say("nonsense").await;
    assert!(talk.hear().await.unwrap().contains("not understood"));
    talk.say(r#"{"type":"progress","step":1}"#).await;
    master
        .event("progress", |e| {
            matches!(e, TaskEvent::Progress { .. }).then_some(())
        })
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nonsense_is_answered_and_hurts_nobody() {
    let master = FakeMaster::start().await;
    let node = Node::start(&[&master.address]);
    let task = key(1, 1, 0);
    master.launch([shell(task, "sleep 1000")]).await;
    master.running(task).await;
    let long = "x".repeat((1 << 20) + 10);
    for (text, answer) in [
        ("nonsense", "not understood"),
        ("{\"type\":\"progress\",\"step\":1}", "say hello first"),
        (
            "{\"type\":\"hello\",\"version\":2,\"rank\":0,\"epoch\":1}",
            "version 2 is not known",
        ),
        (
            "{\"type\":\"hello\",\"version\":1,\"rank\":9,\"epoch\":1}",
            "no such task",
        ),
        ("\u{0}\u{1}", "not understood"),
        (long.as_str(), "a line has more than"),
    ] {
        let mut talk = Talk::open(&node).await;
        talk.say(text).await;
        let told = talk.hear().await.unwrap_or_default();
        assert!(told.contains(answer), "{told} does not say {answer}");
        assert_eq!(talk.hear().await, None, "the connection is closed");
    }
    let mut talk = Talk::open(&node).await;
    talk.hello(1, 1, 0).await;
    talk.say(r#"{"type":"from_the_future"}"#).await;
    talk.say(r#"{"type":"progress","step":1}"#).await;
    master
        .event("progress", |e| {
            matches!(e, TaskEvent::Progress { .. }).then_some(())
        })
        .await;
}
