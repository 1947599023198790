//! Job arrays, dependencies, and steps within an allocation.

use std::os::unix::fs::PermissionsExt;

use berth_proto::v1::JobState;
use berth_tests::binaries::TestBinaries;
use berth_tests::cluster::{CliOutput, TestCluster};

use super::{TIMEOUT, assert_fails, job_file, submit};
use crate::harness::{
    NOT_FOUND, run_cli, run_json, run_ok, single_master, small_cluster, wait_for_output, wait_state,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn workflow_exit_code_ignores_skipped_jobs() {
    let cluster = small_cluster().await;
    let text = r#"
command = "true"
cpus = 0.1
restart.max_restarts = 0
[jobs.train]
array = "0-1"
[jobs.alarm]
after = "train:failed"
[jobs.page]
after = "alarm"
"#;
    let file = job_file(cluster.dir(), "handled.toml", text);
    let preview = run_json(&cluster, &["submit", &file, "--dry-run"]).await;
    assert_eq!(preview["jobs"][1]["after"][0], "train:failed");
    // `train` succeeds, so `alarm` and `page` are skipped.
    run_ok(&cluster, &["submit", &file, "--wait"]).await;
    // If `train` cannot be started, the workflow exits with the code for that, 126.
    let bad_dir = "jobs.train.work_dir=/no/such/directory";
    let args = ["submit", &file, "--wait", "--set", bad_dir];
    let output = run_cli(&cluster, &args).await;
    assert_eq!(output.code, Some(126), "{}", output.stderr);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn script_starts_steps_on_its_workers() {
    let cluster = small_cluster().await;
    let berth = TestBinaries::find().unwrap().berth;
    let text = format!(
        r#"
allocation = true
workers = 2
gpus = 1
cpus = 1
command = """
export GREETING=hello
{0} run -l sh -c 'echo $GREETING $RANK/$WORLD_SIZE $SLURM_PROCID'
{0} run -n 1 -g 1 sh -c 'exit 4'
echo code $?
"""
[restart]
max_restarts = 0
"#,
        berth.display()
    );
    let file = job_file(cluster.dir(), "allocation.toml", &text);
    let result = run_cli(&cluster, &["submit", "--logs", &file]).await;
    assert_eq!(result.code, Some(0), "{result:?}");
    let mut lines: Vec<&str> = result.stdout.lines().collect();
    lines.sort_unstable();
    assert_eq!(
        lines,
        ["0: hello 0/2 0", "1: hello 1/2 1", "code 4"],
        "{result:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn step_waits_for_worker_with_slow_prolog() {
    let mut cluster = TestCluster::prepare(single_master(2)).await.unwrap();
    // The prolog is slow on n1 for job 1 and on n2 for job 2, so one job's slow node is not the one that runs its
    // script.
    let script = "#!/bin/sh\n[ \"n$BERTH_JOB_ID\" != \"$BERTH_NODE_NAME\" ] || sleep 1\n";
    let prolog = job_file(cluster.dir(), "prolog", script);
    std::fs::set_permissions(&prolog, PermissionsExt::from_mode(0o755)).unwrap();
    for agent in &cluster.agents {
        berth_tests::configure(&agent.config, &format!("hooks.prolog = {prolog:?}")).unwrap();
    }
    cluster.start_all().await.unwrap();
    let text = format!(
        r#"
allocation = true
workers = 2
gpus = 2
command = "{} run echo here"
restart.max_restarts = 0
"#,
        cluster.binaries().berth.display()
    );
    let file = job_file(cluster.dir(), "allocation.toml", &text);
    for _ in 0..2 {
        let result = run_cli(&cluster, &["submit", "--logs", &file]).await;
        assert_eq!(result.stdout, "here\nhere\n", "{result:?}");
    }
}

/// The tests that `make test` runs too. `.config/nextest.toml` selects them by this module's name.
mod smoke {
    use super::*;

    async fn job_id(cluster: &TestCluster, name: &str) -> u64 {
        let job = run_json(cluster, &["job", name]).await;
        job["id"].as_str().unwrap().parse().unwrap()
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn array_elements_can_be_inspected_and_cancelled() {
        let cluster = small_cluster().await;
        let text = r#"
name = "sweep"
array = "1-6%2"
cpus = 0.1
command = "echo index $BERTH_ARRAY_INDEX; test $BERTH_ARRAY_INDEX != 2 || exit 5; exec sleep 600"
[restart]
max_restarts = 0
"#;
        let id = submit(&cluster, "sweep.toml", text).await;
        let element = |index: u32| format!("{id}_{index}");
        let is_running = |output: &CliOutput| output.stdout.contains("\"running\"");

        // Element 3 starts once element 2 has failed.
        wait_for_output(&cluster, &["job", &element(3), "-o", "json"], is_running).await;
        let jobs = run_ok(&cluster, &["jobs"]).await;
        assert_eq!(jobs.lines().count(), 2, "one line for the array: {jobs}");
        let failed = run_json(&cluster, &["job", &element(2)]).await;
        assert_eq!(failed["outcome"]["exit_code"], 5);
        let logs = run_ok(&cluster, &["logs", &element(2)]).await;
        assert_eq!(logs, "index 2\n");

        // Cancel running and pending elements together, which leaves only element 6.
        run_ok(&cluster, &["limit", &id, "3"]).await;
        run_ok(&cluster, &["cancel", &format!("{id}_[1,3-5]")]).await;
        wait_for_output(&cluster, &["job", &element(6), "-o", "json"], is_running).await;
        let expected = ["has no element 9", "1-6"];
        assert_fails(&cluster, &["logs", &element(9)], NOT_FOUND, &expected).await;

        run_ok(&cluster, &["cancel", &id]).await;
        let id = id.parse().unwrap();
        let client = cluster.client().unwrap();
        let (job, _) = client
            .wait(id, "is over", TIMEOUT, |job| job.ended_ms.is_some())
            .await
            .unwrap();
        // Element 2 makes the whole array count as failed.
        assert_eq!(job.state(), JobState::Failed, "{}", job.reason_text);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn workflow_jobs_run_in_dependency_order() {
        let cluster = small_cluster().await;
        let text = r#"
cpus = 0.1
[jobs.train]
command = "cat prepared > trained"
after = ["prepare"]
[jobs.prepare]
command = "sleep 0.3; echo data > prepared"
[jobs.report]
command = "cat trained"
after = ["train"]
[jobs.alarm]
command = "true"
after = ["train:failed"]
if_unmet = "hold"
"#;
        let file = job_file(cluster.dir(), "pipeline.toml", text);
        // The jobs run in the directory from which they were submitted.
        let ids = run_ok(&cluster, &["submit", &file, "--parsable"]).await;
        assert_eq!(ids.lines().count(), 4, "{ids}");
        let client = cluster.client().unwrap();
        let report_id = job_id(&cluster, "report").await;
        wait_state(&client, report_id, JobState::Completed).await;
        let report = run_json(&cluster, &["job", "report"]).await;
        assert_eq!(report["state"], "completed", "{report}");
        assert_eq!(run_ok(&cluster, &["logs", "report"]).await, "data\n");

        // `train` did not fail, so `alarm` is held until it is released.
        let explanation = run_ok(&cluster, &["why", "alarm"]).await;
        assert!(
            explanation.contains("depends on its failure"),
            "{explanation}"
        );
        let workflow = run_ok(&cluster, &["workflow", "report"]).await;
        for name in ["prepare", "train", "report", "alarm"] {
            assert!(workflow.contains(name), "{workflow}");
        }
        let alarm_id = job_id(&cluster, "alarm").await;
        run_ok(&cluster, &["release", &alarm_id.to_string()]).await;
        wait_state(&client, alarm_id, JobState::Completed).await;
    }
}
