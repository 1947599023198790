//! What each user has had of a queue, for fair share: the GPUs that they hold now, plus those that they have held on average.

use std::collections::BTreeMap;

use berth_state::{COUNTED_MS, State, milligpu_of};
use berth_types::{JobSpec, JobState};

use super::own_milligpu;

/// By queue and user, in the unit of [`Queue::had`](berth_state::Queue::had).
type Sums<'a> = BTreeMap<(&'a str, &'a str), i128>;

/// Counts only once two users are compared.
#[derive(Debug)]
pub(crate) struct Usage<'a> {
    state: &'a State,
    now_ms: u64,
    past: Sums<'a>,
    present: Option<Sums<'a>>,
    planned: Sums<'a>,
}

/// What holding so much counts. Jobs without GPUs count a little, so that their users take turns, too.
pub(crate) fn weight(milligpu: u64) -> i128 {
    (i128::from(milligpu) + 1) * i128::from(COUNTED_MS)
}

impl<'a> Usage<'a> {
    pub(crate) fn new(state: &'a State, now_ms: u64) -> Self {
        Self {
            state,
            now_ms,
            past: Sums::new(),
            present: None,
            planned: Sums::new(),
        }
    }

    /// Of a job's user in its queue.
    pub(crate) fn of(&mut self, spec: &'a JobSpec) -> i128 {
        let (state, now_ms) = (self.state, self.now_ms);
        let key = key(state, spec);
        let past = self
            .past
            .entry(key)
            .or_insert_with(|| state.past_usage(key.0, key.1, now_ms).into());
        let present = self.present.get_or_insert_with(|| present(state, now_ms));
        *past + present.get(&key).unwrap_or(&0) + self.planned.get(&key).unwrap_or(&0)
    }

    /// A job of this user starts or stops.
    pub(crate) fn add(&mut self, spec: &'a JobSpec, weight: i128) {
        *self.planned.entry(key(self.state, spec)).or_default() += weight;
    }
}

fn key<'a>(state: &'a State, spec: &'a JobSpec) -> (&'a str, &'a str) {
    (state.queue_name(spec), &spec.user)
}

fn present(state: &State, now_ms: u64) -> Sums<'_> {
    let mut sums = Sums::new();
    for job in state.active.iter().filter_map(|id| state.job(*id)) {
        let milligpu = own_milligpu(job);
        let ran_ms = job
            .attempt
            .as_ref()
            .map_or(0, |attempt| now_ms.saturating_sub(attempt.started_ms));
        let leaves = job.state() == JobState::Stopping || job.is_asked_to_save();
        let holds = if leaves { 0 } else { weight(milligpu) };
        *sums.entry(key(state, &job.spec)).or_default() +=
            holds + i128::from(milligpu) * i128::from(ran_ms.min(COUNTED_MS));
    }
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
