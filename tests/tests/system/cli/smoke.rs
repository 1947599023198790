//! Smoke tests of the everyday commands.

use berth_proto::v1::{JobState, NodeState};
use berth_tests::{TestCluster, spec};
use serde_json::Value;

use super::{assert_fails, job_file, submit, wait_running};
use crate::harness::{
    FAILED, NOT_FOUND, UNAVAILABLE, USAGE, run_cli, run_json, run_ok, small_cluster,
    wait_for_output, wait_state,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn job_is_submitted_inspected_and_cancelled() {
    let cluster = small_cluster().await;
    let client = cluster.client().unwrap();
    let text = "name = \"talker\"\ncommand = \"echo hello; echo oops >&2; exec sleep 600\"\ngpus = 1\ncpus = 0.1\n";
    let id = submit(&cluster, "talker.toml", text).await;
    wait_running(&client, &id).await;

    let table = run_ok(&cluster, &["jobs"]).await;
    let mut lines = table.lines();
    assert!(lines.next().unwrap().contains("JOBID"), "{table}");
    let line = lines.next().unwrap();
    assert!(line.contains("talker") && line.contains(" R "), "{table}");
    let listed = run_json(&cluster, &["jobs"]).await;
    assert_eq!(listed["jobs"][0]["id"], id.as_str());
    assert_eq!(listed["jobs"][0]["state"], "running");
    assert_eq!(run_ok(&cluster, &["squeue", "-o", "name"]).await.trim(), id);
    let job = run_json(&cluster, &["job", &id]).await;
    assert_eq!(job["name"], "talker");
    // Read-only commands accept a job name.
    let by_name = run_json(&cluster, &["job", "talker"]).await;
    assert_eq!(by_name["id"], id.as_str());
    let yaml = run_ok(&cluster, &["job", &id, "-o", "yaml"]).await;
    assert!(yaml.contains("name: talker"), "{yaml}");

    wait_for_output(&cluster, &["logs", &id], |logs| {
        let has_error = logs.stdout.contains("oops\n") || logs.stderr.contains("oops\n");
        logs.stdout.contains("hello\n") && has_error
    })
    .await;
    let logs = run_ok(&cluster, &["logs", &id, "--stdout"]).await;
    assert_eq!(logs, "hello\n");

    let placed = run_ok(&cluster, &["why", &id, "--placed"]).await;
    assert!(placed.contains("n1") || placed.contains("n2"), "{placed}");
    let output = run_ok(&cluster, &["cancel", &id]).await;
    assert!(output.contains(&id), "{output}");
    wait_state(&client, id.parse().unwrap(), JobState::Cancelled).await;
    assert_eq!(run_ok(&cluster, &["jobs", "-o", "name"]).await, "");
    let all = run_ok(&cluster, &["jobs", "--all", "-o", "name"]).await;
    assert_eq!(all.trim(), id);
    // Logs remain available after the task has ended, and by attempt.
    let logs = run_ok(&cluster, &["logs", &id, "--attempt", "1", "--stdout"]).await;
    assert_eq!(logs, "hello\n");

    assert_report_matches_ledger(&cluster, &id).await;
}

/// Asserts that the GPU time by class adds up to the total, and that the report agrees with the job's own accounts.
/// Job `id` must be the only one that has used a GPU.
async fn assert_report_matches_ledger(cluster: &TestCluster, id: &str) {
    let ledger = run_json(cluster, &["job", id, "--ledger"]).await;
    let report = run_json(cluster, &["report", "--since", "24h"]).await;
    for usage in [&ledger, &report, &report["rows"][0]] {
        let allocated = usage["held_gpu_seconds"].as_f64().unwrap();
        let classes = usage["gpu_seconds"].as_object().unwrap().values();
        let sum: f64 = classes.filter_map(Value::as_f64).sum();
        assert!(allocated > 0.0 && (sum - allocated).abs() < 1e-6, "{usage}");
        assert_eq!(usage["held_gpu_seconds"], ledger["held_gpu_seconds"]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_forwards_output_and_exit_code() {
    let cluster = small_cluster().await;
    let text = "name = \"ends\"\ncommand = \"for i in 1 2 3; do echo line $i; sleep 0.2; done; exit 7\"\n\
                [restart]\nmax_restarts = 0\n";
    let file = job_file(cluster.dir(), "ends.toml", text);
    let waited = run_cli(&cluster, &["submit", &file, "--logs"]).await;
    assert_eq!(waited.code, Some(7), "{waited:?}");
    assert_eq!(waited.stdout, "line 1\nline 2\nline 3\n");
    let followed = run_cli(&cluster, &["logs", "ends", "-f"]).await;
    assert_eq!(followed.stdout, "line 1\nline 2\nline 3\n");

    // `berth run` exits as a shell would: with the code, 128 plus the signal, or 126 or 127 if it cannot start.
    let run = run_cli(&cluster, &["run", "sh", "-c", "echo ran; exit 3"]).await;
    assert_eq!(run.code, Some(3), "{}", run.stderr);
    assert_eq!(run.stdout, "ran\n");
    let run = run_cli(&cluster, &["run", "--", "sh", "-c", "kill -9 $$"]).await;
    assert_eq!(run.code, Some(128 + 9), "{}", run.stderr);
    let missing = run_cli(&cluster, &["run", "no-such-program-here"]).await;
    assert!(
        matches!(missing.code, Some(126 | 127)) && missing.stderr.contains("no-such-program-here"),
        "{missing:?}"
    );

    let key = berth_tests::client::new_key();
    let args = ["submit", &file, "--key", &key, "--parsable"];
    let first = run_ok(&cluster, &args).await;
    let second = run_ok(&cluster, &args).await;
    assert_eq!(first, second, "the same key must create only one job");
    // Job files may also be YAML.
    let text = "name: short\ncommand: [\"true\"]\n";
    let yaml = job_file(cluster.dir(), "short.yaml", text);
    run_ok(&cluster, &["submit", &yaml, "--wait"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_drain_and_pending_jobs_are_explained() {
    let cluster = small_cluster().await;
    let client = cluster.client().unwrap();
    let nodes = run_json(&cluster, &["nodes"]).await;
    let names: Vec<&str> = nodes["nodes"]
        .as_array()
        .unwrap()
        .iter()
        .map(|node| node["name"].as_str().unwrap())
        .collect();
    assert_eq!(names, ["n1", "n2"]);
    let table = run_ok(&cluster, &["nodes"]).await;
    assert!(table.contains("2 a100 (simulated)"), "{table}");

    // A job waits because all nodes are draining.
    run_ok(&cluster, &["drain", "n[1-2]", "--reason", "new disks"]).await;
    let node = client.node("n2").await.unwrap();
    assert_eq!(node.state(), NodeState::Draining);
    assert_eq!(node.reason, "new disks");
    let id = submit(&cluster, "one.toml", "command = [\"true\"]\ngpus = 1\n").await;
    let explanation = run_json(&cluster, &["why", &id]).await;
    assert_ne!(explanation["reason"].as_str().unwrap(), "", "{explanation}");
    assert!(explanation.to_string().contains("drain"), "{explanation}");
    run_ok(&cluster, &["undrain", "n1", "n2"]).await;
    wait_state(&client, id.parse().unwrap(), JobState::Completed).await;

    // A job waits because all four GPUs are taken.
    let wide = "name = \"wide\"\nworkers = 4\ngpus = 1\ncommand = \"exec sleep 600\"\n";
    let wide = submit(&cluster, "wide.toml", wide).await;
    wait_running(&client, &wide).await;
    let id = submit(&cluster, "blocked.toml", "command = [\"true\"]\ngpus = 1\n").await;
    wait_for_output(&cluster, &["why", &id], |output| {
        output.stdout.contains("Resources") || output.stdout.contains("GPU")
    })
    .await;

    // Only a lost node can be fenced, and only a known one drained.
    let expected = ["not marked lost", "hint: "];
    assert_fails(&cluster, &["node", "fence", "n1"], FAILED, &expected).await;
    assert_fails(&cluster, &["drain", "n9"], NOT_FOUND, &["n9"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn errors_have_hints_and_exit_codes() {
    let cluster = small_cluster().await;
    let dir = cluster.dir();
    let client = cluster.client().unwrap();
    for index in 0..12 {
        let job = spec::shell(&format!("job-{index}"), "true");
        client.submit(&job).await.unwrap();
    }
    // Unknown and ambiguous names.
    assert_fails(&cluster, &["job", "4711"], NOT_FOUND, &["4711", "hint: "]).await;
    assert_fails(&cluster, &["cancel", "4711"], NOT_FOUND, &["4711"]).await;
    assert_fails(&cluster, &["logs", "4711"], NOT_FOUND, &["4711"]).await;
    assert_fails(&cluster, &["node", "n9"], NOT_FOUND, &["n9"]).await;
    for _ in 0..2 {
        let job = spec::shell("twin", "sleep 600");
        client.submit(&job).await.unwrap();
    }
    assert_fails(&cluster, &["job", "twin"], NOT_FOUND, &["twin"]).await;

    // Invalid job files.
    let unknown = job_file(dir, "unknown.toml", "comand = \"true\"\ngpus = -1\n");
    let expected = ["comand", "`command`", "gpus"];
    assert_fails(&cluster, &["submit", &unknown], USAGE, &expected).await;
    let large = job_file(dir, "large.toml", "command = \"true\"\ngpus = 3\n");
    let expected = ["resources.gpus", "no node has more than 2"];
    assert_fails(&cluster, &["submit", &large], FAILED, &expected).await;
    let broken = job_file(dir, "broken.toml", "command = [\n");
    assert_fails(&cluster, &["submit", &broken], USAGE, &["TOML"]).await;
    let absent = "absent.toml";
    assert_fails(&cluster, &["submit", absent], FAILED, &[absent]).await;

    // Invalid command lines, and an address without a master.
    let expected = ["sleeping", "hint: "];
    assert_fails(&cluster, &["jobs", "--state", "sleeping"], USAGE, &expected).await;
    let typo = run_cli(&cluster, &["jbos"]).await;
    assert_eq!(typo.code, Some(USAGE), "{typo:?}");
    assert!(typo.stderr.contains("jobs"), "no suggestion: {typo:?}");
    let unreachable = cluster.berth_at("127.0.0.1:9", &["jobs"]).await.unwrap();
    assert_eq!(unreachable.code, Some(UNAVAILABLE), "{unreachable:?}");
    assert!(
        unreachable.stderr.contains("127.0.0.1:9") && unreachable.stderr.contains("hint: "),
        "{}",
        unreachable.stderr
    );
    let jobs = client.jobs(true).await.unwrap();
    // The 12 numbered jobs and the twins.
    assert_eq!(jobs.len(), 14, "a refused submission created a job");
}
