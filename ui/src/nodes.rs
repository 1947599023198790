//! Node details, as in `berth nodes -o json`. The list is fetched once for all viewers, who each get the nodes on their screen.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use berth_types::NodeView;
use serde_json::Value;

use super::Page;
use super::queries::JSON;
use super::reply::{Asked, Refusal};
use crate::show::node;

const MAX_NODES_PER_ANSWER: usize = 100;
/// The list is reused for this multiple of the time that fetching it took, within `MIN_AGE` and `MAX_AGE`.
const AGE_FACTOR: u32 = 50;
const MIN_AGE: Duration = Duration::from_secs(1);
const MAX_AGE: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(super) struct NodeList {
    nodes: Vec<NodeView>,
    expires: Option<Instant>,
}

/// The nodes whose ids the query lists in `ids`. Unknown ids are skipped, because a node can be removed at any time.
pub(super) async fn answer(page: &Page, asked: &Asked) -> Result<Value, Refusal> {
    let ids = asked.text("ids").unwrap_or_default().split(',');
    let ids: BTreeSet<u32> = ids
        .filter_map(|id| id.parse().ok())
        .take(MAX_NODES_PER_ANSWER)
        .collect();
    let mut list = page.nodes.lock().await;
    let began = Instant::now();
    if list.expires.is_none_or(|expires| expires <= began) {
        list.nodes = page.client.nodes().await?;
        let age = (began.elapsed() * AGE_FACTOR).clamp(MIN_AGE, MAX_AGE);
        list.expires = Some(Instant::now() + age);
    }
    let wanted = list.nodes.iter().filter(|node| ids.contains(&node.id.0));
    Ok(node::list(JSON, &Vec::from_iter(wanted.cloned())).value)
}
