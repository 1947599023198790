//! A GPU that throttled under one job must not be given to the next, even after a failover.

use super::{ScenarioMetrics, ScenarioOptions, ScenarioResult};
use crate::cluster::{ClusterOptions, TestCluster};
use crate::throttling;

pub(super) fn cluster_options() -> ClusterOptions {
    throttling::cluster_options(None)
}

pub(super) async fn run(cluster: &mut TestCluster, _: &ScenarioOptions) -> ScenarioResult {
    throttling::run(cluster, &|_| ()).await?;
    Ok(ScenarioMetrics::default())
}
