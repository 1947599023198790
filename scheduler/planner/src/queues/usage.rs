//! Each user's fair-share usage of a queue: their current GPU allocation plus their average past allocation.

use std::borrow::Cow;
use std::collections::BTreeMap;

use berth_state::{State, USAGE_WINDOW_MS, milligpu_of};
use berth_types::JobSpec;

use crate::JobIndex;
use crate::index::pending::{PendingUser, RecordedUsage};

/// A user's name and a queue's name.
type UsageKey<'a> = (&'a str, &'a str);
/// Usage in the unit of [`Queue::usage`](berth_state::Queue::usage).
type UsageByUser<'a> = BTreeMap<UsageKey<'a>, i128>;

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct UserUsage {
    pub(crate) past: i128,
    pub(crate) current: i128,
}

/// Computes each user's usage lazily, when users are compared.
#[derive(Debug)]
pub(crate) struct UsageTracker<'a> {
    state: &'a State,
    pub(crate) index: Cow<'a, JobIndex>,
    /// Cached usage from before the round, for users looked up through a job.
    recorded: BTreeMap<UsageKey<'a>, RecordedUsage>,
    /// Usage added by nominations and by this round, computed on first use.
    planned: Option<UsageByUser<'a>>,
}

/// Converts an allocation to usage. Jobs without GPUs count slightly, so that their users also alternate.
pub(crate) fn usage_weight(milligpu: u64) -> i128 {
    (i128::from(milligpu) + 1) * i128::from(USAGE_WINDOW_MS)
}

impl<'a> UsageTracker<'a> {
    pub(crate) fn new(state: &'a State, index: Cow<'a, JobIndex>) -> Self {
        Self {
            state,
            index,
            recorded: BTreeMap::new(),
            planned: None,
        }
    }

    /// Returns the past plus current usage of a job's user in its queue.
    pub(crate) fn total(&mut self, spec: &'a JobSpec) -> i128 {
        let usage = self.for_job(spec);
        usage.past + usage.current
    }

    pub(crate) fn for_job(&mut self, spec: &'a JobSpec) -> UserUsage {
        let key = usage_key(self.state, spec);
        let recorded = *self
            .recorded
            .entry(key)
            .or_insert_with(|| RecordedUsage::for_user(self.state, &self.index, spec));
        self.with_planned(key, &recorded)
    }

    /// Like `for_job`, but reads the pending index's cache.
    pub(crate) fn for_pending_user(&mut self, key: UsageKey<'a>, user: &PendingUser) -> UserUsage {
        self.with_planned(key, user.usage(self.state, &self.index))
    }

    fn with_planned(&mut self, key: UsageKey<'a>, recorded: &RecordedUsage) -> UserUsage {
        UserUsage {
            past: recorded.past(self.index.now_ms),
            current: recorded.running.weight + self.planned().get(&key).unwrap_or(&0),
        }
    }

    fn planned(&mut self) -> &mut UsageByUser<'a> {
        self.planned
            .get_or_insert_with(|| nominated_usage(self.state))
    }

    /// Records a start (positive `weight`) or a stop (negative) for a job's user.
    pub(crate) fn add(&mut self, spec: &'a JobSpec, weight: i128) {
        let key = usage_key(self.state, spec);
        *self.planned().entry(key).or_default() += weight;
    }
}

fn usage_key<'a>(state: &'a State, spec: &'a JobSpec) -> UsageKey<'a> {
    (&spec.user, state.queue_name(spec))
}

/// Returns the usage of nominated starts. Those that join a running attempt are left out.
fn nominated_usage(state: &State) -> UsageByUser<'_> {
    let mut usage = UsageByUser::new();
    for nomination in state.nominations.values() {
        if !nomination.joins
            && let Some(job) = state.job(nomination.job)
        {
            *usage.entry(usage_key(state, &job.spec)).or_default() +=
                usage_weight(milligpu_of(&nomination.placements));
        }
    }
    usage
}
