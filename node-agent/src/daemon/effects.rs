//! Carrying out the core's effects.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use berth_agent_core::{Effect, Fence, Input, TaskMemo};
use berth_agent_protocol::LaunchTask;
use berth_types::{Epoch, JobId, TaskExit, TaskKey};

use crate::cgroup::Limits;
use crate::checkpoint::files::{self, Reported};
use crate::checkpoint::shards;
use crate::checkpoint::shards::Part;
use crate::clock::boot_ms;
use crate::daemon::agent::Agent;
use crate::daemon::event::Event;
use crate::gpu::inventory;
use crate::impersonate::acting;
use crate::keeper::guard;
use crate::keeper::protocol::Request;
use crate::launch::prepare::Preparer;
use crate::task::manifest::TaskManifest;

pub(crate) fn carry_out(agent: &mut Agent, effect: Effect) {
    match effect {
        Effect::Register {
            session: _,
            incarnation,
            fence,
            inventory,
        } => agent.register(incarnation, fence, &inventory),
        Effect::Report { session, report } => agent.report(session, report),
        Effect::SaveFence(fence) => save_fence(agent, fence),
        Effect::SaveMasters(learned) => agent.save_masters(learned),
        Effect::Revoke(identities) => agent.preparer.copies.acceptor().revoke(identities),
        Effect::Prepare { launch } => prepare_task(agent, launch),
        Effect::Spawn { launch, memo, .. } => spawn_task(agent, &launch, &memo),
        Effect::Signal {
            key,
            signal,
            by_node,
        } => agent.signal(key, signal, by_node),
        Effect::Warn {
            key,
            signal,
            is_retry,
        } => agent.warn(key, signal, is_retry),
        Effect::Deliver { key, delivery } => agent.deliver(key, delivery),
        Effect::TellStop { key, cause } => agent.tell_stop(key, cause),
        Effect::PersistExit { key, exit } => record(agent, key, exit),
        Effect::Forget { key } => agent.forget(key),
        Effect::RenewLease { lease_ms } => renew_lease(agent, lease_ms),
        Effect::VerifyCheckpoint { .. }
        | Effect::JoinCheckpoint { .. }
        | Effect::PruneCheckpoints { .. } => of_checkpoint(agent, effect),
        Effect::CopyCheckpoint(order) => agent.preparer.copies.copy(order),
        Effect::DropCopies(keys) => agent.preparer.copies.drop_copies(keys),
        Effect::ShowStacks { key, pid } => agent.show_stacks(key, pid),
        Effect::RunHook(run) => agent.run_hook(run),
        Effect::LookAtGpus { look } => agent.look_at_gpus(look),
        Effect::CheckDriver { check } => agent.check_driver(check),
        Effect::Reboot => agent.reboot(),
        Effect::EndProcess {
            key,
            pid,
            start_ticks,
            gpu,
        } => end_process(agent, key, pid, start_ticks, gpu),
        Effect::StartStandby { key, order, runs } => agent.start_standby(key, order, runs),
        Effect::EndStandby { key } => agent.end_standby(key),
        Effect::Probe(probe) => agent.probe(probe),
        Effect::RunCheck { check } => agent.run_check(check),
        Effect::TellTask { key, message } => agent.tell_task(key, &message),
        Effect::Disconnect { session: _ } => agent.drop_session(),
        Effect::Refused { refusal, .. } => tracing::warn!(%refusal, "a directive is refused"),
    }
}

fn of_checkpoint(agent: &mut Agent, effect: Effect) {
    match effect {
        Effect::VerifyCheckpoint {
            job,
            epoch,
            step,
            checkpoint_dir,
            path,
            files,
            save_ms,
        } => verify_checkpoint(
            agent,
            Reported {
                job,
                epoch,
                step,
                base: PathBuf::from(checkpoint_dir),
                path: PathBuf::from(path),
                files,
                save_ms,
            },
        ),
        Effect::JoinCheckpoint {
            job,
            epoch,
            step,
            checkpoint_dir,
            path,
            files,
            save_ms,
            shard,
            shards,
        } => join_checkpoint(
            agent,
            Part { shard, shards },
            Reported {
                job,
                epoch,
                step,
                base: PathBuf::from(checkpoint_dir),
                path: PathBuf::from(path),
                files,
                save_ms,
            },
        ),
        Effect::PruneCheckpoints {
            job,
            epoch,
            step,
            checkpoint_dir,
            keep,
        } => prune_checkpoints(agent, checkpoint_dir, job, epoch, step, keep),
        _ => {}
    }
}

fn prune_checkpoints(agent: &Agent, dir: String, job: JobId, epoch: Epoch, step: u64, keep: u32) {
    let preparer = Arc::clone(&agent.preparer);
    let prune = move || files::prune(Path::new(&dir), job, epoch, step, keep as usize);
    crate::blocking::spawn(move || as_writer(&preparer, job, epoch, prune));
}

fn renew_lease(agent: &mut Agent, ms: u64) {
    let until_ms = boot_ms().saturating_add(ms);
    guard::renew(&agent.layout, until_ms);
    // First, so that no task starts under the lease of an earlier one.
    let lease = Request::LeaseUntil { boot_ms: until_ms };
    match agent.keeper_requests.first_mut() {
        Some(first @ Request::LeaseUntil { .. }) => *first = lease,
        _ => agent.keeper_requests.insert(0, lease),
    }
}

fn record(agent: &mut Agent, key: TaskKey, exit: TaskExit) {
    let exit = exit.into();
    agent.keeper_requests.push(Request::Record { key, exit });
}

fn end_process(agent: &mut Agent, key: TaskKey, pid: u32, start_ticks: u64, gpu: u16) {
    tracing::warn!(job = %key.job, attempt = %key.epoch, rank = %key.rank, pid, gpu, "a process outlived its task and holds a GPU: killing it");
    let out = agent.out.clone();
    crate::blocking::spawn(move || {
        if inventory::end_process(pid, start_ticks) {
            out.send(Event::LeftoverEnded { pid, start_ticks });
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
    let node = agent.node_facts(key.job);
    let (preparer, writers) = (Arc::clone(&agent.preparer), agent.writers.clone());
    let is_short = launch.setup.is_none() && launch.resume_from.is_empty();
    let prepare = move || {
        let result = preparer.prepare(&launch, &node);
        // It was cancelled meanwhile.
        if !writers.contains(key) {
            preparer
                .task_mounts()
                .iter()
                .for_each(|task_mounts| task_mounts.end(key));
        }
        Event::Prepared { key, result }
    };
    if is_short {
        return agent.batches.push(prepare);
    }
    let out = agent.out.clone();
    crate::blocking::spawn(move || out.send(prepare()));
}

fn spawn_task(agent: &mut Agent, launch: &LaunchTask, memo: &TaskMemo) {
    // It is kept until the keeper has the task: the core asks again if the request is lost on its way.
    let (code, reason, node_fault) = match agent.starts.get(&launch.key).cloned() {
        Some(Ok(mut spawn)) => {
            spawn.fence = memo.fence;
            spawn.memo = serde_json::to_vec(memo).expect("plain data is JSON");
            let limits = Limits {
                millicpu: launch.millicpu.max(launch.usable_millicpu),
                kept_millicpu: launch.millicpu,
                mem_bytes: launch.mem_bytes,
                pids: agent.task_pids,
            };
            let request = Request::SpawnWithin { spawn, limits };
            return agent.keeper_requests.push(request);
        }
        Some(Err(problem)) => (problem.code, problem.reason, false),
        None => (-1, "the node has lost the task's launch plan".into(), true),
    };
    let exit = TaskExit {
        code,
        at_ms: agent.clock.now_ms(),
        reason,
        node_fault,
        usage: None,
    };
    record(agent, launch.key, exit);
}

/// Does something with an attempt's checkpoints, with the rights of its account.
fn as_writer<T>(
    preparer: &Preparer,
    job: JobId,
    epoch: Epoch,
    work: impl FnOnce() -> T,
) -> Result<T, String> {
    let account = match TaskManifest::of_attempt(&preparer.layout, job, epoch) {
        Err(_) if !preparer.accounts.are_separate() => Ok(None),
        found => found.map(|manifest| manifest.entry.account),
    };
    account
        .and_then(|account| acting(account.as_ref(), work))
        .map_err(|error| format!("the agent cannot act for the job's account: {error}"))
}

fn join_checkpoint(agent: &Agent, part: Part, reported: Reported) {
    let out = agent.out.clone();
    let preparer = Arc::clone(&agent.preparer);
    let (job, epoch, step) = (reported.job, reported.epoch, reported.step);
    crate::blocking::spawn(move || {
        let result = match as_writer(&preparer, job, epoch, || shards::join(part, reported))
            .flatten()
        {
            // The node of the first part tells.
            Ok(None) => return,
            Ok(Some(record)) => Ok(record),
            Err(reason) => {
                tracing::warn!(%job, attempt = %epoch, step, reason, "a multi-node checkpoint was rejected");
                Err(reason)
            }
        };
        out.send(Event::Fact(Input::CheckpointVerified {
            job,
            epoch,
            step,
            result,
        }));
    });
}

fn verify_checkpoint(agent: &Agent, reported: Reported) {
    let (out, verifiers) = (agent.out.clone(), Arc::clone(&agent.verifiers));
    let preparer = Arc::clone(&agent.preparer);
    let (job, epoch, step) = (reported.job, reported.epoch, reported.step);
    tokio::spawn(async move {
        let permit = verifiers.acquire_owned().await;
        let verifying = crate::blocking::spawn(move || {
            let verify = || files::verify(reported).map_err(|fault| fault.to_string());
            let result = as_writer(&preparer, job, epoch, verify).flatten();
            drop(permit);
            result
        });
        let result = verifying
            .await
            .unwrap_or_else(|e| Err(format!("the agent failed to verify it: {e}")));
        if let Err(reason) = &result {
            tracing::warn!(%job, attempt = %epoch, step, reason, "a checkpoint does not verify");
        }
        out.send(Event::Fact(Input::CheckpointVerified {
            job,
            epoch,
            step,
            result,
        }));
    });
}
