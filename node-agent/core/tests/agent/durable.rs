//! Tests of shards on several nodes, uploads, and resuming from a store.

use std::sync::Arc;

use berth_agent_core::env::{LocalEnv, task_env};
use berth_agent_core::{
    AgentEffect, AgentInput, PrepareError, ReportedCheckpoint, ShardVerdict, TaskMessage,
};
use berth_agent_protocol::{LaunchTask, TaskEvent, TaskStores, UploadFailure, UploadOrder};
use berth_types::host::MAX_HOST_TEXT_BYTES;
use berth_types::{
    CheckpointKey, CheckpointRecord, CheckpointShard, Epoch, JobId, StoreAccess, StoreLocation,
    StoreUrl,
};

use crate::harness::{
    TestAgent, events, exit, key, launch, persisted_exits, reported_exit, states,
};

const JOB: JobId = JobId(1);
const GATHER_TIMEOUT_MS: u64 = 300_000;

fn durable_launch(epoch: u32) -> LaunchTask {
    LaunchTask {
        node_names: ["n1".into(), "n2".into()].into(),
        stores: Some(Arc::new(TaskStores {
            durable_checkpoints: true,
            ..TaskStores::default()
        })),
        ..launch(key(1, epoch, 0))
    }
}

fn running_agent() -> TestAgent {
    let mut agent = TestAgent::connected();
    agent.send(|d| d.knows_stores = true);
    agent.run_task(durable_launch(1));
    agent
}

fn record(step: u64) -> CheckpointRecord {
    CheckpointRecord {
        epoch: Epoch(1),
        step,
        path: format!("/c/step-{step}"),
        bytes: 1,
        manifest_sha256: "11".into(),
        save_ms: 5,
    }
}

fn checkpoint(step: u64) -> CheckpointKey {
    record(step).key(JOB)
}

fn report_shard(agent: &mut TestAgent, step: u64) -> Vec<AgentEffect> {
    agent.step(AgentInput::CheckpointReported {
        key: key(1, 1, 0),
        checkpoint: ReportedCheckpoint {
            step,
            path: record(step).path,
            files: Vec::new(),
            save_ms: 5,
            trains_on: false,
            shard: 1,
            shards: 2,
        },
    })
}

fn verdict(step: u64, result: Result<CheckpointRecord, String>) -> AgentInput {
    AgentInput::ShardVerified(ShardVerdict {
        checkpoint: checkpoint(step),
        shard: 1,
        result,
    })
}

fn save_shard(agent: &mut TestAgent, step: u64) -> Vec<AgentEffect> {
    let effects = report_shard(agent, step);
    assert!(
        matches!(effects[..], [AgentEffect::VerifyShard { .. }]),
        "{effects:?}"
    );
    agent.step(verdict(step, Ok(record(step))))
}

fn acknowledge(agent: &mut TestAgent, step: u64) -> Vec<AgentEffect> {
    agent.send_same_index(|d| d.checkpoints_recorded.push((JOB, Epoch(1), step)))
}

fn is_shard(event: &TaskEvent) -> bool {
    matches!(event, TaskEvent::ShardVerified(_))
}

/// Whether each answer to a task accepts its checkpoint.
fn acks(effects: &[AgentEffect]) -> Vec<bool> {
    let acks = effects.iter().filter_map(|effect| match effect {
        AgentEffect::SendToTask {
            message: TaskMessage::Ack { accepted, .. },
            ..
        } => Some(*accepted),
        _ => None,
    });
    acks.collect()
}

fn discards(effects: &[AgentEffect], step: u64) -> bool {
    effects.contains(&AgentEffect::DiscardShards {
        key: checkpoint(step),
        dir: String::new(),
    })
}

fn order_upload(agent: &mut TestAgent, step: u64) -> Vec<AgentEffect> {
    let order = UploadOrder {
        job: JOB,
        shard: CheckpointShard {
            index: 1,
            count: 2,
            record: record(step),
        },
        target: StoreLocation {
            url: StoreUrl::parse(&format!("s3://lab/step-{step}")).unwrap(),
            access: StoreAccess::default(),
        },
    };
    agent.send_same_index(|d| d.uploads.push(order))
}

fn start_upload(agent: &mut TestAgent, step: u64) -> u64 {
    match &order_upload(agent, step)[..] {
        [AgentEffect::StartUpload { id, .. }] => *id,
        other => panic!("{other:?}"),
    }
}

fn uploaded(id: u64) -> AgentInput {
    AgentInput::UploadEnded { id, failure: None }
}

fn reported_failure(effects: &[AgentEffect]) -> Option<UploadFailure> {
    match events(effects).next() {
        Some(TaskEvent::UploadEnded(result)) => result.failure.clone(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn node_shards_need_a_store_and_several_nodes() {
    let offers_shards = |launch| {
        task_env(&launch, &LocalEnv::default()).contains_key("BERTH_CHECKPOINT_NODE_SHARDS")
    };
    assert!(offers_shards(durable_launch(1)));
    let mut single = durable_launch(1);
    single.node_names = ["n1".into()].into();
    assert!(!offers_shards(single));
    let mut local = durable_launch(1);
    local.stores = None;
    assert!(!offers_shards(local.clone()));
    let mut agent = TestAgent::connected();
    agent.run_task(local);
    assert_eq!(acks(&report_shard(&mut agent, 10)), [false]);
}

#[test]
fn shard_is_repeated_only_to_leaders_that_know_stores() {
    let mut agent = running_agent();
    report_shard(&mut agent, 10);
    assert_eq!(acks(&agent.step(verdict(10, Err("torn".into())))), [false]);
    assert!(events(&save_shard(&mut agent, 10)).any(is_shard));
    assert_eq!(report_shard(&mut agent, 10), []);

    let effects = agent.reconnect();
    let [AgentEffect::Register { inventory, .. }] = &effects[..] else {
        panic!("{effects:?}");
    };
    assert!(!inventory.events.iter().any(is_shard));
    assert!(acks(&agent.tick(GATHER_TIMEOUT_MS)).is_empty());
    assert!(events(&agent.send(|d| d.knows_stores = true)).any(is_shard));
    assert!(acks(&agent.tick(GATHER_TIMEOUT_MS - 1)).is_empty());
    assert_eq!(acks(&acknowledge(&mut agent, 10)), [true]);
}

#[test]
fn incomplete_checkpoint_is_refused_and_deleted() {
    let mut agent = running_agent();
    for step in [10, 20, 30] {
        save_shard(&mut agent, step);
    }
    acknowledge(&mut agent, 20);
    for (elapsed_ms, step) in [(1, 10), (GATHER_TIMEOUT_MS, 30)] {
        let effects = agent.tick(elapsed_ms);
        assert_eq!(acks(&effects), [false]);
        assert!(discards(&effects, step));
    }
}

#[test]
fn shard_outlives_its_task() {
    let mut agent = running_agent();
    report_shard(&mut agent, 10);
    assert_eq!(states(&agent.step(exit(key(1, 1, 0), 0))), []);
    let effects = agent.step(verdict(10, Ok(record(10))));
    assert!(events(&effects).next().is_some_and(is_shard));
    let (task, _) = reported_exit(&effects);

    agent.send(|d| d.forget.push(task));
    agent.reconnect();
    assert!(events(&agent.send(|d| d.knows_stores = true)).any(is_shard));
    let effects = agent.tick(GATHER_TIMEOUT_MS);
    assert!(!discards(&effects, 10) && !events(&effects).any(is_shard));
}

#[test]
fn pruning_spares_upload_and_ignores_incomplete_steps() {
    let mut agent = running_agent();
    start_upload(&mut agent, 10);
    save_shard(&mut agent, 40);
    save_shard(&mut agent, 50);
    let Some(AgentEffect::PruneCheckpoints(order)) = acknowledge(&mut agent, 50).pop() else {
        panic!("nothing is pruned");
    };
    let on_disk = [60, 50, 40, 30, 20, 10].map(checkpoint);
    assert_eq!(order.surplus(on_disk.into()), [checkpoint(20)]);
}

#[test]
fn upload_is_not_repeated_for_a_new_leader() {
    let mut agent = running_agent();
    let id = start_upload(&mut agent, 10);
    assert_eq!(order_upload(&mut agent, 10), []);
    agent.reconnect();
    assert_eq!(agent.step(uploaded(id)), []);
    assert_eq!(reported_failure(&order_upload(&mut agent, 10)), None);

    // The same leader asks again only if the store has lost the shard.
    let id = start_upload(&mut agent, 10);
    let failure = Some(UploadFailure {
        is_local: false,
        reason: "x".repeat(2 * MAX_HOST_TEXT_BYTES),
    });
    let effects = agent.step(AgentInput::UploadEnded { id, failure });
    assert!(reported_failure(&effects).unwrap().reason.len() <= MAX_HOST_TEXT_BYTES);
}

#[test]
fn cancelled_upload_releases_its_copy_and_has_no_result() {
    let mut agent = running_agent();
    let id = start_upload(&mut agent, 10);
    assert_eq!(
        agent.send_same_index(|d| d.drop_copies.push(checkpoint(10))),
        []
    );
    let effects = order_upload(&mut agent, 20);
    assert!(effects.contains(&AgentEffect::CancelUpload { id }));
    assert!(effects.contains(&AgentEffect::DropCopies(vec![checkpoint(10)])));
    assert_eq!(agent.step(uploaded(id)), []);
    let effects = agent.send_same_index(|d| d.cancel_uploads.push(checkpoint(20)));
    assert!(matches!(effects[..], [AgentEffect::CancelUpload { .. }]));
}

#[test]
fn shutdown_waits_for_upload() {
    let mut agent = TestAgent::connected();
    agent.send(|d| d.knows_stores = true);
    let id = start_upload(&mut agent, 10);
    agent.step(AgentInput::Shutdown(true));
    assert!(!agent.core.is_vacated());
    agent.step(uploaded(id));
    assert!(agent.core.is_vacated());
}

#[test]
fn download_stays_until_tasks_are_prepared() {
    let mut agent = TestAgent::connected();
    let mut launch = durable_launch(2);
    launch.resume_from = [record(10)].into();
    agent.send_launch(launch);
    assert_eq!(
        agent.send_same_index(|d| d.drop_copies.push(checkpoint(10))),
        []
    );
    agent.prepared(key(1, 2, 0));
    assert!(
        agent
            .tick(1)
            .contains(&AgentEffect::DropCopies(vec![checkpoint(10)]))
    );
}

#[test]
fn store_outage_is_charged_to_neither_job_nor_node() {
    let mut agent = TestAgent::connected();
    agent.send_launch(durable_launch(2));
    let effects = agent.step(AgentInput::Prepared {
        key: key(1, 2, 0),
        result: Err(PrepareError::StoreOutage {
            reason: "503".into(),
        }),
    });
    let exits = persisted_exits(&effects);
    assert_eq!((exits[0].code, exits[0].node_fault), (75, true));
}
