//! Ranks of a gang are slowed down one at a time, each in a different way. Within a few steps, the right rank must be
//! reported with the right cause. The simulator covers behaviour across many gangs.

use anyhow::ensure;

use super::support::{cancel_job, wait_idle};
use super::{ScenarioMetrics, ScenarioOptions, ScenarioResult, TIMEOUT};
use crate::cluster::{ClusterOptions, TestCluster};
use crate::stragglers::{self, SlowdownKind, TrainingGang};

/// A straggler must be reported within this many steps.
const DETECTION_STEPS: u64 = 10;
const WARM_UP_STEPS: u64 = 15;

pub(super) fn cluster_options() -> ClusterOptions {
    TrainingGang::cluster_options()
}

pub(super) async fn run(cluster: &mut TestCluster, options: &ScenarioOptions) -> ScenarioResult {
    ensure!(
        SlowdownKind::ALL
            .into_iter()
            .all(SlowdownKind::is_supported),
        "no CPU quota can be set. hint: run this as root, on a host whose control groups have the controller `cpu`"
    );
    let mut metrics = ScenarioMetrics::default();
    let client = cluster.client()?;
    let gang = TrainingGang::start(&client, u64::MAX, |job| {
        // Turn mitigation off, so that each slowdown lasts until the test ends it.
        job.labels.insert("berth.cure-slow".into(), "0".into());
    })
    .await?;
    gang.wait_for_step(&client, WARM_UP_STEPS).await?;

    for (index, slowdown) in SlowdownKind::ALL.into_iter().enumerate() {
        // Skip rank 0, which has no link to throttle.
        let rank = 1 + index % (stragglers::RANKS - 1);
        let since = stragglers::next_event_seq(&client).await?;
        let first_step = gang.current_step(&client).await?;
        let guard = gang.slow_down(cluster, rank, slowdown)?;
        let event = gang
            .wait_for_event(&client, "job.slow", since, TIMEOUT)
            .await?;
        let steps = gang.current_step(&client).await? - first_step;

        let has_rank = event.contains(&format!("rank {rank} on node"));
        ensure!(has_rank, "expected rank {rank}: {event}");
        let cause = format!("cause {}:", slowdown.expected_cause());
        ensure!(event.contains(&cause), "expected `{cause}` in: {event}");
        let max_steps = DETECTION_STEPS * u64::from(options.tolerance());
        ensure!(steps <= max_steps, "{steps} steps until {event}");
        metrics.record(
            &format!("{}: delay until the rank is named", slowdown.name()),
            format!("{steps} steps"),
        );

        drop(guard);
        gang.wait_for_event(&client, "job.recovered", since, TIMEOUT)
            .await?;
    }
    cancel_job(cluster, &client, gang.job).await?;
    wait_idle(&client, TIMEOUT).await?;
    Ok(metrics)
}
