//! Enforces a queue's per-user limits on GPUs and jobs. A limit of 0 means that there is none.

use std::collections::BTreeMap;

use berth_state::{Job, State, allocated_milligpu, milligpu_of};
use berth_types::units::pluralise;
use berth_types::{JobSpec, NO_LIMIT, QueueLimits};

use super::QueueAccounts;
use crate::JobIndex;
use crate::explain::reason::{self, WaitCode, WaitReason};

/// Usage per user in a queue that has per-user limits.
#[derive(Clone, Debug)]
pub(super) struct UserAccounts<'a> {
    limits: &'a QueueLimits,
    by_name: BTreeMap<String, UserAccount>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct UserAccount {
    pub(super) milligpu: u64,
    jobs: u32,
}

impl<'a> UserAccounts<'a> {
    /// Returns `None` if the queue has no per-user limits.
    pub(super) fn for_queue(state: &'a State, index: &JobIndex, queue: &str) -> Option<Self> {
        let (_, limits) = state.queue_limits(queue)?;
        if limits.user_limit_jobs == 0 && limits.user_limit_milligpu == 0 {
            return None;
        }
        let allocations = index.allocations(state).get(queue).into_iter().flatten();
        let by_name = allocations
            .map(|(name, totals)| {
                let account = UserAccount {
                    milligpu: totals.allocated,
                    jobs: totals.jobs,
                };
                (name.clone(), account)
            })
            .collect();
        Some(Self { limits, by_name })
    }

    fn get(&self, name: &str) -> UserAccount {
        self.by_name.get(name).copied().unwrap_or_default()
    }
}

impl QueueAccounts<'_> {
    fn users(&self, spec: &JobSpec) -> Option<&UserAccounts<'_>> {
        self.account(spec)?.users.as_ref()
    }

    pub(super) fn user_mut(&mut self, spec: &JobSpec) -> Option<&mut UserAccount> {
        let users = self.account_mut(spec)?.users.as_mut()?;
        Some(users.by_name.entry(spec.user.clone()).or_default())
    }

    /// Charges nominated placements to their users. A running job is charged only for what it gains.
    pub(super) fn count_nominations(&mut self, state: &State) {
        if self.accounts.iter().all(|queue| queue.users.is_none()) {
            return;
        }
        for (id, nomination) in &state.nominations {
            if let Some(job) = state.job(*id)
                && let Some(user) = self.user_mut(&job.spec)
            {
                user.milligpu +=
                    milligpu_of(&nomination.placements).saturating_sub(allocated_milligpu(job));
                if job.attempt.is_none() {
                    user.jobs += 1;
                }
            }
        }
    }

    /// Counts a job that this round places towards its user's job limit. Running and nominated jobs already count.
    pub(crate) fn count_start(&mut self, state: &State, job: &Job) {
        if job.attempt.is_none()
            && let Some(user) = self.user_mut(&job.spec)
            && !state.nominations.contains_key(&job.id)
        {
            user.jobs += 1;
        }
    }

    /// Returns how many more jobs the user may run, or `NO_LIMIT`.
    pub(crate) fn free_job_slots(&self, spec: &JobSpec) -> u64 {
        let Some(users) = self.users(spec) else {
            return NO_LIMIT;
        };
        match users.limits.user_limit_jobs {
            0 => NO_LIMIT,
            limit => limit.saturating_sub(users.get(&spec.user).jobs).into(),
        }
    }

    /// Returns how many more milli-GPUs the user may take, or `NO_LIMIT`.
    pub(crate) fn user_headroom(&self, spec: &JobSpec) -> u64 {
        let Some(users) = self.users(spec) else {
            return NO_LIMIT;
        };
        match users.limits.user_limit_milligpu {
            0 => NO_LIMIT,
            limit => limit.saturating_sub(users.get(&spec.user).milligpu),
        }
    }

    /// Returns the wait reason if a per-user limit blocks the job.
    pub(crate) fn user_limit_reason(&self, spec: &JobSpec) -> Option<WaitReason> {
        let users = self.users(spec)?;
        let user = users.get(&spec.user);
        let limits = users.limits;
        let queue = self.name_of(spec);
        let max_jobs = limits.user_limit_jobs;
        if max_jobs > 0 && user.jobs >= max_jobs {
            let text = format!("queue {queue} runs at most {max_jobs} jobs of one user");
            return Some(WaitReason::new(WaitCode::QosMaxJobsPerUser, text));
        }
        if spec.min_milligpu() <= self.user_headroom(spec) {
            return None;
        }
        let limit = pluralise(reason::format_milli(limits.user_limit_milligpu), "GPU");
        let in_use = reason::format_milli(user.milligpu);
        let text = format!(
            "queue {queue} gives one user at most {limit}, and {} has {in_use}",
            spec.user
        );
        Some(WaitReason::new(WaitCode::QosMaxGresPerUser, text))
    }

    /// Returns the largest allocation that a job's queue and user limits could ever allow.
    pub(crate) fn max_milligpu(&self, spec: &JobSpec) -> u64 {
        let user_limit = self
            .users(spec)
            .map(|users| users.limits.user_limit_milligpu)
            .filter(|limit| *limit > 0);
        let queue_limit = self
            .account(spec)
            .map_or(NO_LIMIT, |queue| queue.quota.limit_milligpu);
        queue_limit.min(user_limit.unwrap_or(NO_LIMIT))
    }
}
