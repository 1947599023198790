//! An attempt changes its workers without ending.
//!
//! ```text
//! a plan keeps some tasks --others leave-----------------------------------> forming --Settle--> training
//!                         --new ones are placed--> joining --Admit---------> forming
//! a member is lost --------enough are left---------------------------------> forming
//!                  --------too few: a plan places more--> joining --Admit--> forming
//! ```
//! A generation forms only after the one before has settled. Whatever fails while one forms ends the attempt, and the next one starts
//! from the checkpoint. A newcomer that fails before it is a member costs nothing.

use std::sync::Arc;

use berth_types::{
    AttemptEnd, AttemptPhase, Generation, JobId, Rank, TaskExit, TaskPhase, TaskPlacement,
    TaskRecord, TimeClass,
};

use super::completion::{EXIT_REQUEUE, MAX_NODE_FAULTS};
use crate::apply::Rejection;
use crate::apply::plan::check_kept_places;
use crate::apply::scale::workers_text;
use crate::apply::transition::{Transition, short};
use crate::command::{Eviction, RegroupOrder, RegroupStep, Start};
use crate::{Claim, Job, Tally, milligpu_of};

impl Transition<'_> {
    pub(in crate::apply) fn regroup(&mut self, order: &RegroupOrder) -> Result<(), Rejection> {
        let (id, epoch) = (order.job, order.epoch);
        let stale = Rejection::StaleEpoch { job: id, epoch };
        let job = self.known_job(id)?;
        let is_current = (job.attempt.as_ref()).is_some_and(|attempt| {
            attempt.epoch == epoch && attempt.phase == AttemptPhase::Running
        });
        let own = job.generation();
        if !is_current || own.map_or(0, |own| own.number) != order.generation {
            return Err(stale);
        }
        match (&order.step, own) {
            (RegroupStep::Open { survives }, None) if job.may_regroup() => self.open(id, *survives),
            (RegroupStep::Admit(ready), Some(own))
                if !own.is_forming && !ready.is_empty() && own.joining == *ready =>
            {
                self.admit(id);
            }
            (RegroupStep::Settle { pause_ms }, Some(own)) if own.is_forming => {
                self.settle_generation(id, *pause_ms);
            }
            (RegroupStep::GiveUp(why), Some(_)) => self.give_up_change(id, why),
            _ => return Err(stale),
        }
        self.review(id);
        Ok(())
    }

    fn open(&mut self, id: JobId, survives: bool) {
        let since_ms = self.now();
        if let Some(attempt) = self.state.job_mut(id).and_then(|job| job.attempt.as_mut()) {
            attempt.generation = Some(Box::new(Generation {
                number: 1,
                members: attempt
                    .tasks
                    .iter()
                    .map(|task| task.placement.rank)
                    .collect(),
                survives,
                since_ms,
                ..Generation::default()
            }));
        }
    }

    /// Changes a job's generation, and has all its nodes told.
    fn change(&mut self, id: JobId, change: impl FnOnce(&mut Generation)) {
        let now = self.now();
        let Some(attempt) = self.state.job_mut(id).and_then(|job| job.attempt.as_mut()) else {
            return;
        };
        if let Some(own) = &mut attempt.generation {
            change(own);
            own.since_ms = now;
            let live = (attempt.tasks.iter()).filter(|task| !is_ended(task));
            self.touched.extend(live.map(|task| task.placement.node));
        }
    }

    /// A plan lets go the workers that it does not keep. The job asks for its new size from now on.
    pub(in crate::apply) fn keep_only(&mut self, eviction: &Eviction, start: &Start) {
        let id = eviction.job;
        let before = self.state.job(id).and_then(|job| job.attempt.as_ref());
        let text = format!(
            "goes from {} to {} in place: {}",
            before.map_or(0, |attempt| attempt.size()),
            workers(start.placements.len()),
            short(&eviction.reason)
        );
        self.job_event("job.regrouping", id, &text);
        if let Some(spec) = self.state.next_specs.remove(&id)
            && let Some(job) = self.state.job_mut(id)
        {
            job.spec = spec;
        }
        self.change(id, |own| {
            let is_kept = |rank: &Rank| eviction.keeps.contains(rank);
            own.joining.retain(is_kept);
            (own.members, own.leaving) = own.members.iter().copied().partition(is_kept);
            if !own.leaving.is_empty() {
                form(own);
            }
        });
    }

    /// Starts the tasks for which places were kept, now that those are free.
    pub(in crate::apply) fn join_reserved(&mut self, id: JobId) {
        let Some(reservation) = self.state.reservations.get(&id).cloned() else {
            return;
        };
        if !reservation.joins || !reservation.waits_for.is_empty() {
            return;
        }
        let job = self.state.job(id);
        let holds = job
            .is_some_and(|job| check_kept_places(self.state, job, &reservation.placements).is_ok());
        self.drop_reservation(id);
        if holds {
            self.join(id, &reservation.placements);
            self.state.review_loan(id);
        }
    }

    fn join(&mut self, id: JobId, places: &[TaskPlacement]) {
        let now = self.now();
        let state = &mut *self.state;
        let Some(job) = state.jobs.get_mut(&id).map(Arc::make_mut) else {
            return;
        };
        let first = job
            .attempt
            .as_ref()
            .map_or(0, |attempt| attempt.tasks.len());
        let ranks = (u32::try_from(first).unwrap_or(u32::MAX)..).map(Rank);
        let mut new = Vec::new();
        for (place, rank) in places.iter().zip(ranks) {
            let placement = TaskPlacement {
                rank,
                ..place.clone()
            };
            let claim = Claim::of(job, &placement);
            if let Some(node) = state.nodes.get_mut(&claim.node).map(Arc::make_mut) {
                node.take_task(id, claim);
            }
            let phase = TaskPhase::Assigned;
            if let Some(attempt) = &mut job.attempt {
                attempt.tasks.push(TaskRecord { placement, phase });
            }
            new.push(rank);
        }
        job.tally = Tally::of(job);
        let milligpu = milligpu_of(places);
        state.queue_uses(id, milligpu, 0);
        self.account(id, |account, now| account.join(now, milligpu));
        self.change(id, |own| {
            if own.joining.is_empty() {
                own.joining_ms = now;
            }
            own.joining.extend(new);
        });
    }

    fn admit(&mut self, id: JobId) {
        let Some((job, own)) = self
            .state
            .job(id)
            .and_then(|job| Some((job, job.generation()?)))
        else {
            return;
        };
        let each = job.only_gang().map_or(0, |group| group.resources.milligpu);
        let (from_ms, milligpu) = (own.joining_ms, u64::from(each) * own.joining.len() as u64);
        self.account(id, |account, now| account.on_joined(now, from_ms, milligpu));
        self.change(id, |own| {
            own.newcomers = u32::try_from(own.joining.len()).unwrap_or(u32::MAX);
            own.members.append(&mut own.joining);
            form(own);
        });
    }

    fn settle_generation(&mut self, id: JobId, pause_ms: u64) {
        let attempt = self.state.job(id).and_then(|job| job.attempt.as_ref());
        let is_final = attempt.is_some_and(|attempt| attempt.workers().any(is_ended));
        if is_final {
            self.drop_joins(id);
        }
        let mut text = String::new();
        self.change(id, |own| {
            if own.loss.take().is_none() {
                own.pause_ms = Some(pause_ms);
            }
            (own.is_forming, own.newcomers) = (false, 0);
            own.leaving.clear();
            if is_final {
                own.is_final = true;
                own.joining.clear();
            }
            text = format!(
                "trains with {} as generation {}, after a pause of {pause_ms} ms",
                workers(own.members.len()),
                own.number
            );
        });
        if let Some(job) = self.state.job_mut(id) {
            job.failed_regroups = 0;
        }
        self.job_event("job.regrouped", id, &text);
        self.account(id, |account, now| {
            account.spend(now, now.saturating_sub(pause_ms), TimeClass::Startup)
        });
    }

    fn give_up_change(&mut self, id: JobId, why: &str) {
        let Some(own) = self.state.job(id).and_then(|job| job.generation()) else {
            return;
        };
        if own.is_forming || own.loss.is_some() {
            let reason = format!("it could not regroup: {}", short(why));
            self.restart_instead(id, AttemptEnd::Evicted { reason });
        } else if !own.joining.is_empty() {
            self.stop_growing(id, why);
        }
    }

    /// Ends an attempt in the middle of a change. If that began with a loss, the loss is the cause, and is charged once.
    fn restart_instead(&mut self, id: JobId, end: AttemptEnd) {
        let Some(job) = self.state.job_mut(id) else {
            return;
        };
        let loss = job.generation().and_then(|own| own.loss.clone());
        match &loss {
            Some(end) if is_own_failure(job, end) => job.restarts = job.restarts.saturating_sub(1),
            Some(_) => job.node_faults = job.node_faults.saturating_sub(1),
            None if matches!(end, AttemptEnd::NodeLost { .. }) => {}
            None => job.failed_regroups = job.failed_regroups.saturating_add(1),
        }
        if job.only_restarts() {
            let text = "restarts for every change from now on: two in a row have failed in place";
            self.job_event("job.not_regrouped", id, text);
        }
        self.stop(id, loss.unwrap_or(end));
    }

    fn stop_growing(&mut self, id: JobId, why: &str) {
        self.drop_joins(id);
        self.change(id, |own| {
            own.joining.clear();
            own.is_full = true;
        });
        let text = format!("takes no more workers in place: {}", short(why));
        self.job_event("job.not_regrouped", id, &text);
    }

    pub(in crate::apply) fn drop_joins(&mut self, id: JobId) {
        if self
            .state
            .reservations
            .get(&id)
            .is_some_and(|kept| kept.joins)
        {
            self.drop_reservation(id);
        }
    }

    /// A task has ended badly. True if that is dealt with.
    pub(super) fn regroup_without(&mut self, id: JobId, rank: Rank, end: &AttemptEnd) -> bool {
        let Some((job, own)) = self
            .state
            .job(id)
            .and_then(|job| Some((job, job.generation()?)))
        else {
            return false;
        };
        let task = job
            .attempt
            .as_ref()
            .and_then(|attempt| attempt.tasks.get(rank.0 as usize));
        if own.is_rid_of(rank) || (own.survives && own.leaving.contains(&rank)) {
            return true;
        }
        if !task.is_some_and(is_ended) {
            return false;
        }
        let why = self.why_lost(job, rank, end);
        if own.joining.contains(&rank) {
            match end {
                AttemptEnd::NodeLost { .. } => {
                    self.change(id, |own| own.joining.retain(|r| *r != rank))
                }
                _ => self.stop_growing(id, &why),
            }
            return true;
        }
        if !can_lose(job, own, end) {
            let is_changing = own.is_forming || own.loss.is_some();
            if is_changing {
                self.restart_instead(id, end.clone());
            }
            return is_changing;
        }
        if own.loss.is_none() {
            self.charge(id, end);
        }
        self.job_event("job.regrouping", id, &format!("goes on in place: {why}"));
        self.change(id, |own| {
            own.members.retain(|member| *member != rank);
            own.loss.get_or_insert_with(|| end.clone());
        });
        true
    }

    fn charge(&mut self, id: JobId, end: &AttemptEnd) {
        match self.state.job_mut(id) {
            Some(job) if is_own_failure(job, end) => job.restarts += 1,
            Some(job) => job.node_faults += 1,
            None => {}
        }
    }

    fn why_lost(&self, job: &Job, rank: Rank, end: &AttemptEnd) -> String {
        match end {
            AttemptEnd::NodeLost { node } => {
                format!("task {rank} was lost with node {}", self.node_name(*node))
            }
            AttemptEnd::Failed { code, reason, .. } if reason.is_empty() => {
                format!("task {rank} exited {code}")
            }
            AttemptEnd::Failed { reason, .. } => format!("task {rank} has failed: {reason}"),
            _ => self.why_ended(job.id, end),
        }
    }

    /// A task has exited 0.
    pub(super) fn member_done(&mut self, id: JobId, rank: Rank) {
        let Some((job, own)) = self
            .state
            .job(id)
            .and_then(|job| Some((job, job.generation()?)))
        else {
            return;
        };
        if !runs(job) || own.is_final || own.position(rank).is_none() {
            return;
        }
        let why = format!("task {rank} has ended before it has trained");
        if own.joining.contains(&rank) {
            return self.stop_growing(id, &why);
        }
        // A short rest of the training may be over before the generation is known to have settled.
        if own.loss.is_some() {
            return self.restart_instead(id, AttemptEnd::Evicted { reason: why });
        }
        let is_holder = own.holds_state(rank);
        self.drop_joins(id);
        self.change(id, |own| {
            own.joining.clear();
            if is_holder {
                own.members
                    .truncate(own.members.len() - own.newcomers as usize);
                (own.newcomers, own.is_forming, own.is_final) = (0, false, true);
                own.leaving.clear();
            }
        });
    }

    /// What follows from all that an entry has done to the attempt's tasks.
    pub(super) fn review_generation(&mut self, id: JobId) {
        let Some((job, own)) = self
            .state
            .job(id)
            .and_then(|job| Some((job, job.generation()?)))
        else {
            return;
        };
        if !runs(job) {
            return;
        }
        let (epoch, has_vacated) = (job.epoch, !job.has_outsiders() && !job.is_asked_to_save());
        let are_enough = job.trains_with(own.members.len());
        if own.loss.is_some() && !own.is_forming && are_enough {
            self.change(id, form);
        }
        if has_vacated {
            self.vacated(id, epoch);
        }
    }
}

fn form(own: &mut Generation) {
    own.number += 1;
    own.is_forming = true;
}

/// True if the others can go on without a member that has ended so.
fn can_lose(job: &Job, own: &Generation, end: &AttemptEnd) -> bool {
    let is_charged = own.loss.is_some();
    let is_affordable = match end {
        AttemptEnd::Failed { code, .. } if is_own_failure(job, end) => {
            *code != EXIT_REQUEUE && (is_charged || job.restarts < job.spec.restart.max_restarts)
        }
        _ => job.node_faults < MAX_NODE_FAULTS,
    };
    let is_steady = !own.is_forming && !own.is_final && job.fencing.is_none();
    is_affordable && is_steady && own.survives && own.members.len() > 1
}

/// True if the loss of a member counts towards `max_restarts`. One that started from a standby counts like a node's fault.
fn is_own_failure(job: &Job, end: &AttemptEnd) -> bool {
    let AttemptEnd::Failed { code, reason, .. } = end else {
        return false;
    };
    *code == EXIT_REQUEUE || !(job.has_failed_warm() && reason.contains(TaskExit::WARM_START))
}

fn runs(job: &Job) -> bool {
    (job.attempt.as_ref()).is_some_and(|attempt| attempt.phase == AttemptPhase::Running)
}

fn is_ended(task: &TaskRecord) -> bool {
    matches!(task.phase, TaskPhase::Ended { .. })
}

fn workers(count: usize) -> String {
    let count = u32::try_from(count).unwrap_or(u32::MAX);
    workers_text(&(count..=count))
}
