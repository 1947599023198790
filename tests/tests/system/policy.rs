//! Rolls the learned policy out on a live cluster (off, shadow, canary, live) and back.
//!
//! In shadow mode, its decisions are only recorded. As a canary, it decides for a subset of the jobs.

use berth_proto::v1::JobState;
use berth_tests::{ClusterOptions, TestCluster};

use crate::harness::{
    FAILED, NOT_FOUND, USAGE, run_cli, run_json, run_ok, single_master, wait_for_output, wait_state,
};

/// Runs an elastic job of one or two workers in `queue`, cancels it, and returns how many it got.
async fn granted_workers(cluster: &TestCluster, queue: &str) -> usize {
    let text = format!(
        "name = 'elastic'\nqueue = '{queue}'\ncommand = 'exec sleep 600'\n\
         min_workers = 1\nmax_workers = 2\nborrow = true\ngpus = 1\ncpus = 0.1\n"
    );
    let file = cluster.dir().join("elastic.toml");
    std::fs::write(&file, text).unwrap();
    let submitted = run_ok(cluster, &["submit", file.to_str().unwrap(), "--parsable"]).await;
    let id = submitted.trim();
    let client = cluster.client().unwrap();
    wait_state(&client, id.parse().unwrap(), JobState::Running).await;
    let job = run_json(cluster, &["job", id]).await;

    // In canary mode, the policy cannot explain jobs outside the canary.
    let policy = run_json(cluster, &["policy"]).await;
    if policy["mode"] == "shadow" || policy["mode"] == "live" {
        let explanation = run_json(cluster, &["policy", "explain", id]).await;
        assert_eq!(explanation["job"], id);
    }

    run_ok(cluster, &["cancel", id]).await;
    wait_state(&client, id.parse().unwrap(), JobState::Cancelled).await;
    job["current_attempt"]["tasks"].as_array().unwrap().len()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn learned_policy_rolls_out_in_stages_and_rolls_back() {
    // One node with two GPUs, under `fifo`.
    let cluster = TestCluster::start(single_master(1)).await.unwrap();
    // `fifo` gives an elastic job all workers that fit. The learned policy starts an unknown job with one.
    assert_eq!(run_json(&cluster, &["policy"]).await["mode"], "off");
    assert_eq!(granted_workers(&cluster, "default").await, 2);

    run_ok(&cluster, &["policy", "shadow", "--reason", "a first look"]).await;
    assert_eq!(granted_workers(&cluster, "default").await, 2);
    let status = run_json(&cluster, &["policy"]).await;
    assert_eq!(status["mode"], "shadow");
    assert_eq!(status["reason"], "a first look");
    assert!(status["decisions"].as_u64().unwrap() > 0, "{status}");

    run_ok(&cluster, &["policy", "canary", "--queue", "trial"]).await;
    assert_eq!(granted_workers(&cluster, "trial").await, 1);
    assert_eq!(granted_workers(&cluster, "default").await, 2);

    run_ok(&cluster, &["policy", "live"]).await;
    assert_eq!(granted_workers(&cluster, "default").await, 1);

    for mode in ["canary", "shadow", "off"] {
        let response = run_json(&cluster, &["policy", "rollback"]).await;
        assert_eq!(response["mode"], mode);
    }
    assert_eq!(granted_workers(&cluster, "default").await, 2);
    let events = run_ok(&cluster, &["events"]).await;
    // Three stages forward, and three back.
    assert_eq!(events.matches("policy.changed").count(), 6, "{events}");

    // Invalid commands: the arguments, the exit code, and a part of the error.
    let job_file = cluster.dir().join("elastic.toml").display().to_string();
    let failures: [(&[&str], i32, &str); 5] = [
        (&["rollback"], FAILED, "nothing to roll back to"),
        (&["canary"], USAGE, "--percent"),
        (&["train", "--objective", "speed"], USAGE, "slowdown"),
        (&["promote", "sia-9"], NOT_FOUND, "berth policy load"),
        (&["load", &job_file], FAILED, "berth-train writes them"),
    ];
    for (args, code, expected) in failures {
        let output = run_cli(&cluster, &[&["policy"], args].concat()).await;
        assert_eq!(output.code, Some(code), "{args:?}: {output:?}");
        assert!(output.stderr.contains(expected), "{args:?}: {output:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn released_weights_load_with_a_notice_about_retired_networks() {
    let cluster = TestCluster::start(single_master(1)).await.unwrap();
    let released = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../policy/tests/policy/released.safetensors"
    );
    for args in [
        &["policy", "load", released][..],
        &["policy", "list"],
        &["policy", "show", "placement-8b22aa42"],
    ] {
        let output = run_ok(&cluster, args).await;
        assert!(
            output.contains("order and placement networks are no longer used"),
            "{args:?}: {output}"
        );
    }
}

mod smoke {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn artifact_is_replicated_and_survives_failover() {
        let options = ClusterOptions {
            agents: 1,
            ..ClusterOptions::default()
        };
        let mut cluster = TestCluster::start(options).await.unwrap();
        let shipped = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../policy/src/learned/shipped.safetensors"
        );
        run_ok(&cluster, &["policy", "load", shipped]).await;
        run_ok(&cluster, &["policy", "promote"]).await;
        run_ok(&cluster, &["policy", "live"]).await;
        let before = run_ok(&cluster, &["policy", "list"]).await;

        let leader = cluster.client().unwrap().leader().await.unwrap();
        cluster.kill_master(leader);
        wait_for_output(&cluster, &["policy", "list"], |after| {
            after.stdout == before
        })
        .await;
    }
}
