//! Scripted scenarios that check the core's effects after each input.

use berth_agent_core::{
    AgentConfig, AgentCore, AgentEffect, AgentInput, DirectiveRejection, Fence, KnownMasters,
    PrepareError, ProbeResult, ReportedCheckpoint, StopSignal, TaskMessage,
};
use berth_agent_protocol::{Directive, TaskEvent};
use berth_types::{
    CheckpointFile, CheckpointRecord, Epoch, JobId, LostNodePolicy, ProbeOrder, ServiceProbe,
    TaskInventory, TaskKey, TaskProgress,
};

use crate::harness::{
    CLUSTER_ID, GRACE_MS, SPAWNED_AT_MS, TestAgent, events, exit, exit_record, key, launch,
    prepares, reported_exit, spawned, states, tombstone,
};

fn signals(effects: &[AgentEffect]) -> Vec<(TaskKey, StopSignal)> {
    let signals = effects.iter().filter_map(|effect| match effect {
        AgentEffect::Signal { key, signal, .. } => Some((*key, *signal)),
        _ => None,
    });
    signals.collect()
}

#[test]
fn late_spawn_event_does_not_revive_forgotten_task() {
    let mut agent = TestAgent::connected();
    let first = key(1, 1, 0);
    let second = key(1, 2, 0);
    agent.send_launch(launch(first));
    agent.prepared(first);
    agent.step(exit(first, 75));
    agent.send(|d| d.forget.push(first));
    assert_eq!(agent.step(spawned(first)), []);
    let effects = agent.send_launch(launch(second));
    assert_eq!(prepares(&effects), [second]);
}

#[test]
fn task_goes_from_launch_to_forgotten() {
    let mut agent = TestAgent::connected();
    let task = key(1, 1, 0);
    let effects = agent.send_launch(launch(task));
    assert!(
        matches!(
            &effects[..],
            [AgentEffect::SaveFence(_), AgentEffect::Prepare { .. }]
        ),
        "{effects:?}"
    );
    let effects = agent.prepared(task);
    assert!(
        matches!(&effects[..], [AgentEffect::Spawn { .. }]),
        "{effects:?}"
    );
    let running = TaskInventory::Running {
        since_ms: SPAWNED_AT_MS,
    };
    assert_eq!(states(&agent.step(spawned(task))), [(task, running)]);

    // A running task is neither launched again nor forgotten.
    assert_eq!(agent.launch(task), []);
    assert_eq!(agent.send_same_index(|d| d.forget.push(task)), []);

    let (_, reported) = reported_exit(&agent.step(exit(task, 3)));
    assert_eq!(reported.code, 3);
    assert_eq!(agent.launch(task), []);

    let effects = agent.send_same_index(|d| d.forget.push(task));
    assert_eq!(effects, [AgentEffect::Forget { key: task }]);
    assert_eq!(agent.launch(task), [], "a late repeat starts nothing");
    assert_eq!(agent.core.task_count(), 0);
}

/// For example, a copy on another node finished first. The attempt's other tasks keep running.
#[test]
fn single_task_can_be_stopped() {
    let mut agent = TestAgent::connected();
    agent.run(key(1, 2, 0));
    let task = key(1, 2, 1);
    agent.run(task);
    let stop = |agent: &mut TestAgent| agent.send_same_index(|d| d.stop_tasks.push(task));
    assert_eq!(signals(&stop(&mut agent)), [(task, StopSignal::Term)]);
    assert_eq!(stop(&mut agent), []);
    assert_eq!(signals(&agent.tick(GRACE_MS)), [(task, StopSignal::Kill)]);

    agent.step(exit(task, 137));
    agent.send_same_index(|d| d.forget.push(task));
    assert_eq!(stop(&mut agent), []);

    // The attempt may start others here.
    let effects = agent.launch(key(1, 2, 2));
    assert!(
        matches!(&effects[..], [AgentEffect::Prepare { .. }]),
        "{effects:?}"
    );
}

#[test]
fn tombstone_stops_tasks_and_blocks_launches() {
    let mut agent = TestAgent::connected();
    let task = key(1, 2, 0);
    agent.run(task);
    let effects = agent.stop(tombstone(1, 2));
    let [
        AgentEffect::SendToTask {
            message: TaskMessage::Stop { deadline_ms, .. },
            ..
        },
        AgentEffect::Signal { signal, .. },
    ] = &effects[..]
    else {
        panic!("{effects:?}");
    };
    assert_eq!(*deadline_ms, agent.now_ms + GRACE_MS);
    assert_eq!(*signal, StopSignal::Term);
    assert_eq!(agent.stop(tombstone(1, 2)), [], "a repeat has no effect");

    // SIGKILL follows the grace period, and is repeated every second.
    assert_eq!(agent.tick(GRACE_MS - 1), []);
    assert_eq!(signals(&agent.tick(1)), [(task, StopSignal::Kill)]);
    assert_eq!(signals(&agent.tick(500)), []);
    assert_eq!(signals(&agent.tick(500)), [(task, StopSignal::Kill)]);
    let (_, reported) = reported_exit(&agent.step(exit(task, 137)));
    assert_eq!(reported.reason, "stopped by the scheduler");

    // The tombstone blocks its own epoch and older ones, but not newer ones.
    for dead in [key(1, 2, 1), key(1, 1, 0)] {
        assert_eq!(agent.launch(dead), []);
    }
    let effects = agent.launch(key(1, 3, 0));
    assert!(matches!(&effects[..], [AgentEffect::Prepare { .. }]));
}

#[test]
fn tombstone_for_unknown_attempt_triggers_full_inventory() {
    let mut agent = TestAgent::connected();
    agent.run(key(2, 1, 0));
    let effects = agent.stop(tombstone(1, 4));
    let [AgentEffect::Report { report, .. }] = &effects[..] else {
        panic!("{effects:?}");
    };
    assert!(report.full_inventory && report.events.len() == 1);
}

#[test]
fn stop_before_spawn_leaves_exit_record() {
    let mut agent = TestAgent::connected();
    agent.send_launch(launch(key(1, 1, 0)));
    let effects = agent.stop(tombstone(1, 1));
    assert!(
        matches!(&effects[..], [AgentEffect::PersistExit { exit, .. }] if exit.code == -1),
        "{effects:?}"
    );
    assert_eq!(agent.prepared(key(1, 1, 0)), [], "the task must not spawn");
}

#[test]
fn task_stopped_while_spawning_is_signalled_once_it_has_a_process() {
    let mut agent = TestAgent::connected();
    agent.send_launch(launch(key(2, 1, 0)));
    agent.prepared(key(2, 1, 0));
    assert_eq!(agent.stop(tombstone(2, 1)), []);
    let effects = agent.step(spawned(key(2, 1, 0)));
    assert_eq!(signals(&effects), [(key(2, 1, 0), StopSignal::Term)]);
}

#[test]
fn prepare_error_is_attributed_to_node_or_job() {
    let mut agent = TestAgent::connected();
    let no_work_dir = PrepareError::WorkDir {
        path: "/w".into(),
        error: "gone".into(),
    };
    for (job, error, node_fault) in [
        (1, PrepareError::PortInUse { port: 9 }, true),
        (2, no_work_dir, false),
    ] {
        agent.send_launch(launch(key(job, 1, 0)));
        let effects = agent.step(AgentInput::Prepared {
            key: key(job, 1, 0),
            result: Err(error),
        });
        assert!(
            matches!(&effects[..], [AgentEffect::PersistExit { exit, .. }] if exit.node_fault == node_fault),
            "{effects:?}"
        );
    }
}

#[test]
fn newer_epoch_stops_older_one_and_waits() {
    let mut agent = TestAgent::connected();
    agent.run(key(1, 1, 0));
    agent.run(key(1, 1, 1));
    let effects = agent.launch(key(1, 2, 0));
    // Each older task gets a stop message and a signal, and nothing else happens.
    assert_eq!(signals(&effects).len(), 2);
    assert_eq!(effects.len(), 4, "{effects:?}");

    assert_eq!(prepares(&agent.step(exit(key(1, 1, 0), 143))), []);
    let effects = agent.step(exit(key(1, 1, 1), 143));
    assert_eq!(prepares(&effects), [key(1, 2, 0)]);
    assert_eq!(agent.launch(key(1, 1, 2)), [], "the older epoch is over");
}

#[test]
fn stale_and_foreign_directives_end_session() {
    for (edit, foreign) in [
        ((|d| d.applied -= 1) as fn(&mut Directive), false),
        (|d| d.term -= 1, false),
        (|d| d.cluster_id += 1, true),
    ] {
        let mut agent = TestAgent::connected();
        agent.run(key(1, 1, 0));
        let effects = agent.send_same_index(|d| {
            d.stop.push(tombstone(1, 1));
            edit(d);
        });
        let [
            AgentEffect::Rejected { rejection, .. },
            AgentEffect::Disconnect { session: 1 },
        ] = &effects[..]
        else {
            panic!("{effects:?}");
        };
        assert_eq!(
            matches!(rejection, DirectiveRejection::OtherCluster { .. }),
            foreign
        );
        assert_eq!(agent.core.live_tasks().count(), 1);
    }
}

#[test]
fn lease_expiry_stops_only_fence_tasks() {
    let mut agent = TestAgent::connected();
    let task = key(1, 1, 0);
    let mut fenced = launch(task);
    fenced.lost_node = LostNodePolicy::Fence;
    fenced.grace_ms = 1_000;
    agent.run_task(fenced);
    agent.run(key(2, 1, 0));
    let effects = agent.send_same_index(|_| {});
    // SIGKILL is due a sixteenth before the end of the 8 s lease, and SIGTERM one grace period earlier.
    assert_eq!(effects, [AgentEffect::RenewLease { lease_ms: 7_500 }]);

    agent.step(AgentInput::Disconnected { session: 1 });
    assert_eq!(agent.tick(6_499), []);
    let effects = agent.tick(1);
    assert!(matches!(effects[..], [AgentEffect::SendToTask { .. }, _]));
    assert_eq!(signals(&effects), [(task, StopSignal::Term)]);
    let effects = agent.tick(1_000);
    assert_eq!(effects.len(), 1, "{effects:?}");
    assert_eq!(signals(&effects), [(task, StopSignal::Kill)]);

    // A directive after expiry does not rescue the task.
    agent.reconnect();
    agent.send_same_index(|_| {});
    assert_eq!(signals(&agent.tick(1_000)), [(task, StopSignal::Kill)]);
    assert_eq!(agent.core.live_tasks().count(), 2);
}

/// The agent was frozen for longer than the lease, and learns only afterwards that a task was done by then.
#[test]
fn exit_before_lease_expiry_is_not_node_fault() {
    let mut agent = TestAgent::connected();
    for rank in 0..4 {
        let mut fenced = launch(key(1, 1, rank));
        fenced.lost_node = LostNodePolicy::Fence;
        agent.run_task(fenced);
    }
    let frozen_ms = agent.now_ms;
    let effects = agent.tick(9_000);
    // Buffered directives must not renew the lease.
    assert!(effects.contains(&AgentEffect::Disconnect { session: 1 }));
    agent.reconnect();

    let mut is_node_fault = |rank, at_ms: u64, ahead_ms: i64| {
        agent.step(AgentInput::WallClock { ahead_ms });
        let exit = exit_record(0, at_ms.saturating_add_signed(ahead_ms));
        let key = key(1, 1, rank);
        let effects = agent.step(AgentInput::TaskExited { key, exit });
        let (_, reported) = reported_exit(&effects);
        reported.node_fault
    };
    let before_stop_ms = frozen_ms + 2_000;
    let after_stop_ms = frozen_ms + 9_001;
    assert!(!is_node_fault(0, before_stop_ms, 0));
    assert!(is_node_fault(1, after_stop_ms, 0));
    // The node's clock was set since the agent started.
    assert!(!is_node_fault(2, before_stop_ms, 3_600_000));
    assert!(is_node_fault(3, after_stop_ms, -5_000));
}

#[test]
fn progress_is_coalesced_and_never_lost_at_the_end() {
    let mut agent = TestAgent::connected();
    agent.run(key(1, 1, 0));
    let progress = |step| AgentInput::Progress {
        key: key(1, 1, 0),
        progress: TaskProgress {
            step,
            ..TaskProgress::default()
        },
    };
    for step in 1..=10 {
        assert_eq!(agent.step(progress(step)), []);
    }
    let steps = |effects: &[AgentEffect]| -> Vec<u64> {
        events(effects)
            .filter_map(|event| match event {
                TaskEvent::Progress { progress, .. } => Some(progress.step),
                _ => None,
            })
            .collect()
    };
    // Progress is reported at most every 500 ms.
    assert_eq!(steps(&agent.tick(600)), [10]);
    assert!(steps(&agent.tick(600)).is_empty());

    agent.step(progress(11));
    let effects = agent.step(exit(key(1, 1, 0), 0));
    assert_eq!(steps(&effects), [11]);
    assert!(matches!(
        events(&effects).last(),
        Some(TaskEvent::State(..))
    ));
}

fn saved_masters(effects: &[AgentEffect]) -> Vec<&KnownMasters> {
    let mut learned = Vec::new();
    for effect in effects {
        if let AgentEffect::SaveMasters(masters) = effect {
            learned.push(masters);
        }
    }
    learned
}

#[test]
fn master_addresses_are_learned_only_from_own_cluster() {
    let mut agent = TestAgent::connected();
    let strings =
        |addresses: &[&str]| -> Vec<String> { addresses.iter().map(|a| (*a).to_owned()).collect() };
    assert!(saved_masters(&agent.send(|_| ())).is_empty());
    let effects = agent.send(|d| d.masters = strings(&["a:1", "b:1"]));
    let first = saved_masters(&effects)[0].clone();
    assert_eq!((first.cluster_id, first.addresses.len()), (CLUSTER_ID, 2));

    // The same list, or none, changes nothing.
    let again = agent.send(|d| d.masters = strings(&["a:1", "b:1"]));
    assert!(saved_masters(&again).is_empty());
    assert!(saved_masters(&agent.send(|_| ())).is_empty());
    assert_eq!(agent.core.masters(), &first);

    // Another cluster's list is rejected.
    let foreign = agent.send(|d| {
        d.cluster_id = CLUSTER_ID + 1;
        d.masters = strings(&["x:1"]);
    });
    assert!(matches!(
        foreign[..],
        [AgentEffect::Rejected { .. }, AgentEffect::Disconnect { .. }]
    ));
    assert_eq!(agent.core.masters(), &first);

    // After a restart, the saved list is used only with the fence of the same cluster.
    let restarted = |fence| {
        let core = AgentCore::new(AgentConfig::default(), fence, 0);
        core.with_known_masters(first.clone()).masters().clone()
    };
    assert_eq!(restarted(agent.core.fence()), first);
    let other = Fence {
        cluster_id: CLUSTER_ID + 1,
        ..Fence::default()
    };
    assert_eq!(restarted(other), KnownMasters::default());
}

#[test]
fn stale_leader_cannot_change_master_addresses() {
    let mut agent = TestAgent::connected();
    let mut announce = |term, address: &str| {
        agent.send(|d| {
            d.term = term;
            d.masters = vec![address.to_owned()];
        })
    };
    announce(3, "new:1");
    let effects = announce(2, "old:1");
    assert!(saved_masters(&effects).is_empty());
    assert_eq!(agent.core.masters().addresses, ["new:1"]);
}

#[test]
fn new_keeper_forces_new_registration() {
    let mut agent = TestAgent::connected();
    agent.run(key(1, 1, 0));
    // Job 2 is being spawned.
    agent.send_launch(launch(key(2, 1, 0)));
    agent.prepared(key(2, 1, 0));
    // Job 3 is being prepared.
    agent.send_launch(launch(key(3, 1, 0)));
    // Job 4 waits for its older attempt to end.
    agent.run(key(4, 1, 0));
    agent.send_launch(launch(key(4, 2, 0)));

    let effects = agent.step(AgentInput::KeeperState {
        incarnation: 2,
        tasks: Vec::new(),
    });
    let lost = |effect: &AgentEffect| match effect {
        AgentEffect::PersistExit { key, exit } if exit.node_fault && exit.code == -1 => Some(*key),
        _ => None,
    };
    let lost_keys: Vec<_> = effects.iter().map_while(lost).collect();
    let expected = [(1, 1), (2, 1), (3, 1), (4, 1), (4, 2)].map(|(job, epoch)| key(job, epoch, 0));
    // Masters free the resources of all earlier launches, so each of them must be recorded as lost.
    assert_eq!(lost_keys, expected, "{effects:?}");
    assert!(
        matches!(effects[expected.len()..], [AgentEffect::Disconnect { .. }]),
        "only a disconnect should follow: {effects:?}"
    );
    assert_eq!(agent.prepared(key(3, 1, 0)), [], "the task must not spawn");

    let effects = agent.reconnect();
    let [
        AgentEffect::Register {
            incarnation: 2,
            fence: Fence { term: 1, .. },
            inventory,
            ..
        },
    ] = &effects[..]
    else {
        panic!("{effects:?}")
    };
    let task_key = |event: &TaskEvent| match event {
        TaskEvent::State(key, _) => Some(*key),
        _ => None,
    };
    let inventory: Vec<_> = inventory.events.iter().filter_map(task_key).collect();
    assert_eq!(
        inventory, expected,
        "tasks stay in the inventory until the log records their exits"
    );
}

fn shard_report(shard: u32, shards: u32) -> ReportedCheckpoint {
    ReportedCheckpoint {
        step: 10,
        path: "/c/step-10".into(),
        files: vec![CheckpointFile {
            path: format!("f{shard}"),
            bytes: 1,
            sha256: "00".into(),
        }],
        save_ms: 5 + u64::from(shard),
        shard,
        shards,
        trains_on: false,
    }
}

fn report(agent: &mut TestAgent, rank: u32, checkpoint: ReportedCheckpoint) -> Vec<AgentEffect> {
    agent.step(AgentInput::CheckpointReported {
        key: key(1, 1, rank),
        checkpoint,
    })
}

fn acks(effects: &[AgentEffect]) -> usize {
    let accepted = |e: &&AgentEffect| {
        matches!(
            e,
            AgentEffect::SendToTask {
                message: TaskMessage::Ack { accepted: true, .. },
                ..
            }
        )
    };
    effects.iter().filter(accepted).count()
}

fn verified(result: Result<CheckpointRecord, String>) -> AgentInput {
    AgentInput::CheckpointVerified {
        job: JobId(1),
        epoch: Epoch(1),
        step: 10,
        result,
    }
}

fn record() -> CheckpointRecord {
    CheckpointRecord {
        epoch: Epoch(1),
        step: 10,
        path: "/c/step-10".into(),
        bytes: 2,
        manifest_sha256: "11".into(),
        save_ms: 6,
    }
}

#[test]
fn checkpoint_is_acked_once_verified_and_recorded() {
    let mut agent = TestAgent::connected();
    agent.run(key(1, 1, 0));
    agent.run(key(1, 1, 1));
    assert_eq!(report(&mut agent, 1, shard_report(1, 2)), []);
    let effects = report(&mut agent, 0, shard_report(0, 2));
    // The checkpoint took as long as its slower shard.
    let [
        AgentEffect::VerifyCheckpoint {
            files, save_ms: 6, ..
        },
    ] = &effects[..]
    else {
        panic!("{effects:?}");
    };
    let paths: Vec<_> = files.iter().map(|file| file.path.as_str()).collect();
    assert_eq!(paths, ["f0", "f1"]);

    let is_verified = |event: &TaskEvent| matches!(event, TaskEvent::CheckpointVerified { .. });
    let effects = agent.step(verified(Ok(record())));
    assert!(events(&effects).next().is_some_and(is_verified));

    // Until the log records the checkpoint, each new leader is sent it.
    agent.step(AgentInput::Disconnected { session: 1 });
    let effects = agent.reconnect();
    let [AgentEffect::Register { inventory, .. }] = &effects[..] else {
        panic!("{effects:?}");
    };
    assert!(inventory.events.iter().any(is_verified));

    let effects = agent.send_same_index(|d| d.checkpoints_recorded.push((JobId(1), Epoch(1), 10)));
    assert_eq!(acks(&effects), 2);
    assert!(matches!(
        effects.last(),
        Some(AgentEffect::PruneCheckpoints(order)) if (order.recorded.step, order.keep) == (10, 2)
    ));
    let effects = report(&mut agent, 0, shard_report(0, 2));
    assert_eq!(acks(&effects), 1, "a repeated report is acknowledged");
}

#[test]
fn impossible_shards_and_bad_checkpoints_are_refused() {
    let mut agent = TestAgent::connected();
    agent.run(key(1, 1, 0));
    let rejection = |effects: &[AgentEffect]| match effects {
        [
            AgentEffect::SendToTask {
                message:
                    TaskMessage::Ack {
                        accepted: false,
                        reason,
                        ..
                    },
                ..
            },
        ] => reason.clone(),
        other => panic!("{other:?}"),
    };
    for (shard, shards) in [(0, 0), (2, 2), (0, u32::MAX)] {
        let effects = report(&mut agent, 0, shard_report(shard, shards));
        assert!(rejection(&effects).contains("is not possible"));
    }

    report(&mut agent, 0, shard_report(0, 1));
    let effects = agent.step(verified(Err("file `f0` is short".into())));
    assert_eq!(rejection(&effects), "file `f0` is short");
}

#[test]
fn heartbeat_is_sent_every_second() {
    let mut agent = TestAgent::connected();
    assert_eq!(agent.tick(999), []);
    let effects = agent.tick(1);
    assert!(
        matches!(&effects[..], [AgentEffect::Report { report, .. }] if report.events.is_empty())
    );
    assert_eq!(agent.tick(999), []);
}

#[test]
fn full_inventory_keeps_readiness_event() {
    let mut agent = TestAgent::connected();
    let key = key(2, 1, 0);
    agent.run(key);
    let order = ProbeOrder {
        key,
        port: 1,
        ready: ServiceProbe::Port,
        live: None,
        was_ready: false,
    };
    agent.send_same_index(|d| d.check_orders.push(order.clone()));
    agent.step(AgentInput::Probed {
        key,
        ready: ProbeResult::Passed(Vec::new()),
        live: None,
    });
    // The repeated order queues a readiness event, and the tombstone for an unknown job triggers a full inventory.
    let effects = agent.send_same_index(|d| {
        d.check_orders.push(order);
        d.stop.push(tombstone(1, 4));
    });
    assert!(events(&effects).any(|event| matches!(event, TaskEvent::Readiness(..))));
}
