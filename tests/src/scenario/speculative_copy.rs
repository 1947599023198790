//! The last task of a sweep is stuck. A speculative copy on another node must finish it, and the original must be
//! stopped.

use anyhow::ensure;
use berth_proto::v1::JobState;

use super::support::{wait_for, wait_idle};
use super::{ScenarioMetrics, ScenarioOptions, ScenarioResult, TIMEOUT};
use crate::client::job_summary;
use crate::cluster::{ClusterOptions, TestCluster};
use crate::spec::{self, JobSpecExt};

const TASKS: u32 = 4;

pub(super) fn cluster_options() -> ClusterOptions {
    ClusterOptions {
        masters: 1,
        agents: 2,
        gpus: 2,
        ..ClusterOptions::default()
    }
}

pub(super) async fn run(cluster: &TestCluster, _: &ScenarioOptions) -> ScenarioResult {
    let mut metrics = ScenarioMetrics::default();
    let client = cluster.client()?;
    // Only the original hangs, as if its node were the cause.
    let script = "[ \"$RANK\" = 3 ] && [ -z \"$BERTH_COPY\" ] && exec sleep 86400; sleep 0.2";
    let mut sweep = spec::shell("sweep", script).workers(TASKS).gpus(1);
    sweep.groups[0].gang = Some(false);
    sweep.labels.insert("berth.speculation".into(), "1".into());
    let job = client.submit(&sweep.max_restarts(0)).await?;

    let (status, elapsed) = client.wait_state(job, JobState::Completed, TIMEOUT).await?;
    metrics.record_time("duration of a sweep with a task that never ends", elapsed);
    ensure!(
        status.past.len() == 1 && status.restarts == 0,
        "one attempt was expected: {}",
        job_summary(&status)
    );

    let events = client.events().await?;
    let count_events = |kind: &str| {
        let job_events = events.iter().filter(|event| event.job == Some(job));
        job_events.filter(|event| event.kind == kind).count()
    };
    ensure!(
        count_events("job.copied") == 1 && count_events("job.copy_won") == 1,
        "one copy that wins was expected: {events:?}"
    );
    let has_exited = || cluster.tasks_of(job).is_empty();
    wait_for("the original is gone", TIMEOUT, has_exited).await?;
    wait_idle(&client, TIMEOUT).await?;
    Ok(metrics)
}
