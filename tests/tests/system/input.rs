//! Standard input of `berth run`, as people type it into a shell.

use std::process::Stdio;
use std::time::Duration;

use berth_proto::v1::JobState;
use berth_tests::{Cluster, Plan, wait};
use tokio::io::AsyncWriteExt;
use tokio::process::Child;

const SOON: Duration = Duration::from_secs(120);

async fn cluster(masters: u64) -> Cluster {
    let plan = Plan {
        masters,
        agents: 1,
        ..Plan::default()
    };
    Cluster::start(plan).await.unwrap()
}

/// Starts a line of bash in the cluster's directory, with a pipe as its input.
fn shell(cluster: &Cluster, line: &str) -> Child {
    let mut bash = cluster.bash(line);
    bash.stdin(Stdio::piped()).stdout(Stdio::piped());
    bash.stderr(Stdio::piped());
    bash.spawn().unwrap()
}

/// What it prints, once it has ended well.
async fn output(child: Child, what: &str) -> String {
    let output = tokio::time::timeout(SOON, child.wait_with_output()).await;
    let output = output.expect(what).unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{what}: {said}");
    assert!(!said.contains("standard input"), "{what}: {said}");
    String::from_utf8(output.stdout).unwrap()
}

async fn has_read(cluster: &Cluster, text: &str) {
    let file = cluster.dir().join("read");
    let has_it = || std::fs::read_to_string(&file).is_ok_and(|read| read == text);
    wait::holds(text, has_it).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn input_goes_on_after_its_agent_and_its_leader_were_killed() {
    let mut cluster = cluster(3).await;
    let mut run = shell(&cluster, "exec berth run tee read");
    let mut input = run.stdin.take().unwrap();
    input.write_all(b"one\n").await.unwrap();
    has_read(&cluster, "one\n").await;

    let agent = cluster.tasks()[0].agent;
    cluster.kill_agent(agent);
    input.write_all(b"two\n").await.unwrap();
    cluster.start_agent(agent).unwrap();
    has_read(&cluster, "one\ntwo\n").await;

    let leader = cluster.client().unwrap().leader().await.unwrap();
    cluster.kill_master(leader);
    input.write_all(b"three\n").await.unwrap();
    drop(input);
    let output = tokio::time::timeout(SOON, run.wait_with_output()).await;
    let output = output.unwrap().unwrap();
    assert!(output.status.success(), "{output:?}");
    assert_eq!(output.stdout, b"one\ntwo\nthree\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_whose_caller_is_killed_does_not_succeed_with_half_its_input() {
    let cluster = cluster(3).await;
    let client = cluster.client().unwrap();
    // A master that only passes the call on must tell of the break, too.
    let leader = client.leader().await.unwrap();
    let follower = &cluster.master(leader % 3 + 1).unwrap().address;
    let line = format!("BERTH_ADDR={follower} exec berth run tee read");
    let mut run = shell(&cluster, &line);
    let mut input = run.stdin.take().unwrap();
    input.write_all(b"half\n").await.unwrap();
    has_read(&cluster, "half\n").await;
    let job = cluster.tasks()[0].job;
    run.kill().await.unwrap();
    client
        .wait_state(job, JobState::Failed, SOON)
        .await
        .unwrap();
    let logs = cluster.berth(&["logs", &job.to_string()]).await.unwrap();
    let said = logs.out + &logs.err;
    assert!(said.contains("cut off after 5 bytes"), "{said}");
}

mod smoke {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn input_of_every_kind_arrives_whole() {
        let cluster = cluster(1).await;
        // Bytes of all values, and many times what may be on its way.
        let large = "seq 1500000 | gzip -1 > large; cat large large large";
        let slowly = "berth run sh -c 'sleep 1; cat > copy'";
        let large = format!("{large} | tee all | {slowly} && cmp all copy && echo same");
        let rows = [
            ("echo hello | berth run cat", "hello\n"),
            (
                "printf 'no newline' | berth run cat /dev/stdin",
                "no newline",
            ),
            ("berth run wc -c <<< four", "5\n"),
            (": | berth run wc -c", "0\n"),
            (": > empty; berth run wc -c < empty", "0\n"),
            ("berth run wc -c <&-", "0\n"),
            ("berth run wc -c 0> written", "0\n"),
            ("berth run cmp - /proc/version < /proc/version", ""),
            ("berth run sh -c 'head -c 9 | wc -c' < /dev/zero", "9\n"),
            ("yes | berth run head -1", "y\n"),
            ("yes | berth run sh -c 'sleep 1; echo unread'", "unread\n"),
            (
                "yes | berth run sh -c 'exec <&-; sleep 4; echo closed'",
                "closed\n",
            ),
            // The others read an end at once, and outlast rank 0.
            (
                "yes | berth run -n 4 sh -c 'head -1; sleep $((RANK * 2))'",
                "0: y\n",
            ),
            (
                "seq 3 > list; while read n; do berth run echo $n; done < list",
                "1\n2\n3\n",
            ),
            (&large, "same\n"),
        ];
        let started = rows.map(|(line, expected)| (shell(&cluster, line), line, expected));
        for (child, line, expected) in started {
            assert_eq!(output(child, line).await, expected, "{line}");
        }
    }
}
