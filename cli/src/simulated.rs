//! Nodes, jobs and requests that are made up, for a real master. They take only each other's work, and say what they are.

mod jobs;
mod node;
mod task;

use berth_types::QueueChange;
use std::time::Duration;

use berth_client::address::Address;
use berth_proto::channel::CONNECT_TIMEOUT;
use tokio::task::JoinSet;

use crate::failure::Failure;

/// The users of made-up jobs.
const TEAMS: [&str; 4] = ["vision", "language", "speech", "robotics"];
/// The label of made-up nodes, and the program of made-up jobs.
const MARK: &str = "simulated";
const NODES_PER_CONNECTION: u32 = 100;
const TIMEOUT: Duration = Duration::from_secs(60);

/// From 0 to 1, the same for the same numbers (SplitMix64).
fn chance(of: u64, what: u64) -> f64 {
    let mixed = of
        .wrapping_mul(0x9e37_79b9_7f4a_7c15)
        .wrapping_add(what << 32 | what);
    let mixed = (mixed ^ mixed >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    ((mixed ^ mixed >> 31) >> 11) as f64 / (1u64 << 53) as f64
}

async fn start(address: &Address, nodes: u32, jobs: u32) -> Result<(), Failure> {
    let (client, mut all) = (address.client(TIMEOUT)?, JoinSet::new());
    let every = Duration::from_secs((nodes / 300).clamp(1, 30).into());
    for first in (0..nodes).step_by(NODES_PER_CONNECTION as usize) {
        let channel = client
            .dialler()
            .connect(&address.masters[0], CONNECT_TIMEOUT)
            .await;
        let channel = channel.map_err(|error| Failure::local(error.to_string(), "try again"))?;
        for number in first..nodes.min(first + NODES_PER_CONNECTION) {
            all.spawn(node::run(channel.clone(), node::spec(number, nodes), every));
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    // The first jobs would be refused as too large. One of those that are ready is the real node.
    while client.status().await?.nodes.ready <= nodes - nodes / 10 {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    for (queue, weight) in [("research", 2), ("product", 1)] {
        let change = QueueChange {
            weight: Some(weight),
            ..QueueChange::default()
        };
        client.set_queue(queue, &change).await?;
    }
    jobs::keep_coming(&client, nodes, jobs).await
}

/// Keeps about so many jobs unfinished, until something fails.
pub(crate) async fn run(address: Address, nodes: u32, jobs: u32) -> Failure {
    let ended = start(&address, nodes, jobs).await.err();
    ended.unwrap_or_else(|| Failure::local("the simulated jobs have ended", "start it again"))
}
