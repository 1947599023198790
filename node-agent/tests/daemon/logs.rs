//! Tests of log streaming from the agent.

use berth_proto::v1::{LogData, LogStream, ReadLog};
use berth_types::TaskKey;

use crate::harness::{key, start_cluster, until, wait_for_gate};

fn request(id: u64, task: TaskKey) -> ReadLog {
    ReadLog {
        request_id: id,
        key: Some((&task).into()),
        stream: LogStream::Stdout as i32,
        credit_bytes: 1 << 20,
        ..ReadLog::default()
    }
}

fn log_text(logs: &[LogData], id: u64) -> String {
    let bytes: Vec<u8> = logs
        .iter()
        .filter(|chunk| chunk.request_id == id)
        .flat_map(|chunk| chunk.data.to_vec())
        .collect();
    String::from_utf8(bytes).unwrap()
}

/// Extracts a request's text and error, once its last message has arrived.
fn complete_log(id: u64) -> impl Fn(&[LogData]) -> Option<(String, String)> {
    move |logs| {
        let end = logs.iter().find(|l| l.request_id == id && l.eof)?;
        Some((log_text(logs, id), end.error.clone()))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn logs_of_ended_and_earlier_attempts_are_readable() {
    let (master, _node) = start_cluster().await;
    let first = key(1, 1, 0);
    let second = key(1, 2, 0);
    master
        .launch_script(first, "echo one; echo oops >&2; exit 1")
        .await;
    master.wait_ended(first).await;
    master.launch_script(second, "echo two").await;
    master.wait_ended(second).await;
    // Logs outlive the task's record.
    master.forget(first).await;

    let unchanged: fn(&mut ReadLog) = |_| {};
    let both_streams: fn(&mut ReadLog) = |r| r.stream = LogStream::Unspecified as i32;
    for (id, task, edit, expected) in [
        (1, first, unchanged, "one\n"),
        (2, second, unchanged, "two\n"),
        (3, first, |r| r.stream = LogStream::Stderr as i32, "oops\n"),
        (4, first, |r| r.offset = 2, "e\n"),
        (5, first, |r| r.tail_bytes = Some(3), "ne\n"),
        (6, first, both_streams, "one\noops\n"),
        (7, second, |r| r.follow = true, "two\n"),
    ] {
        let mut read = request(id, task);
        edit(&mut read);
        master.read_log(read);
        let (text, error) = master.wait_for_log("the log", complete_log(id)).await;
        assert_eq!(text, expected, "request {id}");
        assert_eq!(error, "", "request {id}");
    }

    // A task that never ran here.
    master.read_log(request(9, key(8, 1, 0)));
    let (_, error) = master.wait_for_log("an error", complete_log(9)).await;
    assert!(error.contains("no output of this task"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn followed_log_streams_until_task_ends() {
    let (master, node) = start_cluster().await;
    let gate = node.dir.path().join("gate");
    let task = key(1, 1, 0);
    let script = format!("echo first; {}; echo last", wait_for_gate(&gate));
    master.launch_script(task, &script).await;
    master.wait_running(task).await;
    let mut read = request(1, task);
    read.follow = true;
    master.read_log(read);
    master
        .wait_for_log("the first line", |logs| {
            (log_text(logs, 1) == "first\n").then_some(())
        })
        .await;
    assert!(!master.logs().iter().any(|l| l.eof));
    std::fs::write(gate, "").unwrap();
    let (text, _) = master.wait_for_log("the end", complete_log(1)).await;
    assert_eq!(text, "first\nlast\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_reader_applies_backpressure() {
    let (master, node) = start_cluster().await;
    let task = key(1, 1, 0);
    master.launch_script(task, "head -c 300000 /dev/zero").await;
    master.wait_ended(task).await;
    until("all is written", || node.stdout(task).len() == 300_000).await;
    let mut read = request(1, task);
    read.credit_bytes = 100_000;
    master.read_log(read);
    let sent = |logs: &[LogData]| logs.iter().map(|l| l.data.len()).sum::<usize>();
    master
        .wait_for_log("the credit is used up", |logs| {
            (sent(logs) == 100_000).then_some(())
        })
        .await;
    // Another reader gets its one byte meanwhile, and the first one gets nothing more.
    let mut other = request(2, task);
    other.tail_bytes = Some(1);
    master.read_log(other);
    master.wait_for_log("the other ends", complete_log(2)).await;
    assert_eq!(sent(&master.logs()), 100_001);
    master.grant_credit(1, 1 << 20);
    master.wait_for_log("the rest", complete_log(1)).await;
    assert_eq!(sent(&master.logs()), 300_001);
    // No chunk exceeds the agent's limit of 64 KiB.
    assert!(master.logs().iter().all(|l| l.data.len() <= 64 << 10));
}
