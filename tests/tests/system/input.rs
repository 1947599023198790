//! Forwarding of standard input by `berth run`.

use std::process::Stdio;
use std::time::Duration;

use berth_proto::v1::JobState;
use berth_tests::{ClusterOptions, TestCluster, wait};
use tokio::io::AsyncWriteExt;
use tokio::process::Child;

use crate::harness::run_cli;

const TIMEOUT: Duration = Duration::from_secs(120);

async fn start_cluster(masters: u64) -> TestCluster {
    let options = ClusterOptions {
        masters,
        agents: 1,
        ..ClusterOptions::default()
    };
    TestCluster::start(options).await.unwrap()
}

/// Starts a line of bash in the cluster's directory, with a pipe as its input.
fn spawn_bash(cluster: &TestCluster, line: &str) -> Child {
    let mut bash = cluster.bash(line);
    bash.stdin(Stdio::piped()).stdout(Stdio::piped());
    bash.stderr(Stdio::piped());
    bash.spawn().unwrap()
}

/// Waits for `child`, asserts that it succeeded without a warning about its input, and returns its standard output.
async fn wait_for_stdout(child: Child, label: &str) -> String {
    let output = tokio::time::timeout(TIMEOUT, child.wait_with_output()).await;
    let output = output.expect(label).unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{label}: {stderr}");
    assert!(!stderr.contains("standard input"), "{label}: {stderr}");
    String::from_utf8(output.stdout).unwrap()
}

/// Waits until the job, `tee read`, has copied exactly `text` to the file `read`.
async fn wait_until_read(cluster: &TestCluster, text: &str) {
    let file = cluster.dir().join("read");
    let matches = || std::fs::read_to_string(&file).is_ok_and(|read| read == text);
    wait::until_true(text, matches).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn input_continues_after_agent_and_leader_are_killed() {
    let mut cluster = start_cluster(3).await;
    let mut run = spawn_bash(&cluster, "exec berth run tee read");
    let mut input = run.stdin.take().unwrap();
    input.write_all(b"one\n").await.unwrap();
    wait_until_read(&cluster, "one\n").await;

    let agent = cluster.tasks()[0].agent;
    cluster.kill_agent(agent);
    input.write_all(b"two\n").await.unwrap();
    cluster.start_agent(agent).unwrap();
    wait_until_read(&cluster, "one\ntwo\n").await;

    let leader = cluster.client().unwrap().leader().await.unwrap();
    cluster.kill_master(leader);
    input.write_all(b"three\n").await.unwrap();
    drop(input);
    let output = tokio::time::timeout(TIMEOUT, run.wait_with_output()).await;
    let output = output.unwrap().unwrap();
    assert!(output.status.success(), "{output:?}");
    assert_eq!(output.stdout, b"one\ntwo\nthree\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn job_fails_if_caller_is_killed_mid_input() {
    let cluster = start_cluster(3).await;
    let client = cluster.client().unwrap();
    // A follower that only forwards the call must also report the broken stream.
    let leader = client.leader().await.unwrap();
    let follower = &cluster.master(leader % 3 + 1).unwrap().address;
    let line = format!("BERTH_ADDR={follower} exec berth run tee read");
    let mut run = spawn_bash(&cluster, &line);
    let mut input = run.stdin.take().unwrap();
    input.write_all(b"half\n").await.unwrap();
    wait_until_read(&cluster, "half\n").await;
    let job = cluster.tasks()[0].job;

    run.kill().await.unwrap();
    client
        .wait_state(job, JobState::Failed, TIMEOUT)
        .await
        .unwrap();
    let logs = run_cli(&cluster, &["logs", &job.to_string()]).await;
    let text = logs.stdout + &logs.stderr;
    assert!(text.contains("cut off after 5 bytes"), "{text}");
}

mod smoke {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn input_of_every_kind_arrives_intact() {
        let cluster = start_cluster(1).await;
        // Covers all byte values, and is many times larger than the data allowed in flight.
        let generate = "seq 1500000 | gzip -1 > large; cat large large large";
        let slow_reader = "berth run sh -c 'sleep 1; cat > copy'";
        let large = format!("{generate} | tee all | {slow_reader} && cmp all copy && echo same");
        // Command line, and its expected output.
        let cases = [
            ("echo hello | berth run cat", "hello\n"),
            (
                "printf 'no newline' | berth run cat /dev/stdin",
                "no newline",
            ),
            ("berth run wc -c <<< four", "5\n"),
            // Empty, closed and write-only input.
            (": | berth run wc -c", "0\n"),
            (": > empty; berth run wc -c < empty", "0\n"),
            ("berth run wc -c <&-", "0\n"),
            ("berth run wc -c 0> written", "0\n"),
            // A file that reports a size of 0, but has content.
            ("berth run cmp - /proc/version < /proc/version", ""),
            // Endless input, which the job reads in part, ignores or closes.
            ("berth run sh -c 'head -c 9 | wc -c' < /dev/zero", "9\n"),
            ("yes | berth run head -1", "y\n"),
            ("yes | berth run sh -c 'sleep 1; echo unread'", "unread\n"),
            (
                "yes | berth run sh -c 'exec <&-; sleep 4; echo closed'",
                "closed\n",
            ),
            // The other ranks see end of file at once, and outlive rank 0.
            (
                "yes | berth run -n 4 sh -c 'head -1; sleep $((RANK * 2))'",
                "0: y\n",
            ),
            // `berth run` must not swallow the lines that the loop has yet to read.
            (
                "seq 3 > list; while read n; do berth run echo $n; done < list",
                "1\n2\n3\n",
            ),
            (&large, "same\n"),
        ];
        let started = cases.map(|(line, expected)| (spawn_bash(&cluster, line), line, expected));
        for (child, line, expected) in started {
            assert_eq!(wait_for_stdout(child, line).await, expected, "{line}");
        }
    }
}
