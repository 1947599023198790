//! Rolls the learned policy out on a live cluster (off, shadow, canary, live) and back.

use std::time::Duration;

use berth_proto::v1::JobState;
use berth_tests::{ClusterOptions, TestClient, TestCluster, wait};
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(60);

/// A cluster of one node with two GPUs, under `fifo`.
struct PolicyFixture {
    cluster: TestCluster,
    client: TestClient,
}

impl PolicyFixture {
    async fn start() -> Self {
        let options = ClusterOptions {
            masters: 1,
            agents: 1,
            ..ClusterOptions::default()
        };
        let cluster = TestCluster::start(options).await.unwrap();
        let client = cluster.client().unwrap();
        Self { cluster, client }
    }

    async fn run_ok(&self, args: &[&str]) -> String {
        self.cluster.berth(args).await.unwrap().ok().unwrap()
    }

    async fn run_json(&self, args: &[&str]) -> Value {
        let args: Vec<&str> = args.iter().copied().chain(["-o", "json"]).collect();
        serde_json::from_str(&self.run_ok(&args).await).unwrap()
    }

    async fn assert_fails(&self, args: &[&str], code: i32, expected: &str) {
        let output = self.cluster.berth(args).await.unwrap();
        assert_eq!(output.code, Some(code), "{args:?}: {output:?}");
        assert!(
            output.stderr.contains(expected),
            "{args:?}: {}",
            output.stderr
        );
    }

    /// Runs an elastic job of one or two workers in `queue`, cancels it, and returns how many it got.
    async fn granted_workers(&self, queue: &str) -> usize {
        let text = format!(
            "name = \"elastic\"\nqueue = \"{queue}\"\ncommand = \"exec sleep 600\"\nmin_workers = 1\nmax_workers = 2\nborrow = true\ngpus = 1\ncpus = 0.1\n"
        );
        let file = self.cluster.dir().join("elastic.toml");
        std::fs::write(&file, text).unwrap();
        let file = file.display().to_string();
        let submitted = self.run_ok(&["submit", &file, "--parsable"]).await;
        let id = submitted.trim().to_owned();
        let job_id = id.parse().unwrap();
        let running = self.client.wait_state(job_id, JobState::Running, TIMEOUT);
        running.await.unwrap();
        let job = self.run_json(&["job", &id]).await;
        let workers = job["current_attempt"]["tasks"]
            .as_array()
            .map_or(0, Vec::len);
        // In canary mode, the policy cannot explain jobs outside the canary.
        let mode = self.run_json(&["policy"]).await["mode"].clone();
        if mode == "shadow" || mode == "live" {
            let explanation = self.run_json(&["policy", "explain", &id]).await;
            assert_eq!(explanation["job"], id.as_str());
        }
        self.run_ok(&["cancel", &id]).await;
        let cancelled = self.client.wait_state(job_id, JobState::Cancelled, TIMEOUT);
        cancelled.await.unwrap();
        workers
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn learned_policy_rolls_out_in_stages_and_rolls_back() {
    let fixture = PolicyFixture::start().await;
    // `fifo` gives an elastic job all workers that fit. The learned policy starts an unknown job with one.
    assert_eq!(fixture.run_json(&["policy"]).await["mode"], "off");
    assert_eq!(fixture.granted_workers("default").await, 2);

    fixture
        .run_ok(&["policy", "shadow", "--reason", "a first look"])
        .await;
    assert_eq!(fixture.granted_workers("default").await, 2);
    let status = fixture.run_json(&["policy"]).await;
    assert_eq!(
        (&status["mode"], &status["reason"]),
        (&"shadow".into(), &"a first look".into())
    );
    assert!(status["decisions"].as_u64() > Some(0), "{status}");

    fixture
        .run_ok(&["policy", "canary", "--queue", "trial"])
        .await;
    assert_eq!(fixture.granted_workers("trial").await, 1);
    assert_eq!(fixture.granted_workers("default").await, 2);

    fixture.run_ok(&["policy", "live"]).await;
    assert_eq!(fixture.granted_workers("default").await, 1);

    for mode in ["canary", "shadow", "off"] {
        let response = fixture.run_json(&["policy", "rollback"]).await;
        assert_eq!(response["mode"], mode);
    }
    assert_eq!(fixture.granted_workers("default").await, 2);
    let events = fixture.run_ok(&["events"]).await;
    assert_eq!(events.matches("policy.changed").count(), 6, "{events}");

    fixture
        .assert_fails(&["policy", "rollback"], 1, "nothing to roll back to")
        .await;
    fixture
        .assert_fails(&["policy", "canary"], 2, "--percent")
        .await;
    fixture
        .assert_fails(&["policy", "promote", "sia-9"], 3, "berth policy load")
        .await;
    let file = fixture
        .cluster
        .dir()
        .join("elastic.toml")
        .display()
        .to_string();
    fixture
        .assert_fails(&["policy", "load", &file], 1, "berth-train writes them")
        .await;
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
        let run_ok = async |cluster: &TestCluster, args: &[&str]| {
            cluster.berth(args).await.unwrap().ok().unwrap()
        };
        run_ok(&cluster, &["policy", "load", shipped]).await;
        run_ok(&cluster, &["policy", "promote"]).await;
        run_ok(&cluster, &["policy", "live"]).await;
        let before = run_ok(&cluster, &["policy", "list"]).await;
        let leader = cluster.client().unwrap().leader().await.unwrap();
        cluster.kill_master(leader);
        wait::until("another master leads", TIMEOUT, async || {
            let after = cluster.berth(&["policy", "list"]).await;
            match after.map(|output| output.stdout == before) {
                Ok(true) => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })
        .await
        .unwrap();
    }
}
