//! Checks for duplicate execution. Each task of an attempt starts once, except that a late or lost one may be copied to
//! another node. Two epochs of a job may overlap only while a node is isolated, and never if the job's
//! [`LostNodePolicy`] is `fence` or `wait`.

use std::collections::{BTreeMap, BTreeSet};

use berth_state::State;
use berth_types::{AttemptEnd, AttemptPhase, Epoch, JobId, LostNodePolicy, TaskKey};

use super::CheckResult;
use super::tombstones::is_running_orphan;
use crate::machine::{COPY_VARIABLE, SimMachine};
use crate::report::ChaosViolation;

/// Stale tasks must be gone once their node has been in contact with a serving leader for this long.
pub(crate) const RECONCILE_MS: u64 = 5_000;
/// The reconciliation bound while faults are still injected, when a commit may take several elections.
pub(crate) const RECONCILE_UNDER_FAULTS_MS: u64 = 20_000;

/// The ground truth about a machine's contact with the leader.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeaderContact {
    /// When contact with a serving leader began. `None` if there is no contact.
    pub(crate) since_ms: Option<u64>,
}

#[derive(Debug, Default)]
pub(crate) struct DuplicateTaskChecker {
    /// When each process was first seen running although the state no longer allows it to.
    stale_since_ms: BTreeMap<TaskKey, u64>,
}

impl DuplicateTaskChecker {
    /// Checks a process that has just started on machine `number`.
    pub(crate) fn on_spawn(
        &self,
        machines: &[SimMachine],
        number: usize,
        key: TaskKey,
    ) -> CheckResult {
        let launched = machines
            .get(number)
            .and_then(|m| m.keeper.processes.get(&key));
        let is_copy = launched.is_some_and(|p| p.launch.env.contains_key(COPY_VARIABLE));
        let mut earlier_hosts = machines.iter().filter(|host| host.spawned.contains(&key));
        // A copy may itself be lost with its node, and then be copied again.
        let is_allowed = earlier_hosts.all(|host| is_copy && host.number != number);
        ChaosViolation::ensure(
            is_allowed,
            "a task of an attempt is started once, and copied to other nodes only",
            || format!("{key:?} is started again, on machine {number}"),
        )?;

        let rule = launched.map_or(LostNodePolicy::Restart, |process| process.launch.lost_node);
        let live = machines.iter().flat_map(|host| {
            let tasks = host.keeper.processes.keys();
            tasks.map(move |task| (host.number, *task))
        });
        for (machine, other) in live {
            if other.job != key.job || other.epoch == key.epoch {
                continue;
            }
            ChaosViolation::ensure(
                rule == LostNodePolicy::Restart,
                "fence and wait jobs never have two copies",
                || format!("{key:?} starts on machine {number} while {other:?} lives on {machine}"),
            )?;
            ChaosViolation::ensure(
                machine != number,
                "one epoch of a job lives on a node at a time",
                || format!("{key:?} starts on machine {number} beside {other:?}"),
            )?;
        }
        Ok(())
    }

    /// Checks that no stale task survives on a connected node for longer than `bound_ms` plus its job's grace and drain
    /// periods.
    pub(crate) fn check_stale(
        &mut self,
        machines: &[SimMachine],
        contacts: &[LeaderContact],
        state: &State,
        now_ms: u64,
        bound_ms: u64,
    ) -> CheckResult {
        let mut stale = BTreeMap::new();
        for (machine, contact) in machines.iter().zip(contacts) {
            for (key, process) in &machine.keeper.processes {
                if may_still_run(state, *key) {
                    continue;
                }
                let since = self.stale_since_ms.get(key).copied().unwrap_or(now_ms);
                stale.insert(*key, since);
                let Some(contact_ms) = contact.since_ms else {
                    continue;
                };
                let age_ms = now_ms - since.max(contact_ms);
                let draining_job = state
                    .job(key.job)
                    .filter(|job| job.epoch == key.epoch && job.is_draining());
                let drain_ms = draining_job
                    .and_then(|job| job.spec.service.as_ref())
                    .map_or(0, |spec| spec.drain_ms);
                if age_ms > bound_ms + drain_ms + process.launch.grace_ms {
                    let text = format!(
                        "{key:?} lives on machine {} after {age_ms} ms of contact; job is at {:?}",
                        machine.number,
                        state.job(key.job).map(|j| (j.epoch, j.state()))
                    );
                    return Err(ChaosViolation::new(
                        "a stale copy ends soon after contact",
                        text,
                    ));
                }
            }
        }
        self.stale_since_ms = stale;
        Ok(())
    }

    /// Counts the jobs with several live epochs, for the log.
    pub(crate) fn jobs_with_multiple_epochs(machines: &[SimMachine]) -> usize {
        let mut epochs: BTreeMap<JobId, BTreeSet<Epoch>> = BTreeMap::new();
        for key in machines.iter().flat_map(|m| m.keeper.processes.keys()) {
            epochs.entry(key.job).or_default().insert(key.epoch);
        }
        epochs.values().filter(|seen| seen.len() > 1).count()
    }
}

/// Whether the state wants this task to run, or is still waiting for it to end. An evicted task may run until it has
/// checkpointed, for as long as the leaders allow. An eviction that never ends shows up as a healed cluster making no
/// progress.
fn may_still_run(state: &State, key: TaskKey) -> bool {
    // A state that has never heard of the job cannot have decided to stop it.
    if key.job.0 >= state.next_job || is_running_orphan(state, key) {
        return true;
    }
    let attempt = state.job(key.job).and_then(|job| job.attempt.as_ref());
    attempt.is_some_and(|attempt| {
        let may_run = match &attempt.phase {
            AttemptPhase::Starting | AttemptPhase::Running => true,
            AttemptPhase::Stopping(end) => matches!(end, AttemptEnd::Evicted { .. }),
        };
        attempt.epoch == key.epoch && may_run
    })
}
