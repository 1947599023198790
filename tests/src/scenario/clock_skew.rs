//! The clocks of masters' machines are set wrong, by an hour and by a day, ahead and behind, and right again.

use std::time::Instant;

use anyhow::{Context, ensure};
use berth_proto::v1::{self, JobState};

use super::{Ground, Measured, SOON, end, endless, only_copy};
use crate::client::Client;
use crate::cluster::{Cluster, LiveTask, Plan};
use crate::ledger::Ledger;
use crate::spec::{self, Shape};
use crate::wait;

const HOUR_MS: i64 = 3_600_000;
const DAY_MS: i64 = 24 * HOUR_MS;
/// The job's time limit. It runs for minutes, so only a wrong clock can reach it.
const LIMIT_MS: u64 = 1_800_000;

pub(super) async fn run(ground: &Ground) -> anyhow::Result<Measured> {
    let plan = Plan {
        agents: 1,
        wrong_clocks: true,
        dir: ground.dir.clone(),
        short_detectors: true,
        ..Plan::default()
    };
    let mut cluster = Cluster::start(plan).await?;
    let outcome = wrong(&mut cluster).await;
    cluster.explain(outcome)
}

async fn wrong(cluster: &mut Cluster) -> anyhow::Result<Measured> {
    let mut measured = Measured::default();
    let client = cluster.client()?;
    upgraded(&client).await?;
    let ledger = Ledger::new(cluster.dir(), "ledger");
    let limited = |job| v1::JobSpec {
        time_limit_ms: LIMIT_MS,
        ..job
    };
    let (job, task) = endless(cluster, &client, &ledger, limited).await?;
    for ahead_ms in [DAY_MS, HOUR_MS, -DAY_MS] {
        let old = client.leader().await?;
        cluster.set_clock(old, ahead_ms)?;
        let moved = another_leads(&client, old).await?;
        measured.say(
            &format!("leads instead of a clock {} min off", ahead_ms / 60_000),
            moved,
        );
        is_shown(cluster, old, ahead_ms).await?;
        // Started with the wrong clock, as after a restart of its machine.
        cluster.kill_master(old);
        cluster.start_master(old)?;
        jobs_go_on(cluster, &client, (job, task)).await?;
        cluster.set_clock(old, 0)?;
        jobs_go_on(cluster, &client, (job, task)).await?;
    }
    // Nobody can tell that all are wrong, and nothing depends on it.
    for ahead_ms in [DAY_MS, -HOUR_MS, 0] {
        for id in cluster.masters.keys() {
            cluster.set_clock(*id, ahead_ms)?;
        }
        let set = Instant::now();
        time_is(&client, ahead_ms).await?;
        measured.time("the cluster's time follows all clocks", set.elapsed());
        jobs_go_on(cluster, &client, (job, task)).await?;
    }
    let view = client.job(job).await?;
    ensure!(view.past.is_empty(), "the job was started again: {view:?}");
    end(cluster, &client, job).await?;
    Ok(measured)
}

/// Every master has told the leader what it can apply.
async fn upgraded(client: &Client) -> anyhow::Result<()> {
    wait::until("the cluster is at its newest version", SOON, async || {
        let status = client.status().await.map_err(|e| format!("{e:#}"))?;
        match status.cluster_version {
            5.. => Ok(()),
            version => Err(format!("it is at {version}")),
        }
    })
    .await?;
    Ok(())
}

async fn another_leads(client: &Client, old: u64) -> anyhow::Result<u64> {
    let what = format!("another master than {old} leads");
    let (leader, _) = wait::until(&what, SOON, async || {
        let leader = client.leader().await.map_err(|e| format!("{e:#}"))?;
        if leader == old {
            return Err("it still leads".to_owned());
        }
        Ok(leader)
    })
    .await?;
    Ok(leader)
}

/// `berth masters` names the clock, and the master's own log says what to do.
async fn is_shown(cluster: &Cluster, id: u64, ahead_ms: i64) -> anyhow::Result<()> {
    let direction = if ahead_ms > 0 { "ahead" } else { "behind" };
    let log = cluster.master(id)?.config.with_file_name("log");
    wait::until("the wrong clock is named", SOON, async || {
        let shown = cluster.berth(&["masters"]).await.and_then(|run| run.ok());
        let shown = shown.map_err(|e| format!("{e:#}"))?;
        let row = shown
            .lines()
            .find(|line| line.trim_start().starts_with(&id.to_string()));
        if !row.is_some_and(|row| row.trim_end().ends_with(direction)) {
            return Err(shown);
        }
        let log = std::fs::read_to_string(&log).map_err(|e| e.to_string())?;
        match log.contains("does not lead") {
            true => Ok(()),
            false => Err("its log says nothing of it".to_owned()),
        }
    })
    .await?;
    Ok(())
}

/// The time that events get is this far from the machine's.
async fn time_is(client: &Client, ahead_ms: i64) -> anyhow::Result<()> {
    wait::until(
        "the cluster's time is that of all clocks",
        SOON,
        async || {
            let status = client.status().await.map_err(|e| format!("{e:#}"))?;
            let right = std::time::SystemTime::UNIX_EPOCH.elapsed();
            let right = right.map_err(|e| e.to_string())?.as_millis();
            let right = i64::try_from(right).map_err(|e| e.to_string())?;
            let off_ms = status.time_ms.cast_signed() - right - ahead_ms;
            match off_ms.abs() < 60_000 {
                true => Ok(()),
                false => Err(format!("it is {off_ms} ms away")),
            }
        },
    )
    .await?;
    Ok(())
}

/// A submission is taken, a failure is waited out and no longer than that, and the job with a limit does not notice.
async fn jobs_go_on(
    cluster: &Cluster,
    client: &Client,
    (job, task): (u64, LiveTask),
) -> anyhow::Result<()> {
    let fails_twice = "test \"$BERTH_ATTEMPT\" -gt 2";
    let spec = spec::shell("fails-twice", fails_twice).max_restarts(3);
    let short = client
        .submit(&spec)
        .await
        .context("a submission is taken")?;
    client.wait_state(short, JobState::Completed, SOON).await?;
    ensure!(
        only_copy(cluster, job)? == task,
        "the job with a limit noticed"
    );
    Ok(())
}
