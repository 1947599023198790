//! Smoke tests of the everyday commands.

use super::*;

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
    assert_eq!(
        run_json(&cluster, &["job", "talker"]).await["id"],
        id.as_str()
    );
    let yaml = run_ok(&cluster, &["job", &id, "-o", "yaml"]).await;
    assert!(yaml.contains("name: talker"), "{yaml}");
    wait::until("both lines are there", TIMEOUT, async || {
        let logs = cluster
            .berth(&["logs", &id])
            .await
            .map_err(|e| e.to_string())?;
        let has_both =
            logs.stdout.contains("hello\n") && (logs.stdout + &logs.stderr).contains("oops\n");
        if has_both {
            Ok(())
        } else {
            Err("not yet".to_owned())
        }
    })
    .await
    .unwrap();
    assert_eq!(
        run_ok(&cluster, &["logs", &id, "--stdout"]).await,
        "hello\n"
    );

    let placed = run_ok(&cluster, &["why", &id, "--placed"]).await;
    assert!(placed.contains("n1") || placed.contains("n2"), "{placed}");
    let output = run_ok(&cluster, &["cancel", &id]).await;
    assert!(output.contains(&id), "{output}");
    client
        .wait_state(id.parse().unwrap(), JobState::Cancelled, TIMEOUT)
        .await
        .unwrap();
    assert_eq!(run_ok(&cluster, &["jobs", "-o", "name"]).await, "");
    let all = run_ok(&cluster, &["jobs", "--all", "-o", "name"]).await;
    assert_eq!(all.trim(), id);
    // Logs remain available after the task has ended, and by attempt.
    let logs = run_ok(&cluster, &["logs", &id, "--attempt", "1", "--stdout"]).await;
    assert_eq!(logs, "hello\n");

    assert_report_matches_ledger(&cluster, &id).await;
}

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
    let waited = cluster.berth(&["submit", &file, "--logs"]).await.unwrap();
    assert_eq!(waited.code, Some(7), "{waited:?}");
    assert_eq!(waited.stdout, "line 1\nline 2\nline 3\n");
    let followed = cluster.berth(&["logs", "ends", "-f"]).await.unwrap();
    assert_eq!(followed.stdout, "line 1\nline 2\nline 3\n");
    let run = cluster
        .berth(&["run", "sh", "-c", "echo ran; exit 3"])
        .await
        .unwrap();
    assert_eq!(
        (run.code, run.stdout.as_str()),
        (Some(3), "ran\n"),
        "{}",
        run.stderr
    );
    let run = cluster
        .berth(&["run", "--", "sh", "-c", "kill -9 $$"])
        .await
        .unwrap();
    assert_eq!(run.code, Some(128 + 9), "{}", run.stderr);
    let missing = cluster
        .berth(&["run", "no-such-program-here"])
        .await
        .unwrap();
    assert!(
        matches!(missing.code, Some(126 | 127)) && missing.stderr.contains("no-such-program-here"),
        "{missing:?}"
    );
    let key = berth_tests::client::new_key();
    let args = ["submit", &file, "--key", &key, "--parsable"];
    let first = run_ok(&cluster, &args).await;
    let second = run_ok(&cluster, &args).await;
    assert_eq!(first, second, "the same key makes one job");
    let yaml = job_file(
        cluster.dir(),
        "short.yaml",
        "name: short\ncommand: [\"true\"]\n",
    );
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

    run_ok(&cluster, &["drain", "n[1-2]", "--reason", "new disks"]).await;
    let node = client.node("n2").await.unwrap();
    assert_eq!(
        (node.state(), node.reason.as_str()),
        (NodeState::Draining, "new disks")
    );
    let id = submit(&cluster, "one.toml", "command = [\"true\"]\ngpus = 1\n").await;
    let explanation = run_json(&cluster, &["why", &id]).await;
    let text = explanation.to_string();
    assert!(
        !explanation["reason"].as_str().unwrap().is_empty(),
        "{explanation}"
    );
    assert!(
        text.contains("drain"),
        "it does not say that the nodes drain: {explanation}"
    );
    run_ok(&cluster, &["undrain", "n1", "n2"]).await;
    let id: u64 = id.parse().unwrap();
    client
        .wait_state(id, JobState::Completed, TIMEOUT)
        .await
        .unwrap();

    let wide = "name = \"wide\"\nworkers = 4\ngpus = 1\ncommand = \"exec sleep 600\"\n";
    let wide = submit(&cluster, "wide.toml", wide).await;
    wait_running(&client, &wide).await;
    let id = submit(&cluster, "blocked.toml", "command = [\"true\"]\ngpus = 1\n").await;
    let explanation = wait::until("the reason is known", TIMEOUT, async || {
        let explanation = cluster
            .berth(&["why", &id])
            .await
            .map_err(|e| e.to_string())?;
        if explanation.stdout.contains("Resources") || explanation.stdout.contains("GPU") {
            Ok(explanation.stdout)
        } else {
            Err(explanation.stdout)
        }
    })
    .await;
    assert!(explanation.is_ok(), "{explanation:?}");
    assert_fails(
        &cluster,
        &["node", "fence", "n1"],
        1,
        &["not marked lost", "hint: "],
    )
    .await;
    assert_fails(&cluster, &["drain", "n9"], 3, &["n9"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn errors_have_hints_and_exit_codes() {
    let cluster = small_cluster().await;
    let dir = cluster.dir();
    let client = cluster.client().unwrap();
    for index in 0..12 {
        client
            .submit(&spec::shell(&format!("job-{index}"), "true"))
            .await
            .unwrap();
    }
    assert_fails(&cluster, &["job", "4711"], 3, &["4711", "hint: "]).await;
    assert_fails(&cluster, &["cancel", "4711"], 3, &["4711"]).await;
    assert_fails(&cluster, &["logs", "4711"], 3, &["4711"]).await;
    assert_fails(&cluster, &["node", "n9"], 3, &["n9"]).await;
    for _ in 0..2 {
        client
            .submit(&spec::shell("twin", "sleep 600"))
            .await
            .unwrap();
    }
    assert_fails(&cluster, &["job", "twin"], 3, &["twin"]).await;
    let unknown = job_file(dir, "unknown.toml", "comand = \"true\"\ngpus = -1\n");
    assert_fails(
        &cluster,
        &["submit", &unknown],
        2,
        &["comand", "`command`", "gpus"],
    )
    .await;
    let large = job_file(dir, "large.toml", "command = \"true\"\ngpus = 3\n");
    assert_fails(
        &cluster,
        &["submit", &large],
        1,
        &["resources.gpus", "no node has more than 2"],
    )
    .await;
    let broken = job_file(dir, "broken.toml", "command = [\n");
    assert_fails(&cluster, &["submit", &broken], 2, &["TOML"]).await;
    assert_fails(&cluster, &["submit", "absent.toml"], 1, &["absent.toml"]).await;
    assert_fails(
        &cluster,
        &["jobs", "--state", "sleeping"],
        2,
        &["sleeping", "hint: "],
    )
    .await;
    let usage = cluster.berth(&["jbos"]).await.unwrap();
    assert_eq!(usage.code, Some(2), "{usage:?}");
    assert!(
        usage.stderr.contains("jobs"),
        "no nearest name: {}",
        usage.stderr
    );
    let unreachable = cluster.berth_at("127.0.0.1:9", &["jobs"]).await.unwrap();
    assert_eq!(unreachable.code, Some(69), "{unreachable:?}");
    assert!(
        unreachable.stderr.contains("127.0.0.1:9") && unreachable.stderr.contains("hint: "),
        "{}",
        unreachable.stderr
    );
    let jobs = client.jobs(true).await.unwrap();
    assert_eq!(jobs.len(), 14, "a refused submission made a job");
}
