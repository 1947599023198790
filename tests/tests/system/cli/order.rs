//! Job arrays, dependencies, and steps within an allocation.

use std::os::unix::fs::PermissionsExt;

use berth_proto::v1::JobState;
use berth_tests::binaries::TestBinaries;
use berth_tests::cluster::{ClusterOptions, TestCluster};
use berth_tests::wait;

use super::{TIMEOUT, assert_fails, job_file, run_json, run_ok, small_cluster, submit};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn workflow_exit_code_ignores_skipped_jobs() {
    let cluster = small_cluster().await;
    let text = "command = 'true'\ncpus = 0.1\nrestart.max_restarts = 0\n[jobs.train]\narray = '0-1'\n\
        [jobs.alarm]\nafter = 'train:failed'\n[jobs.page]\nafter = 'alarm'";
    let file = job_file(cluster.dir(), "handled.toml", text);
    let preview = run_json(&cluster, &["submit", &file, "--dry-run"]).await;
    assert_eq!(preview["jobs"][1]["after"][0], "train:failed");
    run_ok(&cluster, &["submit", &file, "--wait"]).await;
    let bad_dir = "jobs.train.work_dir=/no/such/directory";
    let args = ["submit", &file, "--wait", "--set", bad_dir];
    let output = cluster.berth(&args).await.unwrap();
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
    let result = cluster.berth(&["submit", "--logs", &file]).await.unwrap();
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
    let options = ClusterOptions {
        masters: 1,
        agents: 2,
        ..ClusterOptions::default()
    };
    let mut cluster = TestCluster::prepare(options).await.unwrap();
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
        "allocation = true\nworkers = 2\ngpus = 2\ncommand = '{} run echo here'\nrestart.max_restarts = 0\n",
        cluster.binaries().berth.display()
    );
    let file = job_file(cluster.dir(), "allocation.toml", &text);
    for _ in 0..2 {
        let result = cluster.berth(&["submit", "--logs", &file]).await.unwrap();
        assert_eq!(result.stdout, "here\nhere\n", "{result:?}");
    }
}

mod smoke {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn array_elements_can_be_inspected_and_cancelled() {
        let cluster = small_cluster().await;
        let text = "name = \"sweep\"\narray = \"1-6%2\"\ncpus = 0.1\n\
        command = \"echo index $BERTH_ARRAY_INDEX lr $LR; test $BERTH_ARRAY_INDEX != 2; exec sleep 600\"\n";
        let text = text.replace(
            "test $BERTH_ARRAY_INDEX != 2;",
            "test $BERTH_ARRAY_INDEX != 2 || exit 5;",
        ) + "[restart]\nmax_restarts = 0\n";
        let id = submit(&cluster, "sweep.toml", &text).await;
        let element = |index: u32| format!("{id}_{index}");
        wait::until(
            "element 2 has failed, and 3 has its place",
            TIMEOUT,
            async || {
                let job = cluster.berth(&["job", &element(3), "-o", "json"]).await;
                let text = job.map_err(|e| e.to_string())?.stdout;
                text.contains("\"running\"").then_some(()).ok_or(text)
            },
        )
        .await
        .unwrap();
        let jobs = run_ok(&cluster, &["jobs"]).await;
        assert_eq!(jobs.lines().count(), 2, "one line for the array: {jobs}");
        assert_eq!(
            run_json(&cluster, &["job", &element(2)]).await["outcome"]["exit_code"],
            5
        );
        assert_eq!(
            run_ok(&cluster, &["logs", &element(2)]).await,
            "index 2 lr\n"
        );
        run_ok(&cluster, &["limit", &id, "3"]).await;
        run_ok(&cluster, &["cancel", &format!("{id}_[1,3-5]")]).await;
        wait::until("the last one runs", TIMEOUT, async || {
            let job = cluster.berth(&["job", &element(6), "-o", "json"]).await;
            let text = job.map_err(|e| e.to_string())?.stdout;
            text.contains("\"running\"").then_some(()).ok_or(text)
        })
        .await
        .unwrap();
        assert_fails(
            &cluster,
            &["logs", &element(9)],
            3,
            &["has no element 9", "1-6"],
        )
        .await;
        run_ok(&cluster, &["cancel", &id]).await;
        let id = id.parse().unwrap();
        let client = cluster.client().unwrap();
        let (job, _) = client
            .wait(id, "is over", TIMEOUT, |job| job.ended_ms.is_some())
            .await
            .unwrap();
        assert_eq!(
            job.state(),
            JobState::Failed,
            "one element has failed: {}",
            job.reason_text
        );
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
        let report = run_json(&cluster, &["job", "report"]).await["id"].clone();
        let report = report.as_str().unwrap().parse().unwrap();
        client
            .wait_state(report, JobState::Completed, TIMEOUT)
            .await
            .unwrap();
        let report = run_json(&cluster, &["job", "report"]).await;
        assert_eq!(report["state"], "completed", "{report}");
        assert_eq!(run_ok(&cluster, &["logs", "report"]).await, "data\n");
        let explanation = run_ok(&cluster, &["why", "alarm"]).await;
        assert!(
            explanation.contains("depends on its failure"),
            "{explanation}"
        );
        let workflow = run_ok(&cluster, &["workflow", "report"]).await;
        for name in ["prepare", "train", "report", "alarm"] {
            assert!(workflow.contains(name), "{workflow}");
        }
        let alarm = run_json(&cluster, &["job", "alarm"]).await["id"]
            .as_str()
            .unwrap()
            .to_owned();
        run_ok(&cluster, &["release", &alarm]).await;
        client
            .wait_state(alarm.parse().unwrap(), JobState::Completed, TIMEOUT)
            .await
            .unwrap();
    }
}
