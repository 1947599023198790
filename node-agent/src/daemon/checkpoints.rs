//! Executes the core's effects on checkpoints, off the event loop and with the rights of the job's account.

use std::sync::Arc;

use berth_agent_core::{AgentEffect, AgentInput, PruneOrder, ShardVerdict};
use berth_agent_protocol::UploadOrder;
use berth_types::{CheckpointKey, Epoch, JobId};

use crate::checkpoint::files::{self, ReportedCheckpoint};
use crate::checkpoint::shards::{self, ShardPosition};
use crate::daemon::agent::Agent;
use crate::daemon::event::AgentEvent;
use crate::impersonate::as_account;
use crate::launch::prepare::TaskPreparer;
use crate::task::manifest::TaskManifest;

pub(super) fn verify(agent: &Agent, effect: AgentEffect) {
    let position = match effect {
        AgentEffect::JoinCheckpoint { shard, shards, .. } => Some(ShardPosition { shard, shards }),
        _ => None,
    };
    let reported = match effect {
        AgentEffect::VerifyCheckpoint {
            job,
            epoch,
            step,
            checkpoint_dir,
            path,
            files,
            save_ms,
        }
        | AgentEffect::JoinCheckpoint {
            job,
            epoch,
            step,
            checkpoint_dir,
            path,
            files,
            save_ms,
            ..
        } => ReportedCheckpoint {
            job,
            epoch,
            step,
            base: checkpoint_dir.into(),
            path: path.into(),
            files,
            save_ms,
            shard: None,
        },
        AgentEffect::VerifyShard {
            checkpoint,
            checkpoint_dir,
            reported,
        } => ReportedCheckpoint {
            job: checkpoint.job,
            epoch: checkpoint.epoch,
            step: checkpoint.step,
            base: checkpoint_dir.into(),
            path: reported.path.into(),
            files: reported.files,
            save_ms: reported.save_ms,
            shard: Some(reported.shard),
        },
        // The caller passes only the effects above.
        _ => return,
    };
    match position {
        Some(position) => submit_checkpoint_shard(agent, position, reported),
        None => verify_checkpoint(agent, reported),
    }
}

pub(super) fn prune(agent: &Agent, order: PruneOrder) {
    let preparer = Arc::clone(&agent.preparer);
    let CheckpointKey { job, epoch, .. } = order.recorded;
    crate::blocking::spawn(move || as_job_account(&preparer, job, epoch, || files::prune(&order)));
}

pub(super) fn discard(agent: &Agent, checkpoint: CheckpointKey, checkpoint_dir: String) {
    let preparer = Arc::clone(&agent.preparer);
    let CheckpointKey { job, epoch, .. } = checkpoint;
    let discard = move || files::discard(checkpoint_dir.as_ref(), checkpoint);
    crate::blocking::spawn(move || as_job_account(&preparer, job, epoch, discard));
}

pub(super) fn upload(agent: &Agent, id: u64, order: UploadOrder) {
    let preparer = Arc::clone(&agent.preparer);
    let CheckpointKey { job, epoch, .. } = order.key();
    let user = order.target.access.user.clone();
    let owner = move || match TaskManifest::load_for_attempt(&preparer.layout, job, epoch) {
        Ok(manifest) => Ok(manifest.exec_setup.account),
        // The tasks' records have expired, or the checkpoint is inherited.
        Err(_) => preparer
            .accounts
            .resolve(&user, None)
            .map_err(|error| error.to_string()),
    };
    agent
        .preparer
        .copies
        .spawn_upload(id, order, Box::new(owner));
}

/// Runs `work` under the account of the attempt's tasks.
fn as_job_account<T>(
    preparer: &TaskPreparer,
    job: JobId,
    epoch: Epoch,
    work: impl FnOnce() -> T,
) -> Result<T, String> {
    let account = match TaskManifest::load_for_attempt(&preparer.layout, job, epoch) {
        // Where tasks run as the agent, no manifest is needed to know the account.
        Err(_) if !preparer.accounts.is_per_user() => Ok(None),
        loaded => loaded.map(|manifest| manifest.exec_setup.account),
    };
    account
        .and_then(|account| as_account(account.as_ref(), work))
        .map_err(|error| format!("the agent cannot act for the job's account: {error}"))
}

fn submit_checkpoint_shard(agent: &Agent, position: ShardPosition, reported: ReportedCheckpoint) {
    let events = agent.events.clone();
    let preparer = Arc::clone(&agent.preparer);
    let job = reported.job;
    let epoch = reported.epoch;
    let step = reported.step;
    crate::blocking::spawn(move || {
        let submit = || shards::submit_shard(position, reported);
        let result = match as_job_account(&preparer, job, epoch, submit).flatten() {
            // The node with shard 0 reports the result.
            Ok(None) => return,
            Ok(Some(record)) => Ok(record),
            Err(reason) => {
                tracing::warn!(%job, attempt = %epoch, step, reason, "a multi-node checkpoint was rejected");
                Err(reason)
            }
        };
        events.send(AgentEvent::CoreInput(AgentInput::CheckpointVerified {
            job,
            epoch,
            step,
            result,
        }));
    });
}

fn verify_checkpoint(agent: &Agent, reported: ReportedCheckpoint) {
    let events = agent.events.clone();
    let verifiers = Arc::clone(&agent.verify_slots);
    let preparer = Arc::clone(&agent.preparer);
    let job = reported.job;
    let epoch = reported.epoch;
    let step = reported.step;
    let shard = reported.shard;
    tokio::spawn(async move {
        let permit = verifiers.acquire_owned().await;
        let verifying = crate::blocking::spawn(move || {
            let verify = || files::verify_reported(reported).map_err(|error| error.to_string());
            let result = as_job_account(&preparer, job, epoch, verify).flatten();
            drop(permit);
            result
        });
        let result = verifying
            .await
            .unwrap_or_else(|e| Err(format!("the agent failed to verify it: {e}")));
        if let Err(reason) = &result {
            tracing::warn!(%job, attempt = %epoch, step, reason, "a checkpoint does not verify");
        }
        let checkpoint = CheckpointKey { job, epoch, step };
        events.send(AgentEvent::CoreInput(match shard {
            Some(shard) => AgentInput::ShardVerified(ShardVerdict {
                checkpoint,
                shard,
                result,
            }),
            None => AgentInput::CheckpointVerified {
                job,
                epoch,
                step,
                result,
            },
        }));
    });
}
