//! The learned policy on a live cluster: off, shadow, canary, live, and back.

use std::time::Duration;

use berth_proto::v1::JobState;
use berth_tests::{Client, Cluster, Plan, wait};
use serde_json::Value;

const SOON: Duration = Duration::from_secs(60);

/// A cluster of one node with two GPUs, under `fifo`.
struct Bench {
    cluster: Cluster,
    client: Client,
}

impl Bench {
    async fn start() -> Self {
        let plan = Plan {
            masters: 1,
            agents: 1,
            ..Plan::default()
        };
        let cluster = Cluster::start(plan).await.unwrap();
        let client = cluster.client().unwrap();
        Self { cluster, client }
    }

    async fn ok(&self, args: &[&str]) -> String {
        self.cluster.berth(args).await.unwrap().ok().unwrap()
    }

    async fn json(&self, args: &[&str]) -> Value {
        let args: Vec<&str> = args.iter().copied().chain(["-o", "json"]).collect();
        serde_json::from_str(&self.ok(&args).await).unwrap()
    }

    async fn fails(&self, args: &[&str], code: i32, says: &str) {
        let output = self.cluster.berth(args).await.unwrap();
        assert_eq!(output.code, Some(code), "{args:?}: {output:?}");
        assert!(output.err.contains(says), "{args:?}: {}", output.err);
    }

    /// Runs a job that takes one or two workers, and tells how many it got. It is cancelled then.
    async fn workers_in(&self, queue: &str) -> usize {
        let text = format!(
            "name = \"elastic\"\nqueue = \"{queue}\"\ncommand = \"exec sleep 600\"\nmin_workers = 1\nmax_workers = 2\nborrow = true\ngpus = 1\ncpus = 0.1\n"
        );
        let file = self.cluster.dir().join("elastic.toml");
        std::fs::write(&file, text).unwrap();
        let file = file.display().to_string();
        let submitted = self.ok(&["submit", &file, "--parsable"]).await;
        let id = submitted.trim().to_owned();
        let number = id.parse().unwrap();
        let running = self.client.wait_state(number, JobState::Running, SOON);
        running.await.unwrap();
        let job = self.json(&["job", &id]).await;
        let workers = job["current_attempt"]["tasks"]
            .as_array()
            .map_or(0, Vec::len);
        // A canary has nothing to say about other jobs.
        let mode = self.json(&["policy"]).await["mode"].clone();
        if mode == "shadow" || mode == "live" {
            let why = self.json(&["policy", "explain", &id]).await;
            assert_eq!(why["job"], id.as_str());
        }
        self.ok(&["cancel", &id]).await;
        let gone = self.client.wait_state(number, JobState::Cancelled, SOON);
        gone.await.unwrap();
        workers
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_learned_policy_gets_its_say_step_by_step_and_loses_it_again() {
    let bench = Bench::start().await;
    // `fifo` gives an elastic job all that fits; the learned policy one worker until it knows it.
    assert_eq!(bench.json(&["policy"]).await["mode"], "off");
    assert_eq!(bench.workers_in("default").await, 2);

    bench
        .ok(&["policy", "shadow", "--reason", "a first look"])
        .await;
    assert_eq!(bench.workers_in("default").await, 2);
    let shown = bench.json(&["policy"]).await;
    assert_eq!(
        (&shown["mode"], &shown["reason"]),
        (&"shadow".into(), &"a first look".into())
    );
    assert!(shown["decisions"].as_u64() > Some(0), "{shown}");

    bench.ok(&["policy", "canary", "--queue", "trial"]).await;
    assert_eq!(bench.workers_in("trial").await, 1);
    assert_eq!(bench.workers_in("default").await, 2);

    bench.ok(&["policy", "live"]).await;
    assert_eq!(bench.workers_in("default").await, 1);

    for mode in ["canary", "shadow", "off"] {
        let answer = bench.json(&["policy", "rollback"]).await;
        assert_eq!(answer["mode"], mode);
    }
    assert_eq!(bench.workers_in("default").await, 2);
    let events = bench.ok(&["events"]).await;
    assert_eq!(events.matches("policy.changed").count(), 6, "{events}");

    bench
        .fails(&["policy", "rollback"], 1, "nothing to roll back to")
        .await;
    bench.fails(&["policy", "canary"], 2, "--percent").await;
    bench
        .fails(&["policy", "promote", "sia-9"], 3, "berth policy load")
        .await;
    let file = bench
        .cluster
        .dir()
        .join("elastic.toml")
        .display()
        .to_string();
    bench
        .fails(&["policy", "load", &file], 1, "berth-train writes them")
        .await;
}

mod smoke {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_artifact_is_on_every_master_and_outlives_the_leader() {
        let plan = Plan {
            agents: 1,
            ..Plan::default()
        };
        let mut cluster = Cluster::start(plan).await.unwrap();
        let shipped = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../policy/src/learned/shipped.safetensors"
        );
        let ok = async |cluster: &Cluster, args: &[&str]| {
            cluster.berth(args).await.unwrap().ok().unwrap()
        };
        ok(&cluster, &["policy", "load", shipped]).await;
        ok(&cluster, &["policy", "promote"]).await;
        ok(&cluster, &["policy", "live"]).await;
        let before = ok(&cluster, &["policy", "list"]).await;
        let leader = cluster.client().unwrap().leader().await.unwrap();
        cluster.kill_master(leader);
        wait::until("another master leads", SOON, async || {
            let after = cluster.berth(&["policy", "list"]).await;
            match after.map(|output| output.out == before) {
                Ok(true) => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })
        .await
        .unwrap();
    }
}
