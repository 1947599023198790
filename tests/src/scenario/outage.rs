//! Running work survives a control-plane outage: the steps of a batch script and of an allocation, and a service.

use std::time::Duration;

use anyhow::ensure;
use serde_json::json;
use tokio::time::sleep;

use super::support::{master_pid, run_berth, wait_completed, wait_for, wait_idle};
use super::{
    ScenarioMetrics, ScenarioOptions, ScenarioResult, TIMEOUT, restored_elsewhere, service,
};
use crate::TestClient;
use crate::cluster::{ClusterOptions, TestCluster};
use crate::process;
use crate::rng::SeededRng;
use crate::streams::{self, StreamingLoad, is_complete};

/// Prints numbered lines until the file `$2` exists, then more output than flow control can buffer. Copies the output
/// to `$1.RANK`, and exits with 7 once all ranks have printed theirs.
const TASK_SCRIPT: &str = r#"
{ n=0; until [ -e $2 ]; do echo $((n += 1)); sleep 0.2; done; seq -f %0100g 9000; } | tee -a $1.$SLURM_PROCID
touch $1.$SLURM_PROCID.done
until [ $(ls $1.*.done | wc -l) = $SLURM_NTASKS ]; do sleep 0.2; done
exit 7
"#;
/// Runs three steps: one spans the outage, one ends during it, and one starts during it. `$1` is the prefix of their
/// files, and the other arguments form the command that starts a step.
///
/// The test creates the file `away` when the masters are down, and `back` when they have been restored.
const STEPS_SCRIPT: &str = r#"
name=$1; shift; start="$* --overlap --label"
step() { $start -n $1 sh task $name-$2 $3 > $name-$2.out; echo $? >> $name-$2.code; }
step 2 spans back &
step 1 ends away &
until [ -e away ]; do sleep 0.2; done
step 1 begins away
wait
"#;
const JOB_NAMES: [&str; 2] = ["script", "allocation"];
const FAULT_TIME: Duration = Duration::from_millis(800);
const FAULTS: u32 = 4;
const OUTAGE_TIME: Duration = Duration::from_secs(10);
const STREAMING_CLIENTS: u32 = 2;

pub(super) async fn run(cluster: &mut TestCluster, _: &ScenarioOptions) -> ScenarioResult {
    run_with(cluster, FAULTS, OUTAGE_TIME).await
}

pub(super) fn cluster_options() -> ClusterOptions {
    ClusterOptions {
        agents: 2,
        production_timeouts: true,
        ..ClusterOptions::default()
    }
}

/// Injects `faults` brief faults, stops all masters for `outage`, and finally restores them from a backup.
pub(super) async fn run_with(
    cluster: &mut TestCluster,
    faults: u32,
    outage: Duration,
) -> ScenarioResult {
    let dir = cluster.dir().to_owned();
    let (_gateway, address) = streams::start_gateway(cluster).await?;
    submit_service(cluster).await?;
    let jobs = submit_jobs(cluster).await?;
    let all_have = |file: &str| {
        JOB_NAMES
            .iter()
            .all(|name| dir.join(format!("{name}-{file}")).exists())
    };
    wait_for("the steps run", TIMEOUT, || {
        ["spans.0", "spans.1", "ends.0"].into_iter().all(all_have)
    })
    .await?;
    let load = StreamingLoad::start(&address, service::SERVICE, STREAMING_CLIENTS);
    inject_faults(cluster, faults).await?;

    for id in 1..=3 {
        cluster.kill_master(id);
    }
    std::fs::write(dir.join("away"), "")?;
    let have_ended = || all_have("ends.0.done");
    wait_for("tasks print and end without masters", TIMEOUT, have_ended).await?;
    cluster.kill_agent(0);
    sleep(outage).await;
    cluster.start_agent(0)?;
    for id in 1..=3 {
        cluster.start_master(id)?;
    }
    let have_codes = || all_have("ends.code") && all_have("begins.code");
    wait_for("the callers get their exit codes", TIMEOUT, have_codes).await?;

    run_berth(cluster, &["backup", "backup"]).await?;
    restored_elsewhere::restore_masters(cluster, "backup").await?;
    for agent in 0..2 {
        cluster.update_agent_masters(agent)?;
    }
    std::fs::write(dir.join("back"), "")?;
    let client = cluster.client()?;
    for (name, id) in JOB_NAMES.into_iter().zip(jobs) {
        check_records(&client, name, id).await?;
        check_output(cluster, name)?;
    }

    let responses = load.stop().await;
    let truncated = responses.iter().find(|response| !is_complete(response));
    ensure!(
        truncated.is_none() && !responses.is_empty(),
        "one of {} streams was cut: {truncated:?}",
        responses.len()
    );
    // Each start adds an empty line, which is one byte.
    let starts = std::fs::read(dir.join("replicas"))?.len();
    ensure!(starts == 2, "2 replicas started {starts} times");
    run_berth(cluster, &["cancel", "--yes", service::SERVICE]).await?;
    wait_idle(&client, TIMEOUT).await?;
    let mut metrics = ScenarioMetrics::default();
    metrics.record_time("without masters", outage);
    metrics.record("streams, none of them cut", responses.len());
    Ok(metrics)
}

/// Submits a service whose replicas each add a line to the file `replicas` when they start.
async fn submit_service(cluster: &TestCluster) -> anyhow::Result<()> {
    std::fs::write(cluster.dir().join("tokens.py"), streams::SERVER_SCRIPT)?;
    let command = "echo >> replicas; exec python3 tokens.py $BERTH_PORT first";
    service::submit(cluster, command).await?.ok()?;
    Ok(())
}

/// Submits the jobs of [`JOB_NAMES`], in that order.
async fn submit_jobs(cluster: &TestCluster) -> anyhow::Result<Vec<u64>> {
    let script = "#!/bin/sh\n#SBATCH -N2 --mem=200M\nsh steps script srun\n";
    let command = "sh steps allocation berth run";
    let allocation =
        json!({ "allocation": true, "workers": 2, "gpus": 1, "command": command }).to_string();
    let files = [
        ("job.sh", script),
        ("job.json", &allocation),
        ("steps", STEPS_SCRIPT),
        ("task", TASK_SCRIPT),
    ];
    for (name, text) in files {
        std::fs::write(cluster.dir().join(name), text)?;
    }
    let mut jobs = Vec::new();
    for file in ["job.sh", "job.json"] {
        let id = run_berth(cluster, &["submit", "--parsable", file]).await?;
        jobs.push(id.trim().parse()?);
    }
    Ok(jobs)
}

/// Cycles through faults that lose no node: a frozen leader, and a killed agent, leader and follower.
async fn inject_faults(cluster: &mut TestCluster, faults: u32) -> anyhow::Result<()> {
    let mut rng = SeededRng::new(46);
    for fault in 0..faults {
        let leader = cluster.client()?.leader().await?;
        match fault % 4 {
            0 => {
                let pid = master_pid(cluster, leader)?;
                process::freeze(pid);
                sleep(2 * FAULT_TIME).await;
                process::thaw(pid);
            }
            1 => {
                let agent = usize::try_from(rng.below(2))?;
                cluster.kill_agent(agent);
                sleep(FAULT_TIME).await;
                cluster.start_agent(agent)?;
            }
            2 => restart_master(cluster, leader).await?,
            _ => {
                // One of the two masters that come after the leader in the cycle 1, 2, 3.
                let follower = (leader + rng.below(2)) % 3 + 1;
                restart_master(cluster, follower).await?;
            }
        }
        sleep(FAULT_TIME).await;
    }
    Ok(())
}

async fn restart_master(cluster: &mut TestCluster, id: u64) -> anyhow::Result<()> {
    cluster.kill_master(id);
    sleep(FAULT_TIME).await;
    cluster.start_master(id)
}

/// Checks that the job completes in its first attempt, and that its three steps have the exit code of `TASK_SCRIPT`.
async fn check_records(client: &TestClient, name: &str, id: u64) -> anyhow::Result<()> {
    wait_completed(client, id).await?;
    let job = client.job(id).await?;
    let codes: Vec<_> = job
        .steps
        .iter()
        .filter(|step| step.name == "sh")
        .map(|step| step.exit.map(|exit| exit.code))
        .collect();
    ensure!(
        job.restarts == 0 && codes == [Some(7); 3],
        "{name}: {} restarts, and steps with {codes:?}",
        job.restarts
    );
    Ok(())
}

/// Checks that each task ran once, and that its caller received exactly its output and exit code.
fn check_output(cluster: &TestCluster, name: &str) -> anyhow::Result<()> {
    for (step, rank) in [("spans", 0), ("spans", 1), ("ends", 0), ("begins", 0)] {
        let read = |kind: &str| {
            std::fs::read_to_string(cluster.dir().join(format!("{name}-{step}.{kind}")))
        };
        let out = read("out")?;
        let printed = read(&rank.to_string())?;
        let code = read("code")?;
        let label = format!("{rank}: ");
        let received = out.lines().filter_map(|line| line.strip_prefix(&label));
        // Each run of `TASK_SCRIPT` ends with 9,000 lines of 100 digits, and exits with 7.
        let ran_once = printed.lines().filter(|line| line.len() == 100).count() == 9_000;
        ensure!(
            ran_once && received.eq(printed.lines()) && code == "7\n",
            "rank {rank} of {name}-{step} has the wrong output or exit code: {code}"
        );
    }
    Ok(())
}
