//! Updates of a job's settings.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::{Amendment, Dependency, JobChange, JobSpec};

/// Changes to a job that take effect together or not at all. What is `None` stays.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobUpdate {
    /// What can change at any time.
    pub amendment: Option<Amendment>,
    /// What can change only while the job is pending.
    pub revision: Option<Revision>,
    /// The time limit, also of the current attempt; 0 lifts it.
    pub time_limit_ms: Option<u64>,
    /// How many elements of an array may run at a time; 0 lifts the limit.
    pub array_limit: Option<u32>,
    /// Masters vouch that an admin asks, who may give a running job more time and exceed its queue's time limit.
    pub by_admin: bool,
}

impl JobUpdate {
    /// With those of the two that change something.
    pub fn of(amendment: Amendment, revision: Revision) -> Self {
        Self {
            amendment: Some(amendment).filter(|amendment| *amendment != Amendment::default()),
            revision: Some(revision).filter(|revision| *revision != Revision::default()),
            ..Self::default()
        }
    }

    /// Changes a spec. Its queues are not resolved.
    pub fn apply(&self, spec: &mut JobSpec) {
        self.amendment
            .iter()
            .for_each(|amendment| amendment.apply(spec));
        self.revision
            .iter()
            .for_each(|revision| revision.apply(spec));
        if let Some(limit_ms) = self.time_limit_ms {
            spec.time_limit_ms = limit_ms;
            if let Some(requested) = &mut spec.requested {
                Arc::make_mut(requested).default_time = false;
            }
        }
    }
}

/// A time limit as users give it, in milliseconds. Clients work out the total, so that a repeated call adds nothing twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NewTimeLimit {
    /// The total; 0 for none.
    Whole(u64),
    /// Added to the present limit.
    More(u64),
    /// Taken from it.
    Less(u64),
}

impl NewTimeLimit {
    /// The total; `None` if there is no limit to add to or take from.
    pub fn after(self, before_ms: u64) -> Option<u64> {
        match self {
            Self::Whole(ms) => Some(ms),
            _ if before_ms == 0 => None,
            Self::More(ms) => Some(before_ms.saturating_add(ms)),
            Self::Less(ms) => Some(before_ms.saturating_sub(ms).max(1)),
        }
    }
}

impl JobChange {
    /// The update that it stands for, if it changes settings.
    pub fn as_update(&self) -> Option<JobUpdate> {
        let mut update = JobUpdate::default();
        match self {
            Self::Update(whole) => update.clone_from(whole),
            Self::Amend(amendment) => update.amendment = Some(amendment.clone()),
            Self::Revise(revision) => update.revision = Some(Revision::clone(revision)),
            Self::Limit(limit) => update.array_limit = Some(*limit),
            Self::TimeLimit { limit_ms, by_admin } => {
                (update.time_limit_ms, update.by_admin) = (Some(*limit_ms), *by_admin)
            }
            _ => return None,
        }
        Some(update)
    }
}

/// What of a job without an attempt is to be different. What is `None` stays.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revision {
    /// What it waits for, in the place of all that it did.
    pub after: Option<Conditions>,
    /// Not before this time; at once if 0.
    pub begin_ms: Option<u64>,
    /// Its queue.
    pub queue: Option<String>,
    /// Who pays.
    pub account: Option<String>,
    /// Its class of service.
    pub qos: Option<String>,
    /// Nodes that none of its groups may have.
    pub exclude_nodes: Option<Vec<String>>,
    /// The job as the leader has admitted it anew, if [`Self::moves`]. No caller sets it.
    pub admitted: Option<Arc<JobSpec>>,
    /// With `queue`: [`Booking::other_queues`](crate::Booking::other_queues).
    #[serde(default)]
    pub other_queues: Vec<String>,
    /// The owner's Unix groups as a master has just looked them up. No caller sets it.
    #[serde(default)]
    pub unix_groups: Option<Vec<String>>,
}

/// Jobs that come first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Conditions {
    /// [`StartRules::after`](crate::StartRules::after).
    pub jobs: Vec<Dependency>,
    /// [`StartRules::one_of`](crate::StartRules::one_of).
    pub one_of: bool,
    /// [`StartRules::delay_ms`](crate::StartRules::delay_ms).
    pub delay_ms: u64,
}

impl Revision {
    /// True if the job may come to other nodes, or under other terms.
    pub fn moves(&self) -> bool {
        self.queue.is_some()
            || self.account.is_some()
            || self.qos.is_some()
            || self.exclude_nodes.is_some()
    }

    /// Makes it so.
    pub fn apply(&self, spec: &mut JobSpec) {
        if let Some(after) = &self.after {
            spec.starts.after.clone_from(&after.jobs);
            (spec.starts.one_of, spec.starts.delay_ms) = (after.one_of, after.delay_ms);
        }
        spec.starts.begin_ms = self.begin_ms.unwrap_or(spec.starts.begin_ms);
        if let Some(groups) = &self.unix_groups {
            (Arc::make_mut(spec.clearance.get_or_insert_default()).groups).clone_from(groups);
        }
        if let Some(account) = &self.account {
            (Arc::make_mut(spec.booking.get_or_insert_default()).account).clone_from(account);
        }
        if let Some(qos) = &self.qos {
            (Arc::make_mut(spec.booking.get_or_insert_default()).qos).clone_from(qos);
        }
        if let Some(queue) = &self.queue {
            spec.queue.clone_from(queue);
            spec.components_mut()
                .iter_mut()
                .for_each(|component| component.queue.clear());
            if let Some(requested) = spec.requested.as_mut().map(Arc::make_mut) {
                requested.queue.clone_from(queue);
                requested
                    .groups
                    .iter_mut()
                    .for_each(|group| group.queue.clear());
                if spec.has_several_queues() || !self.other_queues.is_empty() {
                    Arc::make_mut(spec.booking.get_or_insert_default())
                        .other_queues
                        .clone_from(&self.other_queues);
                }
            }
        }
        if let Some(nodes) = &self.exclude_nodes {
            (spec.groups.iter_mut()).for_each(|group| group.exclude_nodes.clone_from(nodes));
        }
        if let Some(admitted) = &self.admitted {
            take_place(spec, admitted);
        }
    }
}

/// Only what admission decides: other changes may have come between the leader's look and the log.
fn take_place(spec: &mut JobSpec, admitted: &JobSpec) {
    spec.queue.clone_from(&admitted.queue);
    if spec.time_limit_ms == 0 {
        spec.time_limit_ms = admitted.time_limit_ms;
    }
    for (own, new) in spec.groups.iter_mut().zip(&admitted.groups) {
        own.nodes.clone_from(&new.nodes);
        own.node_labels.clone_from(&new.node_labels);
        if own.layout.is_some() {
            (own.layout, own.resources) = (new.layout.clone(), new.resources.clone());
            (own.min_workers, own.max_workers) = (new.min_workers, new.max_workers);
        }
    }
}
