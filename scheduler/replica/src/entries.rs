//! Committed entries: applied to the state, and what follows from that for callers, agents and the next round.

use berth_raft::{Entry, EntryKind};
use berth_types::{JobId, TaskInventory};

use super::commands::response_to;
use super::leader::Leader;
use super::{Effect, Replica};
use berth_state::apply::{Applied, CommandResult, apply};
use berth_state::codec;
use berth_state::command::{Command, LogEntry};
use berth_state::operations::OperationStep;

impl Replica {
    pub(super) fn on_committed(&mut self, entry: &Entry, out: &mut Vec<Effect>) {
        if entry.kind == EntryKind::Membership
            && let Err(error) = self.raft.apply_membership(entry)
        {
            self.stop(error.to_string(), out);
            return;
        }
        if !entry.data.is_empty() {
            match codec::decode_entry(&entry.data) {
                Ok(log_entry) => self.apply_entry(entry.index, &log_entry, out),
                Err(error) => {
                    let index = entry.index;
                    self.stop(
                        format!(
                            "log entry {index} cannot be read, is this binary too old? {error}"
                        ),
                        out,
                    );
                    return;
                }
            }
        }
        self.applied = entry.index;
        self.raft.on_applied(entry.index);
        if entry.kind == EntryKind::Membership {
            self.tell_peers(out);
        }
        self.check_entry(entry.index);
    }

    fn apply_entry(&mut self, index: u64, entry: &LogEntry, out: &mut Vec<Effect>) {
        let Applied {
            results,
            events,
            finished,
            touched,
            changes,
        } = apply(&mut self.state, index, entry);
        self.clock.on_applied(self.follows());
        if self.state.cluster_version > self.proposals.version {
            self.proposals.version = self.state.cluster_version;
            // Until now nothing of them could be recorded.
            self.if_leading(|leader| leader.compare_all_copies());
        }
        let has_ends = !finished.is_empty();
        // Both before the answers: who asks for news after an answer is told only of what came later.
        if !finished.is_empty() {
            let layout = codec::layout(self.state.cluster_version);
            out.push(Effect::AppendHistory(finished, layout));
        }
        self.if_leading(|leader| leader.changes.note(&touched, &events));
        if !events.is_empty() {
            out.push(Effect::Publish(events));
        }
        let waiters = self.proposals.take_waiters(entry.tag);
        for (waiter, result) in waiters.into_iter().zip(&results) {
            let Some(waiter) = waiter else { continue };
            let response = response_to(&self.state, &waiter.request, result);
            waiter.origin.respond(response, out);
        }
        for (command, result) in entry.commands.iter().zip(&results) {
            self.on_applied_command(command, out);
            self.if_leading(|leader| leader.on_applied_command(command, result, out));
        }
        self.if_leading(|leader| {
            leader.agents.touch(&touched);
            leader.agents.on_changes(&changes);
            for change in &changes.nodes {
                leader
                    .pools
                    .on_node_changed(&leader.config.pools, leader.state, change);
            }
        });
        if has_ends {
            self.if_leading(|leader| leader.rounds.want_to_learn(leader.now_ms));
        }
    }

    /// What a command means beyond the state, whoever leads.
    fn on_applied_command(&mut self, command: &Command, out: &mut Vec<Effect>) {
        match command {
            Command::Bootstrap { .. }
            | Command::SetMaster { .. }
            | Command::RevokeCertificates { .. } => self.tell_peers(out),
            Command::SetClusterVersion { .. } if self.lead.is_some() => self.reroute(out),
            Command::SetTime { .. } => self.clock.on_set(),
            _ => {}
        }
    }
}

impl Leader<'_> {
    /// What a command means to a leader beyond the state.
    pub(super) fn on_applied_command(
        &mut self,
        command: &Command,
        result: &CommandResult,
        out: &mut Vec<Effect>,
    ) {
        self.agents.on_committed(self.state, command, self.now_ms);
        match (command, result) {
            (Command::ApplyPlan { .. }, CommandResult::Bundles(verdicts)) => {
                self.rounds
                    .on_plan_applied(verdicts.iter().any(Result::is_err));
            }
            (Command::ApplyPlan { .. }, _) => self.rounds.on_plan_applied(true),
            (Command::RegisterNode { spec, .. }, CommandResult::Rejected(why)) => {
                let why = format!("the registration was refused: {why}");
                self.close_session_of(&spec.name, &why, out);
            }
            (Command::RegisterNode { spec, .. }, _) => {
                self.rounds.want();
                self.on_registered(&spec.name, out);
            }
            (Command::RecordOperation(OperationStep::SetInstance(name, _)), _) => {
                self.pools.records.on_applied(name);
            }
            (Command::RecordOrphans(node, tasks), _) => {
                _ = self.on_orphans_recorded(*node, tasks, out)
            }
            (Command::MarkNodeLost { node, .. }, _) => {
                self.rounds.want();
                if let Some(name) = self.state.nodes.get(node).map(|n| n.spec.name.clone()) {
                    let why = "this node was out of contact and counts as lost";
                    self.close_session_of(&name, why, out);
                }
            }
            (Command::RecordTasks { tasks, .. }, _) => {
                // A task that runs frees nothing.
                if tasks
                    .iter()
                    .any(|(_, task)| matches!(task, TaskInventory::Ended(_)))
                {
                    self.rounds.want();
                }
            }
            (Command::SubmitJob { .. } | Command::SubmitWorkflow(_), _) => {
                self.rounds.want_for_arrival()
            }
            (Command::ChangePolicy { .. } | Command::AdvanceTrial { .. }, _) => {
                self.rounds.want_for_policy()
            }
            (Command::RecordCheckpoint { job, .. }, _) => self.on_checkpoint_recorded(*job),
            (Command::RecordUsage(_), _) if !self.state.pending.is_empty() => self.rounds.want(),
            (
                Command::RecordProgress { .. }
                | Command::RecordUsage(_)
                | Command::RecordNotes(_)
                | Command::RecordTurns(_)
                | Command::OpenBackfillWindows(_)
                | Command::RecordCopy { .. }
                | Command::RecordStraggling { .. },
                _,
            ) => {}
            _ => self.rounds.want(),
        }
    }

    fn on_checkpoint_recorded(&mut self, job: JobId) {
        let Some(job) = self.state.job(job) else {
            return;
        };
        let previous = job.checkpoints.get(1);
        let is_first = previous.is_none_or(|previous| previous.epoch != job.epoch);
        if job.saves_on_own_schedule() {
            // Such a job can be preempted or resized only now.
            self.rounds.want_for_policy();
        } else if is_first && !self.config.pools.is_empty() {
            // An attempt's first checkpoint lets a pool consolidate its node.
            self.rounds.want();
        }
    }
}
