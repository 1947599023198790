//! Executes the effects that the agent core requests.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use berth_agent_core::{AgentEffect, AgentInput, Fence, TaskMetadata};
use berth_agent_protocol::LaunchTask;
use berth_types::{Epoch, JobId, TaskExit, TaskKey};

use crate::cgroup::CgroupLimits;
use crate::checkpoint::files::{self, ReportedCheckpoint};
use crate::checkpoint::shards::{self, ShardPosition};
use crate::clock::boot_ms;
use crate::daemon::agent::Agent;
use crate::daemon::event::AgentEvent;
use crate::gpu::procfs;
use crate::impersonate::as_account;
use crate::keeper::guard;
use crate::keeper::protocol::Request;
use crate::launch::prepare::TaskPreparer;
use crate::task::manifest::TaskManifest;

/// The exit code of a task that ended before it had a process.
const NO_EXIT_CODE: i32 = -1;

pub(crate) fn execute(agent: &mut Agent, effect: AgentEffect) {
    match effect {
        AgentEffect::Register {
            session: _,
            incarnation,
            fence,
            inventory,
        } => agent.register(incarnation, fence, &inventory),
        AgentEffect::Report { session, report } => agent.report(session, report),
        AgentEffect::SaveFence(fence) => save_fence(agent, fence),
        AgentEffect::SaveMasters(learned) => agent.save_masters(learned),
        AgentEffect::Revoke(identities) => agent.preparer.copies.acceptor().revoke(identities),
        AgentEffect::Prepare { launch } => prepare_task(agent, launch),
        AgentEffect::Spawn { launch, meta, .. } => spawn_task(agent, &launch, &meta),
        AgentEffect::Signal {
            key,
            signal,
            by_node,
        } => agent.send_stop_signal(key, signal, by_node),
        AgentEffect::SendLimitSignal {
            key,
            signal,
            is_retry,
        } => agent.warn_before_time_limit(key, signal, is_retry),
        AgentEffect::DeliverSignal { key, delivery } => agent.deliver_signal(key, delivery),
        AgentEffect::LogStopCause { key, cause } => agent.log_stop_cause(key, cause),
        AgentEffect::PersistExit { key, exit } => record_exit(agent, key, exit),
        AgentEffect::Forget { key } => agent.forget_task(key),
        AgentEffect::RenewLease { lease_ms } => renew_lease(agent, lease_ms),
        AgentEffect::VerifyCheckpoint { .. }
        | AgentEffect::JoinCheckpoint { .. }
        | AgentEffect::PruneCheckpoints { .. } => execute_checkpoint_effect(agent, effect),
        AgentEffect::CopyCheckpoint(order) => agent.preparer.copies.spawn_copy(order),
        AgentEffect::DropCopies(keys) => agent.preparer.copies.delete_copies(keys),
        AgentEffect::ArchiveOutputs { cluster_id, site } => {
            agent.outputs.archiver.start(cluster_id, *site)
        }
        AgentEffect::SaveOutputs(order) => agent.inputs.extend(agent.outputs.on_order(order)),
        AgentEffect::ShowStacks { key, pid } => agent.show_stacks(key, pid),
        AgentEffect::RunHook(run) => agent.run_hook(run),
        AgentEffect::PollGpus { poll } => agent.poll_gpus(poll),
        AgentEffect::CheckDriver { check } => agent.check_driver(check),
        AgentEffect::Reboot => agent.reboot(),
        AgentEffect::KillProcess {
            key,
            pid,
            start_ticks,
            gpu,
        } => kill_leftover_process(agent, key, pid, start_ticks, gpu),
        AgentEffect::StartStandby {
            key,
            order,
            has_process,
        } => agent.start_standby(key, order, has_process),
        AgentEffect::EndStandby { key } => agent.end_standby(key),
        AgentEffect::Probe(probe) => agent.probe_replica(probe),
        AgentEffect::RunCheck { check } => agent.run_check(check),
        AgentEffect::SendToTask { key, message } => agent.send_to_task(key, &message),
        AgentEffect::Disconnect { session: _ } => agent.drop_session(),
        AgentEffect::Rejected { rejection, .. } => {
            tracing::warn!(refusal = %rejection, "a directive is refused")
        }
    }
}

fn execute_checkpoint_effect(agent: &mut Agent, effect: AgentEffect) {
    match effect {
        AgentEffect::VerifyCheckpoint {
            job,
            epoch,
            step,
            checkpoint_dir,
            path,
            files,
            save_ms,
        } => verify_checkpoint(
            agent,
            ReportedCheckpoint {
                job,
                epoch,
                step,
                base: PathBuf::from(checkpoint_dir),
                path: PathBuf::from(path),
                files,
                save_ms,
            },
        ),
        AgentEffect::JoinCheckpoint {
            job,
            epoch,
            step,
            checkpoint_dir,
            path,
            files,
            save_ms,
            shard,
            shards,
        } => submit_checkpoint_shard(
            agent,
            ShardPosition { shard, shards },
            ReportedCheckpoint {
                job,
                epoch,
                step,
                base: PathBuf::from(checkpoint_dir),
                path: PathBuf::from(path),
                files,
                save_ms,
            },
        ),
        AgentEffect::PruneCheckpoints {
            job,
            epoch,
            step,
            checkpoint_dir,
            keep,
        } => prune_checkpoints(agent, checkpoint_dir, job, epoch, step, keep),
        // `execute` passes only the effects above.
        _ => {}
    }
}

fn prune_checkpoints(agent: &Agent, dir: String, job: JobId, epoch: Epoch, step: u64, keep: u32) {
    let preparer = Arc::clone(&agent.preparer);
    let prune = move || files::prune(Path::new(&dir), job, epoch, step, keep as usize);
    crate::blocking::spawn(move || as_job_account(&preparer, job, epoch, prune));
}

fn renew_lease(agent: &mut Agent, lease_ms: u64) {
    let until_ms = boot_ms().saturating_add(lease_ms);
    // Tell the guard directly too, so that it kills no task just because the keeper is stalled.
    guard::renew(&agent.layout, until_ms);
    // The renewal goes first, so that no task starts under an earlier task's lease.
    let lease = Request::LeaseUntil { boot_ms: until_ms };
    match agent.keeper_requests.first_mut() {
        Some(first @ Request::LeaseUntil { .. }) => *first = lease,
        _ => agent.keeper_requests.insert(0, lease),
    }
}

fn record_exit(agent: &mut Agent, key: TaskKey, exit: TaskExit) {
    let exit = exit.into();
    agent.keeper_requests.push(Request::Record { key, exit });
}

fn kill_leftover_process(agent: &mut Agent, key: TaskKey, pid: u32, start_ticks: u64, gpu: u16) {
    tracing::warn!(
        job = %key.job, attempt = %key.epoch, rank = %key.rank, pid, gpu,
        "a process outlived its task and holds a GPU: killing it"
    );
    let events = agent.events.clone();
    crate::blocking::spawn(move || {
        if procfs::kill_if_same_process(pid, start_ticks) {
            events.send(AgentEvent::LeftoverKilled { pid, start_ticks });
        }
    });
}

fn save_fence(agent: &mut Agent, fence: Fence) {
    if let Err(error) = agent.fence_file.save(fence) {
        tracing::error!(%error, "cannot save the fencing state");
    }
}

fn prepare_task(agent: &mut Agent, launch: Arc<LaunchTask>) {
    let key = launch.key;
    tracing::debug!(job = %key.job, attempt = %key.epoch, rank = %key.rank, name = launch.job_name, "task accepted");
    agent.writers.set(key, true);
    let context = agent.launch_context(key.job);
    let preparer = Arc::clone(&agent.preparer);
    let writers = agent.writers.clone();
    let fetches_nothing = launch.setup.is_none() && launch.resume_from.is_empty();
    let prepare = move || {
        let result = preparer.prepare(&launch, &context);
        // The task was cancelled during preparation.
        if !writers.contains(key) {
            for task_mounts in preparer.task_mounts() {
                task_mounts.remove(key);
            }
        }
        AgentEvent::Prepared { key, result }
    };
    // The pool is for short work. A download gets a thread of its own.
    if fetches_nothing {
        agent.prepare_pool.push(prepare);
    } else {
        let events = agent.events.clone();
        crate::blocking::spawn(move || events.send(prepare()));
    }
}

/// Asks the keeper to start a prepared task, or to record its exit if it cannot start.
fn spawn_task(agent: &mut Agent, launch: &LaunchTask, meta: &TaskMetadata) {
    // Keep the request until the keeper confirms it: the core retries if it is lost.
    let (code, reason, node_fault) = match agent.pending_spawns.get(&launch.key).cloned() {
        Some(Ok(mut spawn)) => {
            spawn.fence = meta.fence;
            // The keeper hands the memo back to a restarted agent.
            spawn.memo = serde_json::to_vec(meta).expect("task metadata always serialises");
            let limits = CgroupLimits {
                millicpu: launch.millicpu.max(launch.usable_millicpu),
                reserved_millicpu: launch.millicpu,
                mem_bytes: launch.mem_bytes,
                pids: agent.task_pids,
            };
            let request = Request::SpawnWithin { spawn, limits };
            agent.keeper_requests.push(request);
            return;
        }
        Some(Err(error)) => (error.code, error.reason, false),
        None => (
            NO_EXIT_CODE,
            "the node has lost the task's launch plan".into(),
            true,
        ),
    };
    let exit = TaskExit {
        code,
        at_ms: agent.clock.now_ms(),
        reason,
        node_fault,
        usage: None,
    };
    record_exit(agent, launch.key, exit);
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
        events.send(AgentEvent::CoreInput(AgentInput::CheckpointVerified {
            job,
            epoch,
            step,
            result,
        }));
    });
}
