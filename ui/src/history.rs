//! Who held which GPU, and who waited for how long. Finished jobs are fetched once.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use berth_client::Client;
use berth_proto::v1::{Holding, ListHoldingsRequest};
use serde_json::{Value, json};

use super::reply::{Asked, Refusal};
use super::{Page, tiles};

const HOUR_MS: u64 = 3_600_000;
const MOST_HOURS: u64 = 31 * 24;
/// Attempts that are kept, and bars in an answer.
const MOST: (usize, usize) = (500_000, 20_000);
/// Nodes in an answer.
const NODES: usize = 32;
/// The list is good for so long, and for so many times what it took to bring it up to date.
const GOOD_FOR: (Duration, u32) = (Duration::from_secs(2), 50);

#[derive(Default)]
pub(super) struct History {
    attempts: BTreeMap<(u64, u32), Holding>,
    /// It has the jobs that ended from then on, up to this count of finished ones.
    has: Option<(u64, u64)>,
    good_until: Option<Instant>,
    /// There were more than it keeps.
    is_cut: bool,
}

impl History {
    async fn refresh(&mut self, client: &Client, from_ms: u64, now_ms: u64) -> Result<(), Refusal> {
        let has = self.has.filter(|(since_ms, _)| *since_ms <= from_ms);
        if has.is_some() && self.good_until > Some(Instant::now()) {
            return Ok(());
        }
        let (from_ms, after_finished) = has.unwrap_or((from_ms, 0));
        let mut request = ListHoldingsRequest {
            from_ms,
            after_finished,
            page_token: None,
        };
        let (began, mut finished, mut new) = (Instant::now(), None, Vec::new());
        while new.len() < MOST.0 {
            let page = client.holdings(request).await?;
            finished.get_or_insert(page.finished);
            new.extend(page.attempts);
            request.page_token = page.next_page_token;
            if request.page_token.is_none() {
                break;
            }
        }
        let oldest_ms = now_ms.saturating_sub(MOST_HOURS * HOUR_MS);
        (self.attempts)
            .retain(|_, held| held.ended_ms.is_some_and(|ended_ms| ended_ms >= oldest_ms));
        (self.attempts).extend(new.into_iter().map(|held| ((held.job, held.epoch), held)));
        self.is_cut |= self.attempts.len() >= MOST.0;
        while self.attempts.len() > MOST.0 {
            self.attempts.pop_first();
        }
        self.has = finished.map(|finished| (from_ms, finished));
        let rest = has.map_or(Duration::ZERO, |_| began.elapsed() * GOOD_FOR.1);
        self.good_until = Some(Instant::now() + rest.max(GOOD_FOR.0));
        Ok(())
    }
}

/// By queue and user, of the jobs that first started in the time.
fn waits(all: &[&Holding], from_ms: u64) -> Value {
    let mut waits = BTreeMap::<(&str, &str), Vec<u64>>::new();
    for held in all.iter().filter(|held| held.started_ms >= from_ms) {
        if let Some((name, waited_ms)) = held.name.as_ref().zip(held.waited_ms) {
            waits
                .entry((&name.queue, &name.user))
                .or_default()
                .push(waited_ms);
        }
    }
    let row = |((queue, user), mut all): (_, Vec<u64>)| {
        all.sort_unstable();
        let [median, longest] = [all.len() / 2, all.len() - 1].map(|at| all[at] as f64 / 1e3);
        json!({ "queue": queue, "user": user, "jobs": all.len(), "median_seconds": median, "longest_seconds": longest })
    };
    waits
        .into_iter()
        .map(|(whose, all): ((&str, &str), _)| row((whose, all)))
        .collect()
}

pub(super) async fn answer(page: &Page, asked: &Asked) -> Result<Value, Refusal> {
    let (hours, first) = (
        asked.number("hours")?.unwrap_or(24),
        asked.number("first")?.unwrap_or(0),
    );
    let tiles = tiles::fresh(page).await?;
    let nodes = tiles.nodes.values().map(|(_, node)| node);
    let nodes = nodes.filter(|node| {
        node.name.contains(asked.text("node").unwrap_or_default()) && !node.gpus.is_empty()
    });
    let mut nodes = Vec::from_iter(nodes.map(|node| (node.name.clone(), node.id, node.gpus.len())));
    let now_ms = tiles.last.time_ms;
    drop(tiles);
    nodes.sort_by(|one, other| (one.0.len(), &one.0).cmp(&(other.0.len(), &other.0)));
    let (count, nodes) = (
        nodes.len(),
        Vec::from_iter(nodes.into_iter().skip(first).take(NODES)),
    );
    let from_ms = now_ms.saturating_sub(MOST_HOURS.min(hours) * HOUR_MS);
    let mut history = page.history.lock().await;
    history.refresh(&page.client, from_ms, now_ms).await?;
    let is = |key: &str, own: &str| asked.text(key).is_none_or(|wanted| wanted == own);
    let all = Vec::from_iter(history.attempts.values().filter(|held| {
        let is_meant =
            (held.name.iter()).all(|name| is("user", &name.user) && is("queue", &name.queue));
        is_meant && held.ended_ms.is_none_or(|ended_ms| ended_ms >= from_ms)
    }));
    let rows = BTreeMap::from_iter(nodes.iter().enumerate().map(|(row, node)| (node.1, row)));
    let mut bars = Vec::from_iter(all.iter().filter_map(|held| {
        let gpus = held.nodes.iter().zip(&held.gpus);
        let gpus = Vec::from_iter(gpus.filter_map(|(node, gpu)| Some((*rows.get(node)?, *gpu))));
        (!gpus.is_empty()).then_some((held, gpus))
    }));
    // The shortest are left out: they are less than a dot.
    bars.sort_by_key(|(held, _)| {
        std::cmp::Reverse(
            held.ended_ms
                .unwrap_or(now_ms)
                .saturating_sub(held.started_ms),
        )
    });
    let is_cut = history.is_cut || bars.len() > MOST.1;
    let bars = bars.iter().take(MOST.1).map(|(held, gpus)| {
        let name = held.name.clone().unwrap_or_default();
        json!([
            held.job,
            name.name,
            name.user,
            held.started_ms,
            held.ended_ms,
            gpus
        ])
    });
    Ok(json!({
        "from_ms": from_ms,
        "to_ms": now_ms,
        "count": count,
        "nodes": Vec::from_iter(nodes.iter().map(|(name, _, gpus)| (name, gpus))),
        "bars": Vec::from_iter(bars),
        "cut": is_cut,
        "waits": waits(&all, from_ms),
    }))
}
