//! The timeline of GPU allocations, and queue wait statistics. Finished jobs are fetched only once.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use berth_client::Client;
use berth_proto::v1::{Holding, ListHoldingsRequest};
use serde_json::{Value, json};

use super::reply::{RequestParams, UiError};
use super::{UiServer, tiles};

const HOUR_MS: u64 = 3_600_000;
const MAX_HOURS: u64 = 31 * 24;
const MAX_CACHED_ATTEMPTS: usize = 500_000;
const MAX_TIMELINE_BARS: usize = 20_000;
const NODES_PER_PAGE: usize = 32;
const MIN_CACHE_TTL: Duration = Duration::from_secs(2);
/// The cache's lifetime as a multiple of the last refresh's duration.
const CACHE_TTL_FACTOR: u32 = 50;

#[derive(Default)]
pub(super) struct AllocationHistory {
    attempts: BTreeMap<(u64, u32), Holding>,
    /// The cache holds the jobs that ended after this time (ms), up to this count of finished jobs.
    coverage: Option<(u64, u64)>,
    expires: Option<Instant>,
    /// Whether attempts were dropped because the cache was full.
    is_truncated: bool,
}

impl AllocationHistory {
    async fn refresh(&mut self, client: &Client, from_ms: u64, now_ms: u64) -> Result<(), UiError> {
        let coverage = self.coverage.filter(|(since_ms, _)| *since_ms <= from_ms);
        if coverage.is_some() && self.expires > Some(Instant::now()) {
            return Ok(());
        }
        let (from_ms, after_finished) = coverage.unwrap_or((from_ms, 0));
        let mut request = ListHoldingsRequest {
            from_ms,
            after_finished,
            page_token: None,
        };
        let start = Instant::now();
        let mut finished = None;
        let mut fetched = Vec::new();
        while fetched.len() < MAX_CACHED_ATTEMPTS {
            let page = client.gpu_allocations(request).await?;
            finished.get_or_insert(page.finished);
            fetched.extend(page.attempts);
            request.page_token = page.next_page_token;
            if request.page_token.is_none() {
                break;
            }
        }
        let oldest_ms = now_ms.saturating_sub(MAX_HOURS * HOUR_MS);
        self.attempts.retain(|_, attempt| {
            attempt
                .ended_ms
                .is_some_and(|ended_ms| ended_ms >= oldest_ms)
        });
        self.attempts.extend(
            fetched
                .into_iter()
                .map(|attempt| ((attempt.job, attempt.epoch), attempt)),
        );
        self.is_truncated |= self.attempts.len() >= MAX_CACHED_ATTEMPTS;
        while self.attempts.len() > MAX_CACHED_ATTEMPTS {
            self.attempts.pop_first();
        }
        self.coverage = finished.map(|finished| (from_ms, finished));
        let ttl = coverage.map_or(Duration::ZERO, |_| start.elapsed() * CACHE_TTL_FACTOR);
        self.expires = Some(Instant::now() + ttl.max(MIN_CACHE_TTL));
        Ok(())
    }
}

/// Returns the median and longest wait by queue and user, for jobs that first started at or after `from_ms`.
fn wait_stats(attempts: &[&Holding], from_ms: u64) -> Value {
    let mut waits = BTreeMap::<(&str, &str), Vec<u64>>::new();
    for attempt in attempts
        .iter()
        .filter(|attempt| attempt.started_ms >= from_ms)
    {
        if let Some((name, waited_ms)) = attempt.name.as_ref().zip(attempt.waited_ms) {
            waits
                .entry((&name.queue, &name.user))
                .or_default()
                .push(waited_ms);
        }
    }
    let row = |((queue, user), mut waits_ms): (_, Vec<u64>)| {
        waits_ms.sort_unstable();
        let [median, longest] =
            [waits_ms.len() / 2, waits_ms.len() - 1].map(|index| waits_ms[index] as f64 / 1e3);
        json!({ "queue": queue, "user": user, "jobs": waits_ms.len(), "median_seconds": median, "longest_seconds": longest })
    };
    waits
        .into_iter()
        .map(|(key, waits_ms): ((&str, &str), _)| row((key, waits_ms)))
        .collect()
}

pub(super) async fn handle(server: &UiServer, params: &RequestParams) -> Result<Value, UiError> {
    let hours = params.number("hours")?.unwrap_or(24);
    let first = params.number("first")?.unwrap_or(0);
    let tiles = tiles::current(server).await?;
    let nodes = tiles.nodes.values().map(|(_, node)| node);
    let nodes = nodes.filter(|node| {
        node.name.contains(params.text("node").unwrap_or_default()) && !node.gpus.is_empty()
    });
    let mut nodes = Vec::from_iter(nodes.map(|node| (node.name.clone(), node.id, node.gpus.len())));
    let now_ms = tiles.last.time_ms;
    drop(tiles);
    nodes.sort_by(|a, b| (a.0.len(), &a.0).cmp(&(b.0.len(), &b.0)));
    let count = nodes.len();
    let nodes: Vec<_> = nodes.into_iter().skip(first).take(NODES_PER_PAGE).collect();
    let from_ms = now_ms.saturating_sub(MAX_HOURS.min(hours) * HOUR_MS);
    let mut history = server.history.lock().await;
    history.refresh(&server.client, from_ms, now_ms).await?;
    let matches = |key: &str, actual: &str| params.text(key).is_none_or(|filter| filter == actual);
    let attempts: Vec<_> = history
        .attempts
        .values()
        .filter(|attempt| {
            let is_selected = attempt
                .name
                .iter()
                .all(|name| matches("user", &name.user) && matches("queue", &name.queue));
            is_selected && attempt.ended_ms.is_none_or(|ended_ms| ended_ms >= from_ms)
        })
        .collect();
    let rows: BTreeMap<_, _> = nodes
        .iter()
        .enumerate()
        .map(|(row, node)| (node.1, row))
        .collect();
    let mut bars: Vec<_> = attempts
        .iter()
        .filter_map(|attempt| {
            let gpus = attempt.nodes.iter().zip(&attempt.gpus);
            let gpus: Vec<_> = gpus
                .filter_map(|(node, gpu)| Some((*rows.get(node)?, *gpu)))
                .collect();
            (!gpus.is_empty()).then_some((attempt, gpus))
        })
        .collect();
    // If there are too many bars, drop the shortest: they are narrower than a pixel.
    bars.sort_by_key(|(attempt, _)| {
        std::cmp::Reverse(
            attempt
                .ended_ms
                .unwrap_or(now_ms)
                .saturating_sub(attempt.started_ms),
        )
    });
    let is_truncated = history.is_truncated || bars.len() > MAX_TIMELINE_BARS;
    let bars = bars.iter().take(MAX_TIMELINE_BARS).map(|(attempt, gpus)| {
        let name = attempt.name.clone().unwrap_or_default();
        json!([
            attempt.job,
            name.name,
            name.user,
            attempt.started_ms,
            attempt.ended_ms,
            gpus
        ])
    });
    Ok(json!({
        "from_ms": from_ms,
        "to_ms": now_ms,
        "count": count,
        "nodes": Vec::from_iter(nodes.iter().map(|(name, _, gpus)| (name, gpus))),
        "bars": Vec::from_iter(bars),
        "cut": is_truncated,
        "waits": wait_stats(&attempts, from_ms),
    }))
}
