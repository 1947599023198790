//! What each user has had of a queue, for fair share: the GPUs that they hold now, plus those that they have held on average.

use std::borrow::Cow;
use std::collections::BTreeMap;

use berth_state::{COUNTED_MS, State, milligpu_of};
use berth_types::JobSpec;

use crate::JobIndex;
use crate::index::pending::{PendingUser, RecordedUsage};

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
    /// Of the users who were asked for by a job.
    recorded: BTreeMap<(&'a str, &'a str), RecordedUsage>,
    /// What reservations and this round add to it; counted when first needed.
    planned: Option<Sums<'a>>,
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
            recorded: BTreeMap::new(),
            planned: None,
        }
    }

    /// Of a job's user in its queue.
    pub(crate) fn of(&mut self, spec: &'a JobSpec) -> i128 {
        let parts = self.parts(spec);
        parts.past + parts.held
    }

    pub(crate) fn parts(&mut self, spec: &'a JobSpec) -> UserUsage {
        let key = key(self.state, spec);
        let recorded = *self
            .recorded
            .entry(key)
            .or_insert_with(|| RecordedUsage::of(self.state, &self.index, spec));
        self.with_planned(key, &recorded)
    }

    /// The same from the index's cache, by user and queue.
    pub(crate) fn of_pending(&mut self, key: (&'a str, &'a str), user: &PendingUser) -> UserUsage {
        self.with_planned(key, user.usage(self.state, &self.index))
    }

    fn with_planned(&mut self, key: (&'a str, &'a str), recorded: &RecordedUsage) -> UserUsage {
        UserUsage {
            past: recorded.past(self.index.now_ms),
            held: recorded.running.weight + self.planned().get(&key).unwrap_or(&0),
        }
    }

    fn planned(&mut self) -> &mut Sums<'a> {
        self.planned.get_or_insert_with(|| reserved(self.state))
    }

    /// A job of this user starts or stops.
    pub(crate) fn add(&mut self, spec: &'a JobSpec, weight: i128) {
        let key = key(self.state, spec);
        *self.planned().entry(key).or_default() += weight;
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
