//! Fair share between users under sustained overload.
//!
//! The order alone does not give equal shares: small jobs take the GPUs that are gathering for larger ones, and a long backlog keeps
//! becoming overdue. So while some users have a standing backlog, those who have had more than they must leave their
//! [holds](super::holds) alone, and get fewer [turns](super::fifo_start). In a passing burst, that would only leave GPUs idle.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use berth_state::Job;
use berth_state::teams::LaneKey;

use crate::round::Round;

/// A user has a standing backlog once a job of theirs has waited for so many maximum delays.
const BACKLOG_DELAYS: u64 = 24;
/// A user who has run nothing for so many maximum delays is not above their share, which keeps their wait bounded.
const IDLE_DELAYS: u64 = 36;
/// Of more users than this, only those with the oldest jobs count as having a backlog.
const MAX_BACKLOGGED: usize = 256;

/// Of one lane. The share is the mean past usage of the users with a standing backlog.
#[derive(Debug, Default)]
pub(crate) struct Overload<'a> {
    /// The longest-waiting job of each of those who are within the share, the lowest usage first.
    pub(crate) owed: Vec<&'a Job>,
    /// The classes of nodes that they wait for.
    pub(crate) classes: BTreeSet<u32>,
    /// The waiting users who are above it.
    pub(crate) above: BTreeSet<&'a str>,
}

pub(crate) fn queued_ms(job: &Job) -> u64 {
    job.past
        .last()
        .map_or(job.submitted_ms, |past| past.ended_ms)
        .max(job.not_before_ms)
}

impl<'a> Round<'a> {
    /// True if a job has waited for so many maximum delays.
    pub(crate) fn has_waited(&self, job: &Job, delays: u64) -> bool {
        self.view.now_ms.saturating_sub(queued_ms(job)) / delays
            >= self.view.state.max_delay_ms(job)
    }

    /// Worked out once in a round.
    pub(crate) fn overload(&mut self, lane: LaneKey<'a>) -> Rc<Overload<'a>> {
        if let Some(known) = self.overloads.get(&lane) {
            return Rc::clone(known);
        }
        let found = Rc::new(self.find_overload(lane).unwrap_or_default());
        self.overloads.insert(lane, Rc::clone(&found));
        found
    }

    fn find_overload(&mut self, lane: LaneKey<'a>) -> Option<Overload<'a>> {
        let (state, now_ms, pending) = (&self.view.state, self.view.now_ms, self.pending_in(lane)?);
        let oldest = state.job(pending.oldest_head()?)?;
        let delays_ago =
            |count: u64| now_ms.checked_sub(count.saturating_mul(state.max_delay_ms(oldest)));
        let since_ms =
            delays_ago(BACKLOG_DELAYS).filter(|ms| (oldest.submitted_ms..now_ms).contains(ms))?;
        if !state.has_fair_share(lane.0) || state.has_strict_fair_share(&oldest.spec) {
            return None;
        }
        let mut backlogged = BTreeMap::<_, (i128, &Job, _)>::new();
        let mut users = Vec::from_iter(pending.users.values());
        if users.len() > MAX_BACKLOGGED {
            users.select_nth_unstable_by_key(MAX_BACKLOGGED, |user| {
                user.first(state).map(|(first, _)| first.key.job)
            });
            users.truncate(MAX_BACKLOGGED);
        }
        let lines = users.into_iter().flat_map(|user| user.lines.values());
        for job in lines.filter_map(|line| state.job(line.get_min()?.job)) {
            if queued_ms(job) <= since_ms
                && job.spec.min_milligpu() > 0
                && backlogged
                    .get(&job.spec.user)
                    .is_none_or(|(_, known, _)| queued_ms(job) < queued_ms(known))
                && self.queues.at_user_limit(&job.spec).is_none()
                && let Some(shape) = self.contender(job)
            {
                backlogged.insert(
                    &job.spec.user,
                    (self.preemptions.usage.parts(&job.spec).past, &**job, shape),
                );
            }
        }
        let share = backlogged
            .values()
            .map(|(past, ..)| past)
            .sum::<i128>()
            .checked_div(backlogged.len() as i128)?;
        let mut owed = Vec::from_iter(backlogged.into_values().filter(|(past, ..)| *past <= share));
        owed.sort_by_key(|(past, ..)| *past);
        let idle_since_ms = delays_ago(IDLE_DELAYS);
        let above = pending.users.iter().filter(|(name, user)| {
            let usage = self.preemptions.usage.of_pending((name, lane.0), user);
            usage.past > share
                && (usage.held > 0 || user.usage(state, self.index).last_end_ms > idle_since_ms)
        });
        Some(Overload {
            above: above.map(|(name, _)| name.as_str()).collect(),
            classes: owed
                .iter()
                .flat_map(|(.., shape)| self.shapes.get(*shape).classes())
                .collect(),
            owed: owed.into_iter().map(|(_, job, _)| job).collect(),
        })
    }
}
