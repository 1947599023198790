//! Creates, changes and deletes queues. New settings apply to later starts; lowering a limit stops no job.

use std::sync::Arc;

use berth_types::cluster_version::GUARANTEES_SINCE;
use berth_types::units::{exact_duration, pluralise};
use berth_types::{
    DEFAULT_QUEUE, GpuSharing, JobId, JobSpec, MILLI, NO_LIMIT, QueueChange, QueueLimits,
    QueueQuota,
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
        // Fair share is on by default from this version on, so switching it off must be recorded.
        if let Some(is_fair) = change.fair_share
            && self.state.cluster_version >= GUARANTEES_SINCE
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
            let jobs = self.prepare_to_resolve_queue(name);
            self.state.queues.remove(name);
            self.state.reassign_queues();
            self.apply_queue_limits();
            self.resolve_jobs(jobs);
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

    /// Like [`Self::prepare_to_resolve`], for the jobs that this queue's settings govern or are about to govern.
    fn prepare_to_resolve_queue(&mut self, name: &str) -> Vec<JobId> {
        let queues = self.state.queues.clone();
        let is_governed =
            |queue: &str| queue == name || (name == DEFAULT_QUEUE && !queues.contains_key(queue));
        self.prepare_to_resolve(|spec| group_queues(spec).any(is_governed))
    }

    /// Forgets the past usage by which fair share orders a queue's users.
    pub(super) fn clear_user_shares(&mut self, name: &str) {
        // Only the names are needed, so any time will do.
        let averages = self.state.user_averages(name, 0);
        let users = Vec::from_iter(averages.map(|(user, _)| user.to_owned()));
        for user in users {
            self.state.user_usage.remove(&(Arc::from(name), user));
        }
    }

    /// Stores a queue's settings, and applies them to its jobs.
    fn put_queue(&mut self, name: &str, quota: QueueQuota, limits: QueueLimits) {
        let defaults = QueueLimits::default();
        let before = self
            .state
            .queue_limits(name)
            .map_or(&defaults, |(_, limits)| limits);
        let leaves_specs_alone =
            self.state.queues.contains_key(name) && resolves_alike(before, &limits);
        let jobs = if leaves_specs_alone {
            Vec::new()
        } else {
            self.prepare_to_resolve_queue(name)
        };

        let now = self.now();
        let queues = &mut self.state.queues;
        let is_new = !queues.contains_key(name);
        // Once there is any queue, `default` must exist too, for the jobs of unconfigured queues.
        for missing in [DEFAULT_QUEUE, name] {
            if !queues.contains_key(missing) {
                queues.insert(Arc::from(missing), Queue::new(now));
            }
        }
        if let Some(queue) = queues.get_mut(name) {
            queue.quota = quota;
            queue.limits = unless_default(limits);
        }
        if is_new {
            self.state.reassign_queues();
        }
        self.apply_queue_limits();
        self.resolve_jobs(jobs);
    }

    /// Lets running jobs exceed a lowered limit, but drops the nominations of queues above their limit, which could
    /// never start.
    pub(super) fn apply_queue_limits(&mut self) {
        self.state.for_each_queue(|queue| {
            let is_above = queue.used_milligpu > queue.quota.limit_milligpu;
            queue.grandfathered_milligpu = if is_above { queue.used_milligpu } else { 0 };
        });
        let state = &*self.state;
        let queue_of = |job: JobId| state.queues.get(state.queue_of(&state.job(job)?.spec)?);
        let is_above_limit =
            |queue: &Queue| queue.allocated_milligpu() > queue.quota.limit_milligpu;
        let nominated = state.nominations.keys().copied();
        let blocked = nominated.filter(|job| queue_of(*job).is_some_and(is_above_limit));
        for job in Vec::from_iter(blocked) {
            self.drop_nomination(job);
        }
    }
}

/// The queue of each of a job's groups.
pub(super) fn group_queues(spec: &JobSpec) -> impl Iterator<Item = &str> {
    (0..spec.groups.len())
        .map(move |group| spec.name_and_queue(group))
        .map(|(_, queue)| queue)
}

/// Returns limits as a queue stores them: `None` if all have their default values.
pub(super) fn unless_default(limits: QueueLimits) -> Option<Arc<QueueLimits>> {
    (limits != QueueLimits::default()).then(|| Arc::new(limits))
}

/// A queue's quota; `default` always has one.
fn quota_of(state: &State, name: &str) -> Option<QueueQuota> {
    match state.queues.get(name) {
        Some(queue) => Some(queue.quota),
        None if name == DEFAULT_QUEUE => Some(QueueQuota::default()),
        None => None,
    }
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
    let mut text = String::new();
    if limits.time_limit_ms > 0 {
        let limit = exact_duration(limits.time_limit_ms);
        text += &format!("; jobs run for at most {limit}");
    }
    if let Some(max) = limits.max_priority {
        text += &format!("; priorities go up to {max}");
    }
    if !limits.users.is_empty() {
        text += &format!("; it is open to {} of the users", limits.users.len());
    }
    if limits.idle_limit_ms > 0 {
        let limit = exact_duration(limits.idle_limit_ms);
        text += &format!("; GPUs may be idle for {limit}");
    }
    if limits.min_run_ms > 0 {
        let min_run = exact_duration(limits.min_run_ms);
        text += &format!("; jobs run for {min_run} before they are preempted");
    }
    if let Some(ms) = limits.max_delay_ms {
        text += &format!("; later jobs delay one by at most {}", exact_duration(ms));
    }
    text += match limits.share_gpus {
        GpuSharing::Off => "",
        GpuSharing::User => "; jobs of one user share GPUs",
        GpuSharing::All => "; jobs of all users share GPUs",
    };
    text
}
