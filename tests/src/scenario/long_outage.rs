//! The scenario `outage` at full length.

use std::time::Duration;

use super::{Ground, Measured, outage};

pub(super) async fn run(ground: &Ground) -> anyhow::Result<Measured> {
    outage::lasting(ground, 20, Duration::from_secs(300)).await
}
