//! The `outage` scenario with more faults and five minutes without masters.

use std::time::Duration;

use super::{ScenarioMetrics, ScenarioOptions, outage};

pub(super) async fn run(options: &ScenarioOptions) -> anyhow::Result<ScenarioMetrics> {
    outage::run_with(options, 20, Duration::from_secs(300)).await
}
