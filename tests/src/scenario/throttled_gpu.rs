//! A GPU that throttled under one job is not given to the next, although the leader has died in between.

use super::{Ground, Measured};
use crate::cluster::Cluster;
use crate::throttling;

pub(super) async fn run(ground: &Ground) -> anyhow::Result<Measured> {
    let mut cluster = Cluster::start(throttling::plan(ground.dir.clone())).await?;
    let result = throttling::play(&mut cluster, &|_| ()).await;
    cluster.explain(result).map(|()| Measured::default())
}
