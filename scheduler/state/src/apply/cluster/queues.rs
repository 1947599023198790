//! Rules of queues. They hold from the next start on: nobody is stopped because a limit was lowered.

use std::sync::Arc;

use berth_types::units::counted;
use berth_types::units::exact_duration;
use berth_types::{
    DEFAULT_QUEUE, JobId, MILLI, NO_LIMIT, QueueChange, QueueRules, QueueTerms, Sharing,
};

use crate::apply::Rejection;
use crate::apply::transition::Transition;
use crate::resolve::resolves_alike;
use crate::{Queue, State};

/// Most queues with rules: each round looks at all of them.
pub const MAX_QUEUES: usize = 1_000;

impl Transition<'_> {
    pub(in crate::apply) fn set_queue(
        &mut self,
        name: &str,
        change: &QueueChange,
    ) -> Result<(), Rejection> {
        let known = rules_of(self.state, name);
        let rules = known.unwrap_or_default().with(change);
        let before = self
            .state
            .queues
            .get(name)
            .and_then(|queue| queue.terms.as_deref())
            .cloned()
            .unwrap_or_default();
        let mut terms = before.clone().with(change);
        if let Some(is_fair) = change.fair_share.filter(|_| self.state.has_guarantees()) {
            terms.fair_share_off = !is_fair;
        }
        let faults = [rules.faults(name), terms.faults()].concat();
        if !faults.is_empty() {
            return Err(Rejection::BadQueue(faults));
        }
        if known == Some(rules) && terms == before {
            return Ok(());
        }
        if known.is_none() && self.state.queues.len() >= MAX_QUEUES {
            return Err(Rejection::TooManyQueues(MAX_QUEUES));
        }
        let text = format!("queue {name} {}{}", rules_text(&rules), terms_text(&terms));
        if terms.is_default {
            self.clear_default();
        }
        self.put_queue(name, rules, terms);
        if !self.state.has_fair_share(name) {
            self.forget_shares(name);
        }
        self.on_queue_changed();
        self.event("queue.set", None, None, text);
        Ok(())
    }

    /// `default` takes the jobs of a queue that is deleted; itself it only gets the usual rules again.
    pub(in crate::apply) fn delete_queue(&mut self, name: &str) -> Result<(), Rejection> {
        let known = rules_of(self.state, name);
        let known = known.ok_or_else(|| Rejection::NoSuchQueue(name.to_owned()))?;
        self.forget_shares(name);
        if name != DEFAULT_QUEUE {
            let jobs = self.jobs_of_queue(name);
            self.state.queues.remove(name);
            self.state.regroup_jobs();
            self.keep_within_limits();
            jobs.into_iter().for_each(|job| self.renew(job, false));
        } else if known == QueueRules::default() && self.state.terms_in(name).is_none() {
            return Ok(());
        } else {
            self.put_queue(name, QueueRules::default(), QueueTerms::default());
        }
        let text = format!("the settings of queue {name} are deleted");
        self.on_queue_changed();
        self.event("queue.deleted", None, None, text);
        Ok(())
    }

    /// Only one queue takes the jobs that name none.
    fn clear_default(&mut self) {
        self.state.each_queue(|queue| {
            if let Some(terms) = queue.terms.as_deref().filter(|terms| terms.is_default) {
                queue.terms = unless_usual(QueueTerms {
                    is_default: false,
                    ..terms.clone()
                });
            }
        });
    }

    /// Jobs with a group that goes by this queue's settings, or is about to.
    fn jobs_of_queue(&mut self, name: &str) -> Vec<JobId> {
        let queues = self.state.queues.clone();
        let is_it =
            |queue: &str| queue == name || name == DEFAULT_QUEUE && !queues.contains_key(queue);
        self.dependants(|spec| (0..spec.groups.len()).any(|group| is_it(spec.names_of(group).1)))
    }

    pub(super) fn forget_shares(&mut self, name: &str) {
        let users = Vec::from_iter(
            self.state
                .averages(name, 0)
                .map(|(user, _)| user.to_owned()),
        );
        for user in users {
            self.state.shares.remove(&(Arc::from(name), user));
        }
    }

    fn put_queue(&mut self, name: &str, rules: QueueRules, terms: QueueTerms) {
        let usual = QueueTerms::default();
        let before = self.state.terms_in(name).map_or(&usual, |(_, terms)| terms);
        let is_same = self.state.queues.contains_key(name) && resolves_alike(before, &terms);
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
            (queue.rules, queue.terms) = (rules, unless_usual(terms));
        }
        if is_new {
            self.state.regroup_jobs();
        }
        self.keep_within_limits();
        jobs.into_iter().for_each(|job| self.renew(job, false));
    }

    /// What runs goes on. What is kept for jobs of a queue that is at its limit now could never start, so it is let go.
    pub(super) fn keep_within_limits(&mut self) {
        self.state.each_queue(|queue| {
            let is_above = queue.used_milligpu > queue.rules.limit_milligpu;
            queue.kept_milligpu = if is_above { queue.used_milligpu } else { 0 };
        });
        let state = &*self.state;
        let is_full = |job: &JobId| {
            let spec = &state.jobs.get(job)?.spec;
            let queue = state.queues.get(state.queue_of(spec)?)?;
            Some(queue.held_milligpu() > queue.rules.limit_milligpu)
        };
        let concerned: Vec<_> = (state.reservations.keys())
            .filter(|job| is_full(job) == Some(true))
            .copied()
            .collect();
        for job in concerned {
            self.drop_reservation(job);
        }
    }
}

pub(super) fn unless_usual(terms: QueueTerms) -> Option<Arc<QueueTerms>> {
    (terms != QueueTerms::default()).then(|| Arc::new(terms))
}

/// Rules of a queue; `default` always has some.
fn rules_of(state: &State, name: &str) -> Option<QueueRules> {
    let known = state.queues.get(name).map(|queue| queue.rules);
    known.or_else(|| (name == DEFAULT_QUEUE).then(QueueRules::default))
}

fn rules_text(rules: &QueueRules) -> String {
    let gpus = |milligpu: u64| milligpu as f64 / f64::from(MILLI);
    let limit = match rules.limit_milligpu {
        NO_LIMIT => "without a limit".to_owned(),
        limit => format!("at most {}", gpus(limit)),
    };
    let quota = counted(gpus(rules.quota_milligpu), "GPU");
    format!(
        "has a quota of {quota}, {limit}, and weight {}",
        rules.weight
    )
}

fn terms_text(terms: &QueueTerms) -> String {
    let time = Some(terms.time_limit_ms).filter(|ms| *ms > 0);
    let users = Some(terms.users.len()).filter(|users| *users > 0);
    let parts = [
        time.map(|ms| format!("; jobs run for at most {}", exact_duration(ms))),
        (terms.max_priority).map(|most| format!("; priorities go up to {most}")),
        users.map(|users| format!("; it is open to {users} of the users")),
        (terms.idle_limit_ms > 0).then(|| {
            format!(
                "; GPUs may be idle for {}",
                exact_duration(terms.idle_limit_ms)
            )
        }),
        (terms.min_run_ms > 0).then(|| {
            format!(
                "; jobs run for {} before they are preempted",
                exact_duration(terms.min_run_ms)
            )
        }),
        terms
            .max_delay_ms
            .map(|ms| format!("; later jobs delay one by at most {}", exact_duration(ms))),
        match terms.share_gpus {
            Sharing::Off => None,
            Sharing::User => Some("; jobs of one user share GPUs".to_owned()),
            Sharing::All => Some("; jobs of all users share GPUs".to_owned()),
        },
    ];
    parts.into_iter().flatten().collect()
}
