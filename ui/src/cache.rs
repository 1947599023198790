//! Answers that are kept for a moment, for each person apart. What costs the leader more is asked less often.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use serde_json::Value;

use super::auth::lock;
use super::reply::{Packed, Refusal};

/// An answer is good for at least so long, and so long while the cluster has no event.
const GOOD_FOR: (Duration, Duration) = (Duration::from_millis(250), Duration::from_millis(900));
/// So much of a call's time is the way there and back.
const FREE: Duration = Duration::from_millis(5);
/// Beyond that, all calls together take one part in so many of the time.
const PARTS: u32 = 50;
const OLDEST: Duration = Duration::from_secs(30);

struct Kept {
    at: Instant,
    events: u64,
    /// The shorter of the last two calls, and the last.
    took: (Duration, Duration),
    answer: Packed,
}

type Slot = Arc<tokio::sync::Mutex<Option<Kept>>>;

/// Person and address.
type Key = (String, String);

/// When each was last asked for, whether it is slow, and the answer.
#[derive(Default)]
pub(super) struct Cache(Mutex<BTreeMap<Key, (Instant, bool, Slot)>>);

impl Cache {
    /// `events` is the number of the cluster's next event.
    pub(super) async fn get(
        &self,
        key: Key,
        events: u64,
        read: impl Future<Output = Result<Value, Refusal>>,
    ) -> Result<Packed, Refusal> {
        let (slot, slow) = {
            let (mut all, now) = (lock(&self.0), Instant::now());
            all.retain(|_, (asked, ..)| now - *asked < OLDEST);
            let slow = all
                .values()
                .filter(|(asked, is_slow, _)| *is_slow && now - *asked < OLDEST / 6)
                .count();
            let own = all
                .entry(key.clone())
                .or_insert((now, false, Slot::default()));
            own.0 = now;
            (Arc::clone(&own.2), u32::try_from(slow).unwrap_or(u32::MAX))
        };
        let mut slot = slot.lock().await;
        if let Some(kept) = &*slot {
            let least = if kept.events == events {
                GOOD_FOR.1
            } else {
                GOOD_FOR.0
            };
            let rest = kept
                .took
                .0
                .saturating_sub(FREE)
                .saturating_mul(PARTS.saturating_mul(slow));
            if kept.at.elapsed() < rest.clamp(least, OLDEST) {
                return Ok(kept.answer.clone());
            }
        }
        let at = Instant::now();
        let value = read.await?;
        let last = at.elapsed();
        let took = (
            slot.as_ref()
                .map_or(Duration::ZERO, |kept| kept.took.1)
                .min(last),
            last,
        );
        lock(&self.0)
            .entry(key)
            .and_modify(|own| own.1 = took.0 > FREE);
        let answer = Packed::json(value.to_string());
        Ok(slot
            .insert(Kept {
                at,
                events,
                took,
                answer,
            })
            .answer
            .clone())
    }

    /// Who has changed something sees that at once.
    pub(super) fn forget(&self, person: &str) {
        lock(&self.0).retain(|(name, _), _| name != person);
    }
}
