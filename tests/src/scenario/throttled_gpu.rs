//! A GPU that throttled under one job must not be given to the next, even after a failover.

use super::{ScenarioMetrics, ScenarioOptions};
use crate::cluster::TestCluster;
use crate::throttling;

pub(super) async fn run(options: &ScenarioOptions) -> anyhow::Result<ScenarioMetrics> {
    let mut cluster = TestCluster::start(throttling::cluster_options(options.dir.clone())).await?;
    let result = throttling::run(&mut cluster, &|_| ()).await;
    cluster
        .keep_on_error(result)
        .map(|()| ScenarioMetrics::default())
}
