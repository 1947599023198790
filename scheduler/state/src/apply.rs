//! What a committed command does to the replicated state.
//!
//! [`apply`] is total and deterministic: integers only, no clock, no panic on any input. It never trusts the command:
//! whatever a leader planned, an agent said or a client sent is checked against the state first, and a command (or one
//! bundle of a plan) that does not hold is refused whole with a typed [`Rejection`] and leaves the state as it was.
//!
//! ```text
//!             Start              every task runs             every task exited 0
//!  pending ----------> Starting -----------------> Running -----------------------> finished: completed
//!     ^                   |                           |
//!     |                   |  a task fails, a node is  |
//!     |                   |  lost, cancel, evict, ... |
//!     |                   v                           |
//!     |                Stopping <---------------------'
//!     |                   | every task is gone
//!     |                   |-- cancelled, timed out, out of restarts --------------> finished
//!     `-- restart, requeue, evicted, node lost, not started
//! ```
//!
//! Beside this, an attempt with tasks on a lost node may be waiting for that node (shown as `Fencing`); see `attempts::fencing`.
//!
//! One file per family of commands, in `jobs`, `attempts`, `services`, `nodes` and `cluster`; all of them are methods of `Transition`.
//! `plan` checks what a leader planned. What decides how an attempt's end continues is in one place, `attempts::settle`.
//!
//! The rules here, those of [`JobSpec::faults_at`](berth_types::JobSpec::faults_at) included, are part of the log's
//! meaning: masters of different versions must apply alike, so a changed rule is opened by
//! [`Command::SetClusterVersion`], never by the binary.

mod attempts;
mod cluster;
mod jobs;
mod nodes;
mod plan;
mod rejection;
mod services;
mod transition;

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_types::{Event, JobId, NodeId};

pub use attempts::checkpoint_copies::MAX_HOLDERS;
pub use attempts::completion::{EXIT_REQUEUE, MAX_NODE_FAULTS, MAX_REQUEUES, MAX_START_FAULTS};
pub use attempts::nominations::MAX_RESERVATIONS;
pub use cluster::certificates::{
    MAX_CERTIFICATES, MAX_LIFETIME_MS, MAX_REVOCATIONS, MAX_TOKENS, REVOKED_FOR_MS,
};
pub use cluster::node_reservations::MAX_WINDOWS;
pub use cluster::queues::MAX_QUEUES;
pub use cluster::rollout::{MAX_ARTIFACTS, MAX_STAGES};
pub use cluster::secrets::MAX_SECRETS;
pub use cluster::time::EARLIEST_MS;
pub use jobs::idempotency::key_time_ms;
pub use jobs::scale;
pub use jobs::submit::MAX_UNFINISHED;
pub use nodes::membership::MAX_NODES;
pub use plan::PlanFault;
pub use plan::check_place;
pub use rejection::Rejection;

use crate::command::{Command, LogEntry};
use crate::{Changes, FinishedJob, State};
use transition::Transition;

/// What an entry did.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Applied {
    /// One for each of the entry's commands, in order.
    pub results: Vec<CommandResult>,
    /// What happened, in order; also in [`State::events`].
    pub events: Vec<Arc<Event>>,
    /// Jobs that left the state for the history, by sequence number.
    pub finished: Vec<FinishedJob>,
    /// Nodes whose desired tasks changed: some were placed there, must stop, or are gone.
    pub touched: BTreeSet<NodeId>,
    /// The jobs and nodes that it has written to.
    pub changes: Changes,
}

/// What a command did.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommandResult {
    /// Carried out, or nothing was left to do.
    Done,
    /// To [`Command::SubmitJob`] and [`Command::SubmitWorkflow`].
    Submitted {
        /// The job's id; of a workflow, the smallest.
        job: JobId,
        /// True if this key had been used for it before.
        duplicate: bool,
    },
    /// Refused; nothing changed.
    Rejected(Rejection),
    /// To [`Command::ApplyPlan`]: one for each bundle, in order.
    Bundles(Vec<Result<(), Rejection>>),
    /// To [`Command::IssueCertificate`].
    CertificateIssued {
        /// Its number.
        serial: u64,
        /// State time.
        issued_ms: u64,
        /// When it ends.
        expires_ms: u64,
    },
}

impl From<Result<(JobId, bool), Rejection>> for CommandResult {
    fn from(result: Result<(JobId, bool), Rejection>) -> Self {
        match result {
            Ok((job, duplicate)) => CommandResult::Submitted { job, duplicate },
            Err(rejection) => CommandResult::Rejected(rejection),
        }
    }
}

impl From<Result<(), Rejection>> for CommandResult {
    fn from(result: Result<(), Rejection>) -> Self {
        match result {
            Ok(()) => CommandResult::Done,
            Err(rejection) => CommandResult::Rejected(rejection),
        }
    }
}

/// Carries out an entry. State time becomes the larger of what it was and the entry's stamp.
///
/// The log index is not used: equal entries do equal things wherever they are.
pub fn apply(state: &mut State, _index: u64, entry: &LogEntry) -> Applied {
    state.time_ms = state.time_ms.max(entry.stamp_ms);
    let mut transition = Transition::new(state);
    let results = entry
        .commands
        .iter()
        .map(|command| {
            let result = transition.carry_out(command);
            if let Command::SetDrain { .. }
            | Command::MarkNodeLost { .. }
            | Command::OrderNode(..)
            | Command::RegisterNode { .. } = command
            {
                transition.look_at_services();
            }
            transition.follow();
            transition.state.update_charges();
            result
        })
        .collect();
    transition.into_applied(results)
}

impl Transition<'_> {
    fn carry_out(&mut self, command: &Command) -> CommandResult {
        match command {
            Command::Bootstrap { .. } | Command::SetMaster { .. } => self.about_masters(command),
            Command::SubmitJob { key, hash, spec } => self.submit_job(*key, *hash, spec).into(),
            Command::SubmitWorkflow(order) => self.submit_workflow(order).into(),
            Command::CancelJob { job, user } => self.cancel_job(*job, user).into(),
            Command::ApplyPlan { plan: _, bundles } => self.apply_plan(bundles),
            Command::RegisterNode { spec, incarnation } => {
                self.register_node(spec, *incarnation).into()
            }
            Command::MarkNodeLost { node, reason } => self.mark_node_lost(*node, reason).into(),
            Command::FenceNode { node, by_operator } => self.fence_node(*node, *by_operator).into(),
            Command::SetDrain { node, drain } => self.set_drain(*node, drain.as_ref()).into(),
            Command::RecordTasks { node, tasks } => self.record_tasks(*node, tasks).into(),
            Command::RecordCheckpoint { .. }
            | Command::RejectCheckpoint { .. }
            | Command::WithdrawEviction { .. }
            | Command::RecordFreshStart { .. } => self.about_checkpoint(command),
            Command::RecordProgress { progress } => self.record_progress(progress),
            Command::ExpireAttempt { job, epoch } => self.expire_attempt(*job, *epoch).into(),
            Command::RejectJob { job, reason } => self.reject_job(*job, reason).into(),
            Command::SetClusterVersion { version } => self.set_cluster_version(*version).into(),
            Command::IssueCertificate { .. } => self.about_certificate(command),
            Command::RevokeCertificates { .. } => self.about_certificate(command),
            Command::RecordHealth { .. }
            | Command::OrderHealth { .. }
            | Command::ReviewHealth { .. } => self.about_health(command),
            Command::SetQueue { name, change } => self.set_queue(name, change).into(),
            Command::DeleteQueue { name } => self.delete_queue(name).into(),
            Command::RecordPace { .. } | Command::RecordStraggling { .. } => {
                self.about_pace(command)
            }
            Command::ScaleJob {
                job,
                group,
                min_workers,
                max_workers,
                user,
            } => self
                .scale_job(*job, *group, *min_workers..=*max_workers, user)
                .into(),
            Command::RecordCopy { node, note } => self.record_copy(*node, note).into(),
            Command::ChangePolicy(order) => self.change_policy(order).into(),
            Command::DemotePolicy { serial, reason } => self.demote_policy(*serial, reason).into(),
            Command::Speculate(order) => self.speculate(order).into(),
            Command::SetTime { now_ms } => self.set_time(*now_ms).into(),
            Command::ChangeJob(order) => self.change_job(order).into(),
            Command::ChangeSecret(change) => self.change_secret(change).into(),
            Command::ResealScript(script) => self.reseal_script(script),
            Command::RecordOrphans(node, tasks) => self.record_orphans(*node, tasks).into(),
            Command::RecordSupply(note) => self.record_supply(note).into(),
            Command::RecordUsage(reports) => self.record_usage(reports),
            Command::Serve(order) => self.serve(order).into(),
            Command::RecordFigures(all) => self.record_figures(all),
            Command::OrderMessages(order) => self.order_messages(order).into(),
            Command::Regroup(order) => self.regroup(order).into(),
            Command::SetWindow(window) => self.set_window(window).into(),
            Command::DeleteWindow(name) => self.delete_window(name).into(),
            Command::RecordPods(report) => self.record_pods(report).into(),
            Command::OrderNode(node, order) => self.order_node(*node, *order).into(),
            Command::ApplyConfig(config, revision) => self.apply_config(config, *revision).into(),
            Command::RenewWindows => self.renew_windows(),
            Command::RecordOperation(step) => self.record_operation(step).into(),
            Command::MoveJobs(moves) => self.move_jobs(moves),
            Command::RecordTurns(jobs) => self.record_turns(jobs),
            Command::OpenBackfillWindows(jobs) => self.open_backfill_windows(jobs),
            Command::RecordNotes(notes) => self.record_notes(notes),
            Command::AdvanceTrial { serial, reason } => self.advance_trial(*serial, reason).into(),
        }
    }

    fn about_pace(&mut self, command: &Command) -> CommandResult {
        match command {
            Command::RecordPace {
                job,
                epoch,
                note,
                text,
            } => self.record_pace(*job, *epoch, *note, text).into(),
            Command::RecordStraggling { job, waited } => {
                self.record_straggling(*job, *waited).into()
            }
            _ => CommandResult::Done,
        }
    }

    fn about_health(&mut self, command: &Command) -> CommandResult {
        match command {
            Command::RecordHealth { node, findings } => self.record_health(*node, findings).into(),
            Command::OrderHealth { node, gpu, order } => {
                self.order_health(*node, *gpu, order).into()
            }
            Command::ReviewHealth { node, gpu } => self.review_health(*node, *gpu).into(),
            _ => CommandResult::Done,
        }
    }

    fn about_masters(&mut self, command: &Command) -> CommandResult {
        match command {
            Command::Bootstrap {
                cluster_id,
                masters,
            } => self.bootstrap(*cluster_id, masters).into(),
            Command::SetMaster { id, info } => self.set_master(*id, info.as_ref()).into(),
            _ => CommandResult::Done,
        }
    }

    fn about_certificate(&mut self, command: &Command) -> CommandResult {
        match command {
            Command::IssueCertificate {
                identity,
                lifetime_ms,
                grant,
            } => self
                .issue_certificate(identity, *lifetime_ms, grant)
                .unwrap_or_else(CommandResult::Rejected),
            Command::RevokeCertificates { identity } => self.revoke_certificates(identity).into(),
            _ => CommandResult::Done,
        }
    }

    fn about_checkpoint(&mut self, command: &Command) -> CommandResult {
        match command {
            Command::RecordCheckpoint {
                job,
                record,
                trains_on,
            } => self.record_checkpoint(*job, record, *trains_on).into(),
            Command::RejectCheckpoint {
                job,
                epoch,
                step,
                reason,
            } => self.reject_checkpoint(*job, *epoch, *step, reason).into(),
            Command::WithdrawEviction { job, epoch } => self.withdraw_eviction(*job, *epoch).into(),
            Command::RecordFreshStart { job, epoch } => {
                self.record_fresh_start(*job, *epoch).into()
            }
            _ => CommandResult::Done,
        }
    }
}
