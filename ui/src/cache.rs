//! A short-lived, per-user response cache. The more a query costs the leader, the longer its response is kept.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use serde_json::Value;

use super::auth::lock;
use super::reply::{CacheableBody, UiError};

/// The minimum lifetime of a response if the cluster has had an event since.
const MIN_TTL_CHANGED: Duration = Duration::from_millis(250);
const MIN_TTL_UNCHANGED: Duration = Duration::from_millis(900);
/// The part of a call's latency that is attributed to the network rather than the leader.
const ROUND_TRIP_ALLOWANCE: Duration = Duration::from_millis(5);
/// Lifetimes are scaled so that, beyond the round-trip allowance, all calls together take `1 / TTL_FACTOR` of the time.
const TTL_FACTOR: u32 = 50;
const MAX_TTL: Duration = Duration::from_secs(30);

struct CachedResponse {
    fetched_at: Instant,
    next_event: u64,
    /// The lower of the last two calls' latencies, and the latest latency.
    latencies: (Duration, Duration),
    body: CacheableBody,
}

type CacheSlot = Arc<tokio::sync::Mutex<Option<CachedResponse>>>;

/// The user's name and the request's URL.
type CacheKey = (String, String);

/// Each entry holds the time of its last use, whether its query is slow, and the response.
#[derive(Default)]
pub(super) struct ResponseCache(Mutex<BTreeMap<CacheKey, (Instant, bool, CacheSlot)>>);

impl ResponseCache {
    /// Returns the cached response, or awaits `fetch`. `next_event` is the sequence number of the cluster's next event.
    pub(super) async fn get_or_fetch(
        &self,
        key: CacheKey,
        next_event: u64,
        fetch: impl Future<Output = Result<Value, UiError>>,
    ) -> Result<CacheableBody, UiError> {
        let (slot, slow_count) = {
            let mut entries = lock(&self.0);
            let now = Instant::now();
            entries.retain(|_, (used_at, ..)| now - *used_at < MAX_TTL);
            let slow_count = entries
                .values()
                .filter(|(used_at, is_slow, _)| *is_slow && now - *used_at < MAX_TTL / 6)
                .count();
            let entry = entries
                .entry(key.clone())
                .or_insert((now, false, CacheSlot::default()));
            entry.0 = now;
            (
                Arc::clone(&entry.2),
                u32::try_from(slow_count).unwrap_or(u32::MAX),
            )
        };
        let mut slot = slot.lock().await;
        if let Some(cached) = &*slot {
            let min_ttl = if cached.next_event == next_event {
                MIN_TTL_UNCHANGED
            } else {
                MIN_TTL_CHANGED
            };
            let ttl = cached
                .latencies
                .0
                .saturating_sub(ROUND_TRIP_ALLOWANCE)
                .saturating_mul(TTL_FACTOR.saturating_mul(slow_count));
            if cached.fetched_at.elapsed() < ttl.clamp(min_ttl, MAX_TTL) {
                return Ok(cached.body.clone());
            }
        }
        let fetched_at = Instant::now();
        let value = fetch.await?;
        let latency = fetched_at.elapsed();
        let latencies = (
            slot.as_ref()
                .map_or(Duration::ZERO, |cached| cached.latencies.1)
                .min(latency),
            latency,
        );
        lock(&self.0)
            .entry(key)
            .and_modify(|entry| entry.1 = latencies.0 > ROUND_TRIP_ALLOWANCE);
        let body = CacheableBody::json(value.to_string());
        Ok(slot
            .insert(CachedResponse {
                fetched_at,
                next_event,
                latencies,
                body,
            })
            .body
            .clone())
    }

    /// Drops a user's responses, so that they see their own changes at once.
    pub(super) fn invalidate(&self, user: &str) {
        lock(&self.0).retain(|(name, _), _| name != user);
    }
}
