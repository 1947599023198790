//! A digest of a run's submissions, placements, evictions and task state changes, with their virtual times. It ignores
//! message texts and the order within a millisecond.
//!
//! The fast and full modes both compute it, and must agree when there are no latencies and no faults.

use std::collections::BTreeSet;

use berth_state::command::{Command, PlanBundle};
use berth_types::{Epoch, JobId, TaskInventory, TaskKey};

use crate::StableHasher;

#[derive(Debug, Default)]
pub(crate) struct RunDigest {
    hasher: StableHasher,
    now_ms: u64,
    /// Hashes of the events at `now_ms`, which are sorted before they are added.
    pending: Vec<u64>,
    /// Tasks already reported as running.
    started: BTreeSet<TaskKey>,
    ended: BTreeSet<TaskKey>,
    evicted: BTreeSet<(JobId, Epoch)>,
}

impl RunDigest {
    /// Adds a command. `now_ms` must never decrease.
    pub(crate) fn on_command(&mut self, now_ms: u64, command: &Command) {
        if now_ms != self.now_ms {
            self.flush();
            self.now_ms = now_ms;
        }
        self.record_command(command);
    }

    fn record_command(&mut self, command: &Command) {
        match command {
            Command::SubmitJob { spec, .. } => {
                self.record(&[1, StableHasher::hash_bytes(spec.name.as_bytes())]);
            }
            Command::ApplyPlan { bundles, .. } => {
                bundles.iter().for_each(|bundle| self.on_bundle(bundle));
            }
            Command::RecordTasks { node, tasks } => {
                tasks
                    .iter()
                    .for_each(|(key, status)| self.on_task(node.0.into(), *key, status));
            }
            Command::RejectJob { job, .. } => self.record(&[5, job.0]),
            Command::CancelJob { job, .. } => self.record(&[6, job.0]),
            Command::ExpireAttempt { job, epoch } => self.record(&[7, job.0, u64::from(epoch.0)]),
            Command::MarkNodeLost { node, .. } => self.record(&[8, u64::from(node.0)]),
            Command::ScaleJob { job, .. } => self.record(&[9, job.0]),
            Command::SubmitWorkflow(order) => self.record(&[11, order.workflow.jobs.len() as u64]),
            Command::ChangeJob(order) => self.record(&[10, order.job.0]),
            // Cluster set-up and bookkeeping are not part of the digest.
            Command::Bootstrap { .. }
            | Command::ChangeSecret(_)
            | Command::RecordSupply(_)
            | Command::RegisterNode { .. }
            | Command::FenceNode { .. }
            | Command::SetDrain { .. }
            | Command::RecordCheckpoint { .. }
            | Command::RejectCheckpoint { .. }
            | Command::RecordFreshStart { .. }
            | Command::RecordProgress { .. }
            | Command::SetMaster { .. }
            | Command::SetClusterVersion { .. }
            | Command::IssueCertificate { .. }
            | Command::RevokeCertificates { .. }
            | Command::RecordHealth { .. }
            | Command::OrderHealth { .. }
            | Command::ReviewHealth { .. }
            | Command::SetQueue { .. }
            | Command::ApplyConfig(..)
            | Command::RenewWindows
            | Command::RecordOperation(_)
            | Command::DeleteQueue { .. }
            | Command::SetWindow(_)
            | Command::DeleteWindow(_)
            | Command::RecordPods(_)
            | Command::RecordTurns(_)
            | Command::OpenBackfillWindows(_)
            | Command::MoveJobs(_)
            | Command::OrderNode(..)
            | Command::ResealScript(_)
            | Command::RecordOrphans(..)
            | Command::WithdrawEviction { .. }
            | Command::RecordCopy { .. }
            | Command::RecordPace { .. }
            | Command::RecordStraggling { .. }
            | Command::ChangePolicy { .. }
            | Command::DemotePolicy { .. }
            | Command::Speculate { .. }
            | Command::RecordUsage(_)
            | Command::RecordNotes(_)
            | Command::Serve(_)
            | Command::RecordFigures(_)
            | Command::Regroup(_)
            | Command::OrderMessages(_)
            | Command::AdvanceTrial { .. }
            | Command::SetTime { .. } => {}
        }
    }

    /// The digest of all commands so far.
    pub(crate) fn hash(&mut self) -> u64 {
        self.flush();
        self.hasher.value()
    }

    fn on_bundle(&mut self, bundle: &PlanBundle) {
        for eviction in &bundle.evictions {
            self.evicted.insert((eviction.job, eviction.epoch));
            self.record(&[2, eviction.job.0, u64::from(eviction.epoch.0)]);
        }
        // In a bundle with evictions, starts are only nominations and happen later.
        for start in bundle.starts.iter().filter(|_| bundle.evictions.is_empty()) {
            let port = u64::from(start.master_port);
            let mut words = vec![3, start.job.0, u64::from(start.epoch.0), port];
            for task in &start.placements {
                words.push(u64::from(task.node.0));
                let shares = task.gpus.iter();
                words.extend(shares.map(|s| u64::from(s.gpu) << 32 | u64::from(s.milligpu)));
            }
            self.record(&words);
        }
    }

    fn on_task(&mut self, node: u64, key: TaskKey, status: &TaskInventory) {
        let code = match status {
            TaskInventory::Preparing => return,
            TaskInventory::Running { .. } if self.started.insert(key) => 0,
            TaskInventory::Ended(exit) if self.ended.insert(key) => {
                let evicted = self.evicted.contains(&(key.job, key.epoch));
                1 + u64::from(!evicted && exit.code != 0)
            }
            // Agents repeat their reports.
            TaskInventory::Running { .. } | TaskInventory::Ended(_) => return,
        };
        let epoch = u64::from(key.epoch.0);
        let rank = u64::from(key.rank.0);
        self.record(&[4, node, key.job.0, epoch, rank, code]);
    }

    fn record(&mut self, words: &[u64]) {
        let mut hasher = StableHasher::default();
        words.iter().for_each(|word| hasher.add_word(*word));
        self.pending.push(hasher.value());
    }

    fn flush(&mut self) {
        if self.pending.is_empty() {
            return;
        }
        self.pending.sort_unstable();
        self.hasher.add_word(self.now_ms);
        for event in self.pending.drain(..) {
            self.hasher.add_word(event);
        }
    }
}
