//! Creates, changes and deletes queues. New settings apply to later starts; lowering a limit stops no job.

use std::sync::Arc;

use berth_types::units::exact_duration;
use berth_types::units::pluralise;
use berth_types::{
    DEFAULT_QUEUE, GpuSharing, JobId, MILLI, NO_LIMIT, QueueChange, QueueLimits, QueueQuota,
};

use crate::apply::Rejection;
use crate::apply::transition::Transition;
use crate::resolve::resolves_alike;
use crate::{Queue, State};

/// Maximum number of configured queues; each round visits all of them.
pub const MAX_QUEUES: usize = 1_000;

impl Transition<'_> {
    pub(in crate::apply) fn set_queue(
        &mut self,
        name: &str,
        change: &QueueChange,
    ) -> Result<(), Rejection> {
        let existing = quota_of(self.state, name);
        let quota = existing.unwrap_or_default().with_change(change);
        let before = self
            .state
            .queues
            .get(name)
            .and_then(|queue| queue.limits.as_deref())
            .cloned()
            .unwrap_or_default();
        let mut limits = before.clone().with_change(change);
        if let Some(is_fair) = change.fair_share
            && self.state.has_guarantees()
        {
            limits.fair_share_off = !is_fair;
        }
        let errors = [quota.validate(name), limits.validate()].concat();
        if !errors.is_empty() {
            return Err(Rejection::BadQueue(errors));
        }
        if existing == Some(quota) && limits == before {
            return Ok(());
        }
        if existing.is_none() && self.state.queues.len() >= MAX_QUEUES {
            return Err(Rejection::TooManyQueues(MAX_QUEUES));
        }
        let text = format!(
            "queue {name} {}{}",
            quota_text(&quota),
            limits_text(&limits)
        );
        if limits.is_default {
            self.clear_default_queue();
        }
        self.put_queue(name, quota, limits);
        if !self.state.has_fair_share(name) {
            self.clear_user_shares(name);
        }
        self.on_queue_changed();
        self.event("queue.set", None, None, text);
        Ok(())
    }

    /// Deletes a queue, whose jobs then fall under `default`. Deleting `default` only resets its settings.
    pub(in crate::apply) fn delete_queue(&mut self, name: &str) -> Result<(), Rejection> {
        let existing = quota_of(self.state, name);
        let existing = existing.ok_or_else(|| Rejection::NoSuchQueue(name.to_owned()))?;
        self.clear_user_shares(name);
        if name != DEFAULT_QUEUE {
            let jobs = self.jobs_of_queue(name);
            self.state.queues.remove(name);
            self.state.reassign_queues();
            self.apply_queue_limits();
            jobs.into_iter()
                .for_each(|job| self.resolve_job(job, false));
        } else if existing == QueueQuota::default() && self.state.queue_limits(name).is_none() {
            return Ok(());
        } else {
            self.put_queue(name, QueueQuota::default(), QueueLimits::default());
        }
        let text = format!("the settings of queue {name} are deleted");
        self.on_queue_changed();
        self.event("queue.deleted", None, None, text);
        Ok(())
    }

    /// Clears `is_default` on all queues, since only one may have it.
    fn clear_default_queue(&mut self) {
        self.state.for_each_queue(|queue| {
            if let Some(limits) = queue.limits.as_deref().filter(|limits| limits.is_default) {
                queue.limits = unless_default(QueueLimits {
                    is_default: false,
                    ..limits.clone()
                });
            }
        });
    }

    /// Jobs with a group that this queue's settings govern, or are about to.
    fn jobs_of_queue(&mut self, name: &str) -> Vec<JobId> {
        let queues = self.state.queues.clone();
        let is_governed =
            |queue: &str| queue == name || name == DEFAULT_QUEUE && !queues.contains_key(queue);
        self.prepare_to_resolve(|spec| {
            (0..spec.groups.len()).any(|group| is_governed(spec.name_and_queue(group).1))
        })
    }

    pub(super) fn clear_user_shares(&mut self, name: &str) {
        let users = Vec::from_iter(
            self.state
                .user_averages(name, 0)
                .map(|(user, _)| user.to_owned()),
        );
        for user in users {
            self.state.user_usage.remove(&(Arc::from(name), user));
        }
    }

    fn put_queue(&mut self, name: &str, quota: QueueQuota, limits: QueueLimits) {
        let defaults = QueueLimits::default();
        let before = self
            .state
            .queue_limits(name)
            .map_or(&defaults, |(_, limits)| limits);
        let is_same = self.state.queues.contains_key(name) && resolves_alike(before, &limits);
        let jobs = if is_same {
            Vec::new()
        } else {
            self.jobs_of_queue(name)
        };
        let now = self.now();
        let queues = &mut self.state.queues;
        let is_new = !queues.contains_key(name);
        for missing in [DEFAULT_QUEUE, name] {
            if !queues.contains_key(missing) {
                queues.insert(Arc::from(missing), Queue::new(now));
            }
        }
        if let Some(queue) = queues.get_mut(name) {
            (queue.quota, queue.limits) = (quota, unless_default(limits));
        }
        if is_new {
            self.state.reassign_queues();
        }
        self.apply_queue_limits();
        jobs.into_iter()
            .for_each(|job| self.resolve_job(job, false));
    }

    /// Lets running jobs exceed a lowered limit, but drops the nominations of queues above their limit, which could
    /// never start.
    pub(super) fn apply_queue_limits(&mut self) {
        self.state.for_each_queue(|queue| {
            let is_above = queue.used_milligpu > queue.quota.limit_milligpu;
            queue.grandfathered_milligpu = if is_above { queue.used_milligpu } else { 0 };
        });
        let state = &*self.state;
        let is_full = |job: &JobId| {
            let spec = &state.jobs.get(job)?.spec;
            let queue = state.queues.get(state.queue_of(spec)?)?;
            Some(queue.allocated_milligpu() > queue.quota.limit_milligpu)
        };
        let blocked: Vec<_> = state
            .nominations
            .keys()
            .filter(|job| is_full(job) == Some(true))
            .copied()
            .collect();
        for job in blocked {
            self.drop_nomination(job);
        }
    }
}

pub(super) fn unless_default(limits: QueueLimits) -> Option<Arc<QueueLimits>> {
    (limits != QueueLimits::default()).then(|| Arc::new(limits))
}

/// A queue's quota; `default` always has one.
fn quota_of(state: &State, name: &str) -> Option<QueueQuota> {
    let existing = state.queues.get(name).map(|queue| queue.quota);
    existing.or_else(|| (name == DEFAULT_QUEUE).then(QueueQuota::default))
}

fn quota_text(quota: &QueueQuota) -> String {
    let gpus = |milligpu: u64| milligpu as f64 / f64::from(MILLI);
    let limit = match quota.limit_milligpu {
        NO_LIMIT => "without a limit".to_owned(),
        limit => format!("at most {}", gpus(limit)),
    };
    let guaranteed = pluralise(gpus(quota.quota_milligpu), "GPU");
    format!(
        "has a quota of {guaranteed}, {limit}, and weight {}",
        quota.weight
    )
}

fn limits_text(limits: &QueueLimits) -> String {
    let time = Some(limits.time_limit_ms).filter(|ms| *ms > 0);
    let users = Some(limits.users.len()).filter(|users| *users > 0);
    let parts = [
        time.map(|ms| format!("; jobs run for at most {}", exact_duration(ms))),
        limits
            .max_priority
            .map(|max| format!("; priorities go up to {max}")),
        users.map(|users| format!("; it is open to {users} of the users")),
        (limits.idle_limit_ms > 0).then(|| {
            format!(
                "; GPUs may be idle for {}",
                exact_duration(limits.idle_limit_ms)
            )
        }),
        (limits.min_run_ms > 0).then(|| {
            format!(
                "; jobs run for {} before they are preempted",
                exact_duration(limits.min_run_ms)
            )
        }),
        limits
            .max_delay_ms
            .map(|ms| format!("; later jobs delay one by at most {}", exact_duration(ms))),
        match limits.share_gpus {
            GpuSharing::Off => None,
            GpuSharing::User => Some("; jobs of one user share GPUs".to_owned()),
            GpuSharing::All => Some("; jobs of all users share GPUs".to_owned()),
        },
    ];
    parts.into_iter().flatten().collect()
}
