//! Users within a queue: what each may still take.

use std::collections::BTreeMap;

use berth_state::{Job, State, held_milligpu, milligpu_of};
use berth_types::units::counted;
use berth_types::{JobSpec, NO_LIMIT, QueueTerms};

use super::Queues;
use crate::explain::reason::{self, WaitCode, WaitReason};

/// The users of one queue.
#[derive(Clone, Debug)]
pub(super) struct Users<'a> {
    terms: &'a QueueTerms,
    all: BTreeMap<String, User>,
}

#[derive(Clone, Copy, Debug, Default)]
struct User {
    /// Thousandths of GPUs.
    held: u64,
    jobs: u32,
}

impl<'a> Users<'a> {
    pub(super) fn of(state: &'a State, index: &crate::JobIndex, queue: &str) -> Option<Self> {
        let (_, terms) = state.terms_in(queue)?;
        let counts = terms.user_limit_jobs > 0 || terms.user_limit_milligpu > 0;
        let holdings = index.holdings(state).get(queue).into_iter().flatten();
        counts.then(|| Self {
            terms,
            all: holdings
                .map(|(name, holding)| {
                    (
                        name.clone(),
                        User {
                            held: holding.held,
                            jobs: holding.jobs,
                        },
                    )
                })
                .collect(),
        })
    }

    fn get(&self, name: &str) -> User {
        self.all.get(name).copied().unwrap_or_default()
    }

    pub(super) fn change(&mut self, name: &str, taken: u64, freed: u64) {
        let user = self.all.entry(name.to_owned()).or_default();
        user.held = (user.held + taken).saturating_sub(freed);
    }
}

impl Queues<'_> {
    fn users(&self, spec: &JobSpec) -> Option<&Users<'_>> {
        self.standing(spec)?.users.as_ref()
    }

    fn user_mut(&mut self, spec: &JobSpec) -> Option<&mut User> {
        let users = self.standing_mut(spec)?.users.as_mut()?;
        Some(users.all.entry(spec.user.clone()).or_default())
    }

    pub(super) fn count_reservations(&mut self, state: &State) {
        if self.all.iter().all(|queue| queue.users.is_none()) {
            return;
        }
        for (id, reservation) in &state.reservations {
            if let Some(job) = state.job(*id)
                && let Some(user) = self.user_mut(&job.spec)
            {
                user.held +=
                    milligpu_of(&reservation.placements).saturating_sub(held_milligpu(job));
                user.jobs += u32::from(job.attempt.is_none());
            }
        }
    }

    /// A job gets a place in this round.
    pub(crate) fn count_start(&mut self, state: &State, job: &Job) {
        if job.attempt.is_none()
            && let Some(user) = self.user_mut(&job.spec)
        {
            user.jobs += u32::from(!state.reservations.contains_key(&job.id));
        }
    }

    /// How many more jobs a job's user may run.
    pub(crate) fn free_job_slots(&self, spec: &JobSpec) -> u64 {
        let limited = self
            .users(spec)
            .filter(|users| users.terms.user_limit_jobs > 0);
        limited.map_or(NO_LIMIT, |users| {
            users
                .terms
                .user_limit_jobs
                .saturating_sub(users.get(&spec.user).jobs)
                .into()
        })
    }

    pub(crate) fn user_headroom(&self, spec: &JobSpec) -> u64 {
        let limited = self
            .users(spec)
            .filter(|users| users.terms.user_limit_milligpu > 0);
        limited.map_or(NO_LIMIT, |users| {
            users
                .terms
                .user_limit_milligpu
                .saturating_sub(users.get(&spec.user).held)
        })
    }

    /// Why a job cannot start, if its user has all that the queue allows one.
    pub(crate) fn at_user_limit(&self, spec: &JobSpec) -> Option<WaitReason> {
        let users = self.users(spec)?;
        let (user, terms, queue) = (users.get(&spec.user), users.terms, self.name_of(spec));
        if (1..=user.jobs).contains(&terms.user_limit_jobs) {
            let text = format!(
                "queue {queue} runs at most {} jobs of one user",
                terms.user_limit_jobs
            );
            return Some(WaitReason::new(WaitCode::QosMaxJobsPerUser, text));
        }
        (spec.min_milligpu() > self.user_headroom(spec)).then(|| {
            let (most, held) = (
                counted(reason::milli(terms.user_limit_milligpu), "GPU"),
                reason::milli(user.held),
            );
            let text = format!(
                "queue {queue} gives one user at most {most}, and {} has {held}",
                spec.user
            );
            WaitReason::new(WaitCode::QosMaxGresPerUser, text)
        })
    }

    /// The most that a job could ever hold by the limits of its queue and user.
    pub(crate) fn ceiling(&self, spec: &JobSpec) -> u64 {
        let of_user = self
            .users(spec)
            .map(|users| users.terms.user_limit_milligpu)
            .filter(|limit| *limit > 0);
        let of_queue = self
            .standing(spec)
            .map_or(NO_LIMIT, |queue| queue.rules.limit_milligpu);
        of_queue.min(of_user.unwrap_or(NO_LIMIT))
    }
}
