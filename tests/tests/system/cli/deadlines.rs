//! `spot` and `deadline` reach the masters from every front end, and survive retries and reruns.

use berth_tests::TestCluster;
use serde_json::Value;

use crate::bucket::assert_fails;
use crate::harness::{run_as, run_json, small_cluster};

const KEYS: &str = "command = 'true'\ntime_limit = '1h'\n";

async fn shell(cluster: &TestCluster, script: &str) -> String {
    run_as(cluster, "ada", script).await.ok().unwrap()
}

async fn spec_of(cluster: &TestCluster, job: &str) -> Value {
    run_json(cluster, &["job", job]).await["spec"].take()
}

#[tokio::test]
async fn every_front_end_sets_spot_and_deadline() {
    let cluster = small_cluster().await;
    let script = "#!/bin/sh\n#BERTH spot = true\n#BERTH deadline = '2200-01-01 00:00'\ntrue\n";
    let python = "import berth, datetime as d
when = d.datetime(2200, 1, 1, tzinfo=d.timezone.utc)
berth.Client().submit(dict(command='true', spot=True, deadline=when, time_limit=d.timedelta(hours=1)))";
    for (name, text) in [("job.toml", KEYS), ("job.sh", script), ("job.py", python)] {
        std::fs::write(cluster.dir().join(name), text).unwrap();
    }
    let package = concat!(env!("CARGO_MANIFEST_DIR"), "/../sdk/python");
    let commands = format!(
        "set -e
        berth submit job.toml --spot --deadline '2200-01-01 00:00'
        berth run --spot --deadline '2200-01-01 00:00' --time 1h -- true
        berth slurm install bin
        bin/sbatch --time 60 job.sh
        PYTHONPATH={package:?} python3 -B job.py"
    );
    shell(&cluster, &commands).await;
    for job in ["1", "2", "3", "4"] {
        let spec = spec_of(&cluster, job).await;
        assert_eq!(spec["spot"], true, "{job}");
        assert_eq!(spec["deadline_at"], "2200-01-01T00:00:00.000Z", "{job}");
        assert_eq!(spec["time_limit_seconds"], 3600.0, "{job}");
    }
    assert!(shell(&cluster, "berth job 1").await.contains("2200-01-01"));
    for command in ["bin/sbatch job.sh", "berth run --deadline 2h -- true"] {
        assert_fails(
            &run_as(&cluster, "ada", command).await,
            "needs a time limit",
        );
    }
}

#[tokio::test]
async fn retry_with_a_relative_deadline_creates_no_second_job() {
    let cluster = small_cluster().await;
    for text in [KEYS.to_owned(), format!("[jobs.a]\n{KEYS}[jobs.b]\n{KEYS}")] {
        std::fs::write(cluster.dir().join("job.toml"), text).unwrap();
        let key = uuid::Uuid::now_v7();
        let submit = format!("berth submit job.toml --deadline 36h --parsable --key {key}");
        let first = shell(&cluster, &submit).await;
        assert_eq!(shell(&cluster, &submit).await, first);
    }
}

#[tokio::test]
async fn requeue_renews_only_a_deadline_that_has_passed() {
    let cluster = small_cluster().await;
    let commands = "set -e
        ! berth run --deadline 36h --time 1h -- false
        ! berth run --deadline 1s --time 1h -- sh -c 'sleep 2; false'
        berth requeue 1
        berth requeue 2";
    shell(&cluster, commands).await;
    let mut deadlines = Vec::new();
    for job in ["1", "2", "3", "4"] {
        let spec = spec_of(&cluster, job).await;
        deadlines.push(spec["deadline_at"].as_str().unwrap().to_owned());
    }
    assert_eq!(deadlines[2], deadlines[0]);
    assert!(deadlines[3] > deadlines[1], "{deadlines:?}");
}

#[tokio::test]
async fn srun_and_salloc_allow_spot_on_request() {
    let cluster = small_cluster().await;
    let commands = "set -e
        berth slurm install bin
        bin/srun --spot true
        bin/salloc --spot true
        bin/srun true";
    shell(&cluster, commands).await;
    for (job, spot) in [("1", true), ("2", true), ("3", false)] {
        assert_eq!(spec_of(&cluster, job).await["spot"], spot, "{job}");
    }
}
