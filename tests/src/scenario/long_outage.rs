//! The `outage` scenario with more faults and five minutes without masters.

use std::time::Duration;

pub(super) use super::outage::cluster_options;
use super::{ScenarioOptions, ScenarioResult, outage};
use crate::cluster::TestCluster;

const FAULTS: u32 = 20;
const OUTAGE_TIME: Duration = Duration::from_secs(300);

pub(super) async fn run(cluster: &mut TestCluster, _: &ScenarioOptions) -> ScenarioResult {
    outage::run_with(cluster, FAULTS, OUTAGE_TIME).await
}
