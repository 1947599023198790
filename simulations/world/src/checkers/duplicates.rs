//! Copies: a task of an attempt starts once, and a late or lost one again elsewhere; two epochs of a job live at once only across isolation, and those of
//! `fence` and `wait` jobs never.

use std::collections::BTreeMap;

use berth_state::State;
use berth_types::{AttemptEnd, AttemptPhase, JobId, LostNodeRule, TaskKey};

use super::Checked;
use crate::machine::{COPY, Machine};
use crate::report::Violation;

/// After this long in contact with a serving leader, nothing stale lives on a node any more.
pub(crate) const RECONCILE_MS: u64 = 5_000;
/// The same while faults are still injected: commits may take several elections.
pub(crate) const RECONCILE_UNDER_FAULTS_MS: u64 = 20_000;

/// Machines' contact with the leader, as the world sees it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Contact {
    /// Since when the machine is in contact with a serving leader, if it is.
    pub(crate) since_ms: Option<u64>,
}

/// Looks at processes.
#[derive(Debug, Default)]
pub(crate) struct Copies {
    /// Since when live tasks have been stale.
    stale: BTreeMap<TaskKey, u64>,
}

impl Copies {
    /// A process was started on machine `number`.
    pub(crate) fn on_spawn(&self, machines: &[Machine], number: usize, key: TaskKey) -> Checked {
        let launched = machines
            .get(number)
            .and_then(|m| m.keeper.processes.get(&key));
        let is_copy = launched.is_some_and(|p| p.launch.env.contains_key(COPY));
        let before = machines.iter().filter(|m| m.spawned.contains(&key));
        let (here, elsewhere): (Vec<_>, Vec<_>) = before.partition(|m| m.number == number);
        // A copy is lost with its node at times, and then there is another one.
        let once = here.is_empty() && (is_copy || elsewhere.is_empty());
        Violation::unless(
            once,
            "a task of an attempt is started once, and copied to other nodes only",
            || format!("{key:?} is started again, on machine {number}"),
        )?;
        let others = machines.iter().flat_map(|m| {
            let of_job = move |k: &&TaskKey| k.job == key.job && k.epoch != key.epoch;
            m.keeper
                .processes
                .keys()
                .filter(of_job)
                .map(move |k| (m.number, *k))
        });
        let rule = machines
            .get(number)
            .and_then(|m| m.keeper.processes.get(&key))
            .map_or(LostNodeRule::Restart, |p| p.launch.lost_node);
        for (machine, other) in others {
            Violation::unless(
                rule == LostNodeRule::Restart,
                "fence and wait jobs never have two copies",
                || format!("{key:?} starts on machine {number} while {other:?} lives on {machine}"),
            )?;
            Violation::unless(
                machine != number,
                "one epoch of a job lives on a node at a time",
                || format!("{key:?} starts on machine {number} beside {other:?}"),
            )?;
        }
        Ok(())
    }

    /// Nothing stale lives for long on a node in contact. `bound_ms` is how long it may, beyond the job's grace and drain.
    pub(crate) fn on_look(
        &mut self,
        machines: &[Machine],
        contacts: &[Contact],
        state: &State,
        now_ms: u64,
        bound_ms: u64,
    ) -> Checked {
        let mut stale = BTreeMap::new();
        for (machine, contact) in machines.iter().zip(contacts) {
            for (key, process) in &machine.keeper.processes {
                if is_current(state, *key) {
                    continue;
                }
                let since = self.stale.get(key).copied().unwrap_or(now_ms);
                stale.insert(*key, since);
                let Some(contact) = contact.since_ms else {
                    continue;
                };
                let age = now_ms - since.max(contact);
                let drains = state
                    .job(key.job)
                    .filter(|job| job.epoch == key.epoch && job.drains());
                let drain_ms = drains
                    .and_then(|job| job.spec.service.as_ref())
                    .map_or(0, |spec| spec.drain_ms);
                if age > bound_ms + drain_ms + process.launch.grace_ms {
                    let text = format!(
                        "{key:?} lives on machine {} after {age} ms of contact; job is at {:?}",
                        machine.number,
                        state.job(key.job).map(|j| (j.epoch, j.state()))
                    );
                    return Err(Violation::new("a stale copy ends soon after contact", text));
                }
            }
        }
        self.stale = stale;
        Ok(())
    }

    /// Jobs with several live epochs, for the log.
    pub(crate) fn doubled(machines: &[Machine]) -> usize {
        let mut epochs: BTreeMap<JobId, Vec<u32>> = BTreeMap::new();
        for key in machines.iter().flat_map(|m| m.keeper.processes.keys()) {
            let seen = epochs.entry(key.job).or_default();
            if !seen.contains(&key.epoch.0) {
                seen.push(key.epoch.0);
            }
        }
        epochs.values().filter(|seen| seen.len() > 1).count()
    }
}

/// True if the state wants this task, or is still waiting for its end. An evicted one may go on until it has saved, for as
/// long as its leaders give it; that evictions end is what a healed cluster's progress depends on.
fn is_current(state: &State, key: TaskKey) -> bool {
    if key.job.0 >= state.next_job || super::tombstones::is_running_orphan(state, key) {
        return true;
    }
    let attempt = state.job(key.job).and_then(|job| job.attempt.as_ref());
    attempt.is_some_and(|a| {
        let may_run = match &a.phase {
            AttemptPhase::Starting | AttemptPhase::Running => true,
            AttemptPhase::Stopping(end) => matches!(end, AttemptEnd::Evicted { .. }),
        };
        a.epoch == key.epoch && may_run
    })
}
