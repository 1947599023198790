//! Rules of queues. They hold from the next start on: nobody is stopped because a limit was lowered.

use std::sync::Arc;

use berth_types::units::counted;
use berth_types::units::exact_duration;
use berth_types::{
    DEFAULT_QUEUE, JobId, MILLI, NO_LIMIT, QueueChange, QueueRules, QueueTerms, Sharing,
};

use crate::apply::Rejection;
use crate::apply::transition::Transition;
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
            .terms
            .get(name)
            .map(|terms| QueueTerms::clone(terms));
        let before = before.unwrap_or_default();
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
        self.put_rules(name, rules);
        let text = format!("queue {name} {}{}", rules_text(&rules), terms_text(&terms));
        if terms.is_default {
            self.leave_default_to(name);
        }

        match terms == QueueTerms::default() {
            true => self.state.terms.remove(name),
            false => self.state.terms.insert(name.into(), Arc::new(terms)),
        };
        if !self.state.has_fair_share(name) {
            self.forget_shares(name);
        }
        self.event("queue.set", None, None, text);
        Ok(())
    }

    /// `default` takes the jobs of a queue that is deleted; itself it only gets the usual rules again.
    pub(in crate::apply) fn delete_queue(&mut self, name: &str) -> Result<(), Rejection> {
        let known = rules_of(self.state, name);
        let known = known.ok_or_else(|| Rejection::NoSuchQueue(name.to_owned()))?;
        let had_terms = self.state.terms.remove(name).is_some();
        self.forget_shares(name);
        if name != DEFAULT_QUEUE {
            self.state.queues.remove(name);
            self.state.regroup_jobs();
            self.keep_within_limits();
        } else if known == QueueRules::default() && !had_terms {
            return Ok(());
        } else {
            self.put_rules(name, QueueRules::default());
        }
        let text = format!("the settings of queue {name} are deleted");
        self.event("queue.deleted", None, None, text);
        Ok(())
    }

    /// Only one queue takes the jobs that name none.
    fn leave_default_to(&mut self, name: &str) {
        let mut all = self.state.terms.iter();
        let other = all.find(|(own, terms)| terms.is_default && ***own != *name);
        if let Some((other, terms)) =
            other.map(|(own, terms)| (Arc::clone(own), QueueTerms::clone(terms)))
        {
            let terms = QueueTerms {
                is_default: false,
                ..terms
            };
            match terms == QueueTerms::default() {
                true => self.state.terms.remove(&other),
                false => self.state.terms.insert(other, Arc::new(terms)),
            };
        }
    }

    fn forget_shares(&mut self, name: &str) {
        let users = Vec::from_iter(
            self.state
                .averages(name, 0)
                .map(|(user, _)| user.to_owned()),
        );
        for user in users {
            self.state.shares.remove(&(Arc::from(name), user));
        }
    }

    fn put_rules(&mut self, name: &str, rules: QueueRules) {
        let now = self.now();
        let queues = &mut self.state.queues;
        let is_new = !queues.contains_key(name);
        for missing in [DEFAULT_QUEUE, name] {
            if !queues.contains_key(missing) {
                queues.insert(Arc::from(missing), Queue::new(now));
            }
        }
        if let Some(queue) = queues.get_mut(name) {
            queue.rules = rules;
        }
        if is_new {
            self.state.regroup_jobs();
        }
        self.keep_within_limits();
    }

    /// What runs goes on. What is kept for jobs of a queue that is at its limit now could never start, so it is let go.
    fn keep_within_limits(&mut self) {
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
