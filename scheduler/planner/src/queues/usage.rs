//! What each user has had of a queue, for fair share: the GPUs that they hold now, plus those that they have held on average.

use std::borrow::Cow;
use std::collections::BTreeMap;

use berth_state::{COUNTED_MS, State, milligpu_of};
use berth_types::JobSpec;

use crate::JobIndex;

/// By user and queue, in the unit of [`Queue::had`](berth_state::Queue::had).
type Sums<'a> = BTreeMap<(&'a str, &'a str), i128>;

/// The two parts of a user's usage.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct UserUsage {
    pub(crate) past: i128,
    pub(crate) held: i128,
}

/// Counts only once two users are compared.
#[derive(Debug)]
pub(crate) struct Usage<'a> {
    state: &'a State,
    pub(crate) index: Cow<'a, JobIndex>,
    /// Of the users who were asked for, with what is planned.
    totals: BTreeMap<(&'a str, &'a str), UserUsage>,
    reserved: Option<Sums<'a>>,
    planned: Sums<'a>,
}

/// What holding so much counts. Jobs without GPUs count a little, so that their users take turns, too.
pub(crate) fn weight(milligpu: u64) -> i128 {
    (i128::from(milligpu) + 1) * i128::from(COUNTED_MS)
}

impl<'a> Usage<'a> {
    pub(crate) fn new(state: &'a State, index: Cow<'a, JobIndex>) -> Self {
        Self {
            state,
            index,
            totals: BTreeMap::new(),
            reserved: None,
            planned: Sums::new(),
        }
    }

    /// Of a job's user in its queue.
    pub(crate) fn of(&mut self, spec: &'a JobSpec) -> i128 {
        let parts = self.parts(spec);
        parts.past + parts.held
    }

    pub(crate) fn parts(&mut self, spec: &'a JobSpec) -> UserUsage {
        let (state, now_ms) = (self.state, self.index.now_ms);
        let key @ (user, queue) = key(state, spec);
        *self.totals.entry(key).or_insert_with(|| {
            let running = self
                .index
                .holdings(state)
                .get(queue)
                .and_then(|users| users.get(user));
            let reserved = self.reserved.get_or_insert_with(|| reserved(state));
            UserUsage {
                past: i128::from(state.past_usage(queue, user, now_ms))
                    + running.map_or(0, |holding| holding.usage(now_ms)),
                held: running.map_or(0, |holding| holding.weight)
                    + reserved.get(&key).unwrap_or(&0)
                    + self.planned.get(&key).unwrap_or(&0),
            }
        })
    }

    /// A job of this user starts or stops.
    pub(crate) fn add(&mut self, spec: &'a JobSpec, weight: i128) {
        let key = key(self.state, spec);
        *self.totals.get_mut(&key).map_or_else(
            || self.planned.entry(key).or_default(),
            |total| &mut total.held,
        ) += weight;
    }
}

fn key<'a>(state: &'a State, spec: &'a JobSpec) -> (&'a str, &'a str) {
    (&spec.user, state.queue_name(spec))
}

fn reserved(state: &State) -> Sums<'_> {
    let mut sums = Sums::new();
    for reservation in state
        .reservations
        .values()
        .filter(|reservation| !reservation.joins)
    {
        if let Some(job) = state.job(reservation.job) {
            *sums.entry(key(state, &job.spec)).or_default() +=
                weight(milligpu_of(&reservation.placements));
        }
    }
    sums
}
