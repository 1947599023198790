//! The everyday commands.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_from_submission_to_cancellation() {
    let cluster = small().await;
    let client = cluster.client().unwrap();
    let text = "name = \"talker\"\ncommand = \"echo hello; echo oops >&2; exec sleep 600\"\ngpus = 1\ncpus = 0.1\n";
    let id = submit(&cluster, "talker.toml", text).await;
    runs(&client, &id).await;

    let table = ok(&cluster, &["jobs"]).await;
    let mut lines = table.lines();
    assert!(lines.next().unwrap().contains("JOBID"), "{table}");
    let line = lines.next().unwrap();
    assert!(line.contains("talker") && line.contains(" R "), "{table}");
    let listed = json(&cluster, &["jobs"]).await;
    assert_eq!(listed["jobs"][0]["id"], id.as_str());
    assert_eq!(listed["jobs"][0]["state"], "running");
    assert_eq!(ok(&cluster, &["squeue", "-o", "name"]).await.trim(), id);
    let job = json(&cluster, &["job", &id]).await;
    assert_eq!(job["name"], "talker");
    // A name will do where nothing is changed.
    assert_eq!(json(&cluster, &["job", "talker"]).await["id"], id.as_str());
    let yaml = ok(&cluster, &["job", &id, "-o", "yaml"]).await;
    assert!(yaml.contains("name: talker"), "{yaml}");
    wait::until("both lines are there", SOON, async || {
        let out = cluster
            .berth(&["logs", &id])
            .await
            .map_err(|e| e.to_string())?;
        let both = out.out.contains("hello\n") && (out.out + &out.err).contains("oops\n");
        if both {
            Ok(())
        } else {
            Err("not yet".to_owned())
        }
    })
    .await
    .unwrap();
    assert_eq!(ok(&cluster, &["logs", &id, "--stdout"]).await, "hello\n");

    let placed = ok(&cluster, &["why", &id, "--placed"]).await;
    assert!(placed.contains("n1") || placed.contains("n2"), "{placed}");
    let said = ok(&cluster, &["cancel", &id]).await;
    assert!(said.contains(&id), "{said}");
    client
        .wait_state(id.parse().unwrap(), JobState::Cancelled, SOON)
        .await
        .unwrap();
    assert_eq!(ok(&cluster, &["jobs", "-o", "name"]).await, "");
    let all = ok(&cluster, &["jobs", "--all", "-o", "name"]).await;
    assert_eq!(all.trim(), id);
    // Also after the task has ended, and by its attempt.
    let logs = ok(&cluster, &["logs", &id, "--attempt", "1", "--stdout"]).await;
    assert_eq!(logs, "hello\n");

    // Nothing else held a GPU here.
    let ledger = json(&cluster, &["job", &id, "--ledger"]).await;
    let report = json(&cluster, &["report", "--since", "24h"]).await;
    for told in [&ledger, &report, &report["rows"][0]] {
        let held = told["held_gpu_seconds"].as_f64().unwrap();
        let classes = told["gpu_seconds"].as_object().unwrap().values();
        let sum: f64 = classes.filter_map(Value::as_f64).sum();
        assert!(held > 0.0 && (sum - held).abs() < 1e-6, "{told}");
        assert_eq!(told["held_gpu_seconds"], ledger["held_gpu_seconds"]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_passes_output_and_exit_code_on() {
    let cluster = small().await;
    let text = "name = \"ends\"\ncommand = \"for i in 1 2 3; do echo line $i; sleep 0.2; done; exit 7\"\n\
                [restart]\nmax_restarts = 0\n";
    let file = job_file(cluster.dir(), "ends.toml", text);
    let waited = cluster.berth(&["submit", &file, "--logs"]).await.unwrap();
    assert_eq!(waited.code, Some(7), "{waited:?}");
    assert_eq!(waited.out, "line 1\nline 2\nline 3\n");
    let followed = cluster.berth(&["logs", "ends", "-f"]).await.unwrap();
    assert_eq!(followed.out, "line 1\nline 2\nline 3\n");
    let run = cluster
        .berth(&["run", "sh", "-c", "echo ran; exit 3"])
        .await
        .unwrap();
    assert_eq!(
        (run.code, run.out.as_str()),
        (Some(3), "ran\n"),
        "{}",
        run.err
    );
    let run = cluster
        .berth(&["run", "--", "sh", "-c", "kill -9 $$"])
        .await
        .unwrap();
    assert_eq!(run.code, Some(128 + 9), "{}", run.err);
    let missing = cluster
        .berth(&["run", "no-such-program-here"])
        .await
        .unwrap();
    assert!(
        matches!(missing.code, Some(126 | 127)) && missing.err.contains("no-such-program-here"),
        "{missing:?}"
    );
    let key = berth_tests::client::key();
    let twice = ["submit", &file, "--key", &key, "--parsable"];
    let (one, two) = (ok(&cluster, &twice).await, ok(&cluster, &twice).await);
    assert_eq!(one, two, "the same key makes one job");
    let yaml = job_file(
        cluster.dir(),
        "short.yaml",
        "name: short\ncommand: [\"true\"]\n",
    );
    ok(&cluster, &["submit", &yaml, "--wait"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_are_drained_and_waiting_is_explained() {
    let cluster = small().await;
    let client = cluster.client().unwrap();
    let nodes = json(&cluster, &["nodes"]).await;
    let names: Vec<&str> = nodes["nodes"]
        .as_array()
        .unwrap()
        .iter()
        .map(|node| node["name"].as_str().unwrap())
        .collect();
    assert_eq!(names, ["n1", "n2"]);
    let table = ok(&cluster, &["nodes"]).await;
    assert!(table.contains("2 a100 (simulated)"), "{table}");

    ok(&cluster, &["drain", "n[1-2]", "--reason", "new disks"]).await;
    let node = client.node("n2").await.unwrap();
    assert_eq!(
        (node.state(), node.reason.as_str()),
        (NodeState::Draining, "new disks")
    );
    let id = submit(&cluster, "one.toml", "command = [\"true\"]\ngpus = 1\n").await;
    let why = json(&cluster, &["why", &id]).await;
    let text = why.to_string();
    assert!(!why["reason"].as_str().unwrap().is_empty(), "{why}");
    assert!(
        text.contains("drain"),
        "it does not say that the nodes drain: {why}"
    );
    ok(&cluster, &["undrain", "n1", "n2"]).await;
    let id: u64 = id.parse().unwrap();
    client
        .wait_state(id, JobState::Completed, SOON)
        .await
        .unwrap();

    let wide = "name = \"wide\"\nworkers = 4\ngpus = 1\ncommand = \"exec sleep 600\"\n";
    let wide = submit(&cluster, "wide.toml", wide).await;
    runs(&client, &wide).await;
    let id = submit(&cluster, "blocked.toml", "command = [\"true\"]\ngpus = 1\n").await;
    let why = wait::until("the reason is known", SOON, async || {
        let why = cluster
            .berth(&["why", &id])
            .await
            .map_err(|e| e.to_string())?;
        if why.out.contains("Resources") || why.out.contains("GPU") {
            Ok(why.out)
        } else {
            Err(why.out)
        }
    })
    .await;
    assert!(why.is_ok(), "{why:?}");
    fails(
        &cluster,
        &["node", "fence", "n1"],
        1,
        &["not marked lost", "hint: "],
    )
    .await;
    fails(&cluster, &["drain", "n9"], 3, &["n9"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn errors_say_what_to_do_and_end_with_their_code() {
    let cluster = small().await;
    let dir = cluster.dir();
    let client = cluster.client().unwrap();
    for at in 0..12 {
        client
            .submit(&spec::shell(&format!("job-{at}"), "true"))
            .await
            .unwrap();
    }
    fails(&cluster, &["job", "4711"], 3, &["4711", "hint: "]).await;
    fails(&cluster, &["cancel", "4711"], 3, &["4711"]).await;
    fails(&cluster, &["logs", "4711"], 3, &["4711"]).await;
    fails(&cluster, &["node", "n9"], 3, &["n9"]).await;
    for _ in 0..2 {
        client
            .submit(&spec::shell("twin", "sleep 600"))
            .await
            .unwrap();
    }
    fails(&cluster, &["job", "twin"], 3, &["twin"]).await;
    let unknown = job_file(dir, "unknown.toml", "comand = \"true\"\ngpus = -1\n");
    fails(
        &cluster,
        &["submit", &unknown],
        2,
        &["comand", "`command`", "gpus"],
    )
    .await;
    let large = job_file(dir, "large.toml", "command = \"true\"\ngpus = 3\n");
    fails(
        &cluster,
        &["submit", &large],
        1,
        &["resources.gpus", "no node has more than 2"],
    )
    .await;
    let broken = job_file(dir, "broken.toml", "command = [\n");
    fails(&cluster, &["submit", &broken], 2, &["TOML"]).await;
    fails(&cluster, &["submit", "absent.toml"], 1, &["absent.toml"]).await;
    fails(
        &cluster,
        &["jobs", "--state", "sleeping"],
        2,
        &["sleeping", "hint: "],
    )
    .await;
    let usage = cluster.berth(&["jbos"]).await.unwrap();
    assert_eq!(usage.code, Some(2), "{usage:?}");
    assert!(usage.err.contains("jobs"), "no nearest name: {}", usage.err);
    let nobody = cluster.berth_at("127.0.0.1:9", &["jobs"]).await.unwrap();
    assert_eq!(nobody.code, Some(69), "{nobody:?}");
    assert!(
        nobody.err.contains("127.0.0.1:9") && nobody.err.contains("hint: "),
        "{}",
        nobody.err
    );
    let jobs = client.jobs(true).await.unwrap();
    assert_eq!(jobs.len(), 14, "a refused submission made a job");
}
