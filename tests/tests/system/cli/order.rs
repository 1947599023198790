//! Arrays, jobs that come after others, and programs within a job.

use std::os::unix::fs::PermissionsExt;

use berth_proto::v1::JobState;
use berth_tests::binaries::Programs;
use berth_tests::cluster::{Cluster, Plan};
use berth_tests::wait;

use super::{SOON, fails, job_file, json, ok, small, submit};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_code_of_a_file_is_that_of_the_jobs_that_were_needed() {
    let cluster = small().await;
    let text = "command = 'true'\ncpus = 0.1\nrestart.max_restarts = 0\n[jobs.train]\narray = '0-1'\n\
        [jobs.alarm]\nafter = 'train:failed'\n[jobs.page]\nafter = 'alarm'";
    let file = job_file(cluster.dir(), "handled.toml", text);
    let shown = json(&cluster, &["submit", &file, "--dry-run"]).await;
    assert_eq!(shown["jobs"][1]["after"][0], "train:failed");
    ok(&cluster, &["submit", &file, "--wait"]).await;
    let nowhere = "jobs.train.work_dir=/no/such/directory";
    let args = ["submit", &file, "--wait", "--set", nowhere];
    let output = cluster.berth(&args).await.unwrap();
    assert_eq!(output.code, Some(126), "{}", output.err);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_script_starts_programs_on_the_workers_of_its_job() {
    let cluster = small().await;
    let berth = Programs::find().unwrap().berth;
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
    let ran = cluster.berth(&["submit", "--logs", &file]).await.unwrap();
    assert_eq!(ran.code, Some(0), "{ran:?}");
    let mut lines: Vec<&str> = ran.out.lines().collect();
    lines.sort_unstable();
    assert_eq!(
        lines,
        ["0: hello 0/2 0", "1: hello 1/2 1", "code 4"],
        "{ran:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_script_waits_for_a_worker_whose_node_is_late() {
    let plan = Plan {
        masters: 1,
        agents: 2,
        ..Plan::default()
    };
    let mut cluster = Cluster::lay_out(plan).await.unwrap();
    // Job 1 finds n1 late and job 2 n2: in one of them it is not the script's own node.
    let late = "#!/bin/sh\n[ \"n$BERTH_JOB_ID\" != \"$BERTH_NODE_NAME\" ] || sleep 1\n";
    let prolog = job_file(cluster.dir(), "prolog", late);
    std::fs::set_permissions(&prolog, PermissionsExt::from_mode(0o755)).unwrap();
    for agent in &cluster.agents {
        berth_tests::configure(&agent.config, &format!("hooks.prolog = {prolog:?}")).unwrap();
    }
    cluster.start_all().await.unwrap();
    let text = format!(
        "allocation = true\nworkers = 2\ngpus = 2\ncommand = '{} run echo here'\nrestart.max_restarts = 0\n",
        cluster.programs().berth.display()
    );
    let file = job_file(cluster.dir(), "allocation.toml", &text);
    for _ in 0..2 {
        let ran = cluster.berth(&["submit", "--logs", &file]).await.unwrap();
        assert_eq!(ran.out, "here\nhere\n", "{ran:?}");
    }
}

mod smoke {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn arrays_are_looked_at_and_changed_by_their_elements() {
        let cluster = small().await;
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
            SOON,
            async || {
                let job = cluster.berth(&["job", &element(3), "-o", "json"]).await;
                let text = job.map_err(|e| e.to_string())?.out;
                text.contains("\"running\"").then_some(()).ok_or(text)
            },
        )
        .await
        .unwrap();
        let jobs = ok(&cluster, &["jobs"]).await;
        assert_eq!(jobs.lines().count(), 2, "one line for the array: {jobs}");
        assert_eq!(
            json(&cluster, &["job", &element(2)]).await["outcome"]["exit_code"],
            5
        );
        assert_eq!(ok(&cluster, &["logs", &element(2)]).await, "index 2 lr\n");
        ok(&cluster, &["limit", &id, "3"]).await;
        ok(&cluster, &["cancel", &format!("{id}_[1,3-5]")]).await;
        wait::until("the last one runs", SOON, async || {
            let why = cluster.berth(&["job", &element(6), "-o", "json"]).await;
            let text = why.map_err(|e| e.to_string())?.out;
            text.contains("\"running\"").then_some(()).ok_or(text)
        })
        .await
        .unwrap();
        fails(
            &cluster,
            &["logs", &element(9)],
            3,
            &["has no element 9", "1-6"],
        )
        .await;
        ok(&cluster, &["cancel", &id]).await;
        let id = id.parse().unwrap();
        let client = cluster.client().unwrap();
        let (job, _) = client
            .wait(id, "is over", SOON, |job| job.ended_ms.is_some())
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
    async fn jobs_of_one_file_come_one_after_the_other() {
        let cluster = small().await;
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
        // Where it is submitted is where its jobs work.
        let ids = ok(&cluster, &["submit", &file, "--parsable"]).await;
        assert_eq!(ids.lines().count(), 4, "{ids}");
        let client = cluster.client().unwrap();
        let report = json(&cluster, &["job", "report"]).await["id"].clone();
        let report = report.as_str().unwrap().parse().unwrap();
        client
            .wait_state(report, JobState::Completed, SOON)
            .await
            .unwrap();
        let report = json(&cluster, &["job", "report"]).await;
        assert_eq!(report["state"], "completed", "{report}");
        assert_eq!(ok(&cluster, &["logs", "report"]).await, "data\n");
        let why = ok(&cluster, &["why", "alarm"]).await;
        assert!(why.contains("depends on its failure"), "{why}");
        let workflow = ok(&cluster, &["workflow", "report"]).await;
        for name in ["prepare", "train", "report", "alarm"] {
            assert!(workflow.contains(name), "{workflow}");
        }
        let alarm = json(&cluster, &["job", "alarm"]).await["id"]
            .as_str()
            .unwrap()
            .to_owned();
        ok(&cluster, &["release", &alarm]).await;
        client
            .wait_state(alarm.parse().unwrap(), JobState::Completed, SOON)
            .await
            .unwrap();
    }
}
