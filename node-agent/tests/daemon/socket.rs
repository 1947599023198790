//! Tests of the task socket, from a task's side.

use berth_agent_protocol::TaskEvent;
use berth_types::{BatchSizeReport, TaskKey, TaskProgress};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};

use crate::harness::{DEADLINE, FakeMaster, TestNode, key, shell};

/// A connection to the task socket from the test process, whose environment names no task.
pub(crate) struct TaskSocketClient {
    lines: Lines<BufReader<OwnedReadHalf>>,
    writer: OwnedWriteHalf,
}

impl TaskSocketClient {
    pub(crate) async fn connect(node: &TestNode) -> Self {
        let stream = UnixStream::connect(node.layout().task_socket())
            .await
            .unwrap();
        let (reader, writer) = stream.into_split();
        Self {
            lines: BufReader::new(reader).lines(),
            writer,
        }
    }

    pub(crate) async fn send(&mut self, text: &str) {
        // If the agent has disconnected, the next read shows it.
        let _ = self.writer.write_all(text.as_bytes()).await;
        let _ = self.writer.write_all(b"\n").await;
    }

    /// The next line, or `None` once the agent has closed the connection.
    pub(crate) async fn recv(&mut self) -> Option<String> {
        let line = tokio::time::timeout(DEADLINE, self.lines.next_line());
        line.await.expect("the agent answers").unwrap_or(None)
    }

    /// Identifies the connection as this task's, and expects a welcome.
    pub(crate) async fn hello(&mut self, job: u64, epoch: u32, rank: u32) {
        self.send(&format!(
            r#"{{"type":"hello","version":1,"job":{job},"epoch":{epoch},"rank":{rank}}}"#
        ))
        .await;
        assert_eq!(
            self.recv().await.as_deref(),
            Some(r#"{"type":"welcome","version":1}"#)
        );
    }
}

/// Starts a master and a node, on which rank 0 of job 1 sleeps in epoch 1.
pub(crate) async fn start_idle_task() -> (FakeMaster, TestNode, TaskKey) {
    let master = FakeMaster::start().await;
    let node = TestNode::start(&[&master.address]);
    let task = key(1, 1, 0);
    master.launch([shell(task, "sleep 1000")]).await;
    master.wait_running(task).await;
    (master, node, task)
}

async fn wait_for_progress(master: &FakeMaster) -> (TaskKey, TaskProgress) {
    master
        .wait_for_event("progress", |event| match event {
            TaskEvent::Progress { key, progress } => Some((*key, *progress)),
            _ => None,
        })
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn progress_and_stop_requests_are_relayed() {
    let (master, node, task) = start_idle_task().await;
    let mut client = TaskSocketClient::connect(&node).await;
    client.hello(1, 1, 0).await;
    client.send(r#"{"type":"progress","step":120,"samples":7680,"loss":0.31,"step_ms":12.5,"batch":{"local":64,"most":512}}"#)
        .await;
    let expected = TaskProgress {
        step: 120,
        samples: 7_680,
        loss_micros: Some(310_000),
        step_us: Some(12_500),
        batch: Some(BatchSizeReport {
            local: 64,
            max_global: 512,
            ..BatchSizeReport::default()
        }),
        ..TaskProgress::default()
    };
    assert_eq!(wait_for_progress(&master).await, (task, expected));

    master.tombstone(task).await;
    let stop = client.recv().await.unwrap();
    assert!(
        stop.starts_with(r#"{"type":"stop","deadline_ms":"#),
        "{stop}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn task_is_identified_by_its_environment() {
    let master = FakeMaster::start().await;
    let node = TestNode::start(&[&master.address]);
    let task = key(7, 2, 3);
    // The script says hello without a job id, reports progress, and then claims another epoch.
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
    // Job 8 has the same epoch and rank, so only the environment tells the two tasks apart.
    master
        .launch([shell(task, script), shell(key(8, 2, 3), "sleep 1000")])
        .await;
    assert_eq!(master.wait_ended(task).await.code, 0);
    let stdout = node.stdout(task);
    let lines: Vec<&str> = stdout.lines().collect();
    assert_eq!(lines[0], r#"{"type":"welcome","version":1}"#);
    assert!(lines[1].contains("epoch 1 is not yours"), "{stdout}");
    assert_eq!(lines[2], "''", "the connection is closed");
    // Progress is relayed when the task ends, at the latest.
    let (reporter, progress) = wait_for_progress(&master).await;
    assert_eq!((reporter, progress.step), (task, 5));
}

#[tokio::test(flavor = "multi_thread")]
async fn unparseable_report_is_rejected_without_disconnect() {
    let (master, node, _) = start_idle_task().await;
    let mut client = TaskSocketClient::connect(&node).await;
    client.hello(1, 1, 0).await;

    // Python encodes a non-UTF-8 file name with a lone surrogate.
    client.send(r#"{"type": "checkpoint", "step": 20, "path": "/d", "files": [{"path": "mod\udce8le.pt", "bytes": 1, "sha256": "h"}]}"#)
        .await;
    let reply = client.recv().await.unwrap();
    assert!(reply.contains(r#""step":20,"accepted":false"#), "{reply}");
    assert!(reply.contains("the name of a file is no UTF-8"), "{reply}");

    // 5,000 files make a line of more than 1 MiB. It is parsed, and rejected only because `/d` does not exist.
    let file = |n: u32| format!(r#"{{"path":"{n:0>200}","bytes":1,"sha256":"{:0>64}"}}"#, 0);
    let files = (0..5_000).map(file).collect::<Vec<_>>().join(",");
    client
        .send(&format!(
            r#"{{"type":"checkpoint","step":30,"path":"/d","files":[{files}]}}"#
        ))
        .await;
    let reply = client.recv().await.unwrap();
    assert!(
        reply.contains(r#""step":30,"accepted":false,"reason":"/d: No such file"#),
        "{reply}"
    );

    // The connection survives even a line that is not JSON.
    client.send("nonsense").await;
    assert!(client.recv().await.unwrap().contains("not understood"));
    client.send(r#"{"type":"progress","step":1}"#).await;
    wait_for_progress(&master).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_hello_closes_only_its_connection() {
    let (master, node, _) = start_idle_task().await;
    // Before the hello, a line is limited to 1 MiB.
    let long = "x".repeat((1 << 20) + 10);
    for (text, expected) in [
        ("nonsense", "not understood"),
        (r#"{"type":"progress","step":1}"#, "say hello first"),
        (
            r#"{"type":"hello","version":2,"rank":0,"epoch":1}"#,
            "version 2 is not known",
        ),
        (
            r#"{"type":"hello","version":1,"rank":9,"epoch":1}"#,
            "no such task",
        ),
        ("\u{0}\u{1}", "not understood"),
        (long.as_str(), "a line has more than"),
    ] {
        let mut client = TaskSocketClient::connect(&node).await;
        client.send(text).await;
        let reply = client.recv().await.unwrap_or_default();
        assert!(reply.contains(expected), "{reply} does not say {expected}");
        assert_eq!(client.recv().await, None, "the connection is closed");
    }

    // The socket still accepts a valid client, and tolerates unknown message types.
    let mut client = TaskSocketClient::connect(&node).await;
    client.hello(1, 1, 0).await;
    client.send(r#"{"type":"from_the_future"}"#).await;
    client.send(r#"{"type":"progress","step":1}"#).await;
    wait_for_progress(&master).await;
}
