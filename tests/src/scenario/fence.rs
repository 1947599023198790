//! The `fence` lost-node rule: a partitioned node kills its task when its lease expires, and only then does a new
//! attempt start.

use std::path::Path;
use std::time::Instant;

use anyhow::{Context, ensure};
use berth_proto::v1::{JobState, LostNodeRule};

use super::support::{
    cancel_job, ensure_attempt, poll, sole_task, start_endless, wait_idle, wait_node_ready,
};
use super::{HEAL_BOUND, ScenarioMetrics, ScenarioOptions, ScenarioResult, TIMEOUT};
use crate::cluster::{ClusterOptions, TestCluster};
use crate::config::MasterSettings;
use crate::ledger::TaskLedger;
use crate::procfs;
use crate::spec::{self, JobSpecExt};

pub(super) fn cluster_options() -> ClusterOptions {
    ClusterOptions {
        agents: 2,
        proxied: true,
        settings: MasterSettings {
            // The node kills its task after `lease`. The masters wait `fence_margin` longer before they restart it.
            timeouts: vec![("node", "2s"), ("lease", "4s"), ("fence_margin", "2s")],
            ..MasterSettings::default()
        },
        production_timeouts: true,
        ..ClusterOptions::default()
    }
}

/// An endless script that records an `overlap` if the previous attempt is alive at its start, which polling could miss.
fn overlap_script(ledger: &TaskLedger, pid_file: &Path) -> String {
    let file = pid_file.display();
    let overlap = ledger.append_command("overlap");
    let endless = ledger.endless_script();
    format!(
        "[ -s '{file}' ] && read pid < '{file}' && [ -e /proc/$pid/exe ] && {overlap}; echo $$ > '{file}' && {endless}"
    )
}

pub(super) async fn run(cluster: &mut TestCluster, options: &ScenarioOptions) -> ScenarioResult {
    let mut metrics = ScenarioMetrics::default();
    let client = cluster.client()?;
    let heal_deadline = options.deadline(HEAL_BOUND);
    let ledger = TaskLedger::new(cluster.dir(), "ledger");
    let script = overlap_script(&ledger, &cluster.dir().join("task.pid"));
    let (job, old) = start_endless(cluster, &client, &ledger, |_| {
        spec::shell("endless", &script)
            .gpus(1)
            .on_lost_node(LostNodeRule::Fence)
    })
    .await?;
    let name = cluster.agents[old.agent].name.clone();

    cluster.partition_agent(old.agent);
    let cut_at = Instant::now();
    client.wait_state(job, JobState::Fencing, TIMEOUT).await?;
    metrics.record_time("time from the cut until fencing starts", cut_at.elapsed());

    let mut exit_time = None;
    // No poll may find both copies alive, even if the new one is only starting.
    let (copies, _) = poll("a new copy runs", TIMEOUT, async || {
        let copies = cluster.tasks_of(job);
        if exit_time.is_none() && !procfs::is_alive(old.pid) {
            exit_time = Some(cut_at.elapsed());
        }
        // Also stop polling at two copies, so that the check below reports them.
        let has_new_copy = copies.len() > 1 || copies.iter().any(|task| task.epoch == 2);
        ensure!(has_new_copy, "{copies:?}");
        Ok(copies)
    })
    .await?;
    ensure!(copies.len() == 1, "two copies are alive: {copies:?}");
    let exit_time = exit_time.context("the old copy was never seen to end")?;
    metrics.record_time(
        "time from the cut until the lease ends the old copy",
        exit_time,
    );
    metrics.record_time(
        "time from the cut until the new copy runs",
        cut_at.elapsed(),
    );
    poll("the new copy logs its start", TIMEOUT, async || {
        let starts = ledger.entries_for(job, "start");
        ensure!(starts.len() == 2, "{starts:?}");
        Ok(())
    })
    .await?;
    ensure!(
        ledger.entries_for(job, "overlap").is_empty(),
        "the new copy started before the old one was gone"
    );

    cluster.heal();
    wait_node_ready(&client, &name, heal_deadline).await?;
    let (status, _) = client
        .wait_state(job, JobState::Running, heal_deadline)
        .await?;
    ensure_attempt(&status, 2)?;
    let copy = sole_task(cluster, job)?;
    ensure!(
        copy.epoch == 2 && copy.agent != old.agent,
        "the new copy did not survive the heal: {copy:?}"
    );
    cancel_job(cluster, &client, job).await?;
    wait_idle(&client, heal_deadline).await?;
    Ok(metrics)
}
