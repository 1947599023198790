//! The last task of a sweep gets nowhere on its node: a second copy elsewhere has its result, and the original is stopped.

use anyhow::ensure;
use berth_proto::v1;
use v1::JobState;

use super::{Ground, Measured, SOON, nothing_held, wait_for};
use crate::client::summary;
use crate::cluster::{Cluster, Plan};
use crate::spec::{self, Shape};

const TASKS: u32 = 4;

pub(super) async fn run(ground: &Ground) -> anyhow::Result<Measured> {
    let plan = Plan {
        masters: 1,
        agents: 2,
        gpus: 2,
        dir: ground.dir.clone(),
        ..Plan::default()
    };
    let mut cluster = Cluster::start(plan).await?;
    let result = play(&cluster).await;
    cluster.explain(result)
}

async fn play(cluster: &Cluster) -> anyhow::Result<Measured> {
    let mut measured = Measured::default();
    let client = cluster.client()?;
    // What holds the original up is not there for the copy, as if it were the node.
    let script = "[ \"$RANK\" = 3 ] && [ -z \"$BERTH_COPY\" ] && exec sleep 86400; sleep 0.2";
    let mut sweep = spec::shell("sweep", script).workers(TASKS).gpus(1);
    sweep.groups[0].gang = Some(false);
    let speculation = "berth.speculation".to_owned();
    sweep.labels.insert(speculation, "1".to_owned());
    let job = client.submit(&sweep.max_restarts(0)).await?;

    let (view, took) = client.wait_state(job, JobState::Completed, SOON).await?;
    measured.time("a sweep with a task that never ends took", took);
    ensure!(
        view.past.len() == 1 && view.restarts == 0,
        "one attempt was expected: {}",
        summary(&view)
    );
    let events = client.events().await?;
    let told = |kind: &str| {
        let of_job = events.iter().filter(|event| event.job == Some(job));
        of_job.filter(|event| event.kind == kind).count()
    };
    ensure!(
        told("job.copied") == 1 && told("job.copy_won") == 1,
        "one copy that wins was expected: {events:?}"
    );
    let gone = || cluster.tasks_of(job).is_empty();
    wait_for("the original is gone", SOON, gone).await?;
    nothing_held(&client, SOON).await?;
    Ok(measured)
}
