//! Tests orphans after a restore, inherited checkpoints after a requeue, and resealed scripts.

use std::sync::Arc;

use berth_state::command::{CLUSTER_VERSION, GUARANTEES_SINCE};
use berth_state::{Command, State};
use berth_types::inheritance::{CheckpointInheritance, InheritedCheckpoint};
use berth_types::orphan::TaskDescription;
use berth_types::secret::SealedScript;
use berth_types::{
    ArraySpec, CheckpointRecord, Epoch, IndexRanges, JobId, JobSpec, NodeId, Rank, SecretValue,
    TaskExit, TaskInventory, TaskKey,
};
use proptest::prelude::*;

use crate::environments::{NOW, build_state, commit};
use crate::make;

pub(crate) fn commands() -> [(&'static str, Command); 3] {
    let script = SealedScript {
        job: JobId(1),
        user: "ann".into(),
        sealed: SecretValue(vec![1, 2]),
    };
    [
        ("ResealScript", Command::ResealScript(script)),
        ("RecordOrphans", orphan(NodeId(1), TaskKey::default())),
        ("SubmitJob.Inherits", submit_inheriting(None)),
    ]
}

fn orphan(node: NodeId, key: TaskKey) -> Command {
    let independent = key.job.0 % 3 == 1;
    let allocation = key.job.0 % 3 == 2;
    Command::RecordOrphans(
        node,
        vec![TaskDescription {
            key,
            gpus: vec![0, 9],
            millicpu: 1_000,
            independent,
            allocation,
            ..TaskDescription::default()
        }],
    )
}

fn ended(node: NodeId, key: TaskKey, code: i32) -> Command {
    let exit = TaskExit {
        code,
        at_ms: NOW,
        reason: String::new(),
        node_fault: false,
        usage: None,
    };
    Command::RecordTasks {
        node,
        tasks: vec![(key, TaskInventory::Ended(exit))],
    }
}

fn checkpoint_record(epoch: Epoch, step: u64) -> CheckpointRecord {
    CheckpointRecord {
        epoch,
        step,
        path: "/c".into(),
        bytes: 1,
        manifest_sha256: String::new(),
        save_ms: 1,
    }
}

fn register_node(id: u32, incarnation: u64) -> Command {
    Command::RegisterNode {
        spec: make::node(&format!("n{id}"), 2).into(),
        incarnation,
    }
}

/// Submits a job that inherits step 1000, or an array whose element `index` does.
fn submit_inheriting(index: Option<u32>) -> Command {
    let array = index.map(|_| {
        Box::new(ArraySpec {
            indices: IndexRanges::from_sorted(0..3),
            limit: 2,
            ..ArraySpec::default()
        })
    });
    let mut spec = JobSpec {
        array,
        ..make::job("again", 1)
    };
    let inherited = InheritedCheckpoint {
        job: JobId(9),
        index,
        record: checkpoint_record(Epoch(0), 1_000),
        node: Some(NodeId(1)),
        workers: 1,
    };
    spec.checkpoint.inherits = Some(Arc::new(CheckpointInheritance {
        from_jobs: vec![inherited.job],
        checkpoints: vec![inherited],
    }));
    spec.restart.max_restarts = 1;
    Command::SubmitJob {
        key: make::key(NOW, index.is_some().into()),
        hash: 0,
        spec: Arc::new(spec),
    }
}

#[test]
fn used_cluster_keeps_its_defaults_after_upgrade_or_restore() {
    let mut old = build_state(
        GUARANTEES_SINCE,
        [register_node(1, 1), submit_inheriting(None)],
    );
    let mut restored = old.clone();
    let mut new = State::new();
    for state in [&mut old, &mut new] {
        commit(
            state,
            Command::SetClusterVersion {
                version: CLUSTER_VERSION,
            },
        );
    }
    restored.restore(10);
    new.restore(10);
    assert_eq!(
        [old, restored, new].map(|state| state.initial_version),
        [0, 0, CLUSTER_VERSION]
    );
}

#[test]
fn orphan_holds_a_gpu_that_returns_after_the_restore() {
    let mut state = build_state(CLUSTER_VERSION, [register_node(1, 1)]);
    state.restore(10);
    let key = TaskKey {
        job: JobId(3),
        epoch: Epoch(1),
        rank: Rank(0),
    };
    commit(&mut state, orphan(NodeId(1), key));
    commit(
        &mut state,
        Command::RegisterNode {
            spec: make::node("n1", 10).into(),
            incarnation: 1,
        },
    );
    assert_eq!(state.nodes[&NodeId(1)].gpus[9].reserved, 1_000);
    commit(&mut state, ended(NodeId(1), key, 0));
    assert_eq!(state.nodes[&NodeId(1)].gpus[9].reserved, 0);
}

#[test]
fn recovery_commands_require_their_cluster_version() {
    assert_eq!(
        commands().map(|(_, command)| command.since()),
        [GUARANTEES_SINCE; 3]
    );
}

#[test]
fn inherited_checkpoint_is_resumed_but_not_credited_to_the_job() {
    let (job, epoch) = (JobId(1), Epoch(1));
    let mut state = build_state(
        CLUSTER_VERSION,
        [
            register_node(1, 1),
            submit_inheriting(None),
            make::start(1, &[0]),
        ],
    );
    assert!(!state.jobs[&job].has_fresh_checkpoint(NOW));
    assert_eq!(
        state.checkpoint_locations(job)[0].written_on,
        Some(NodeId(1))
    );
    commit(
        &mut state,
        ended(
            NodeId(1),
            TaskKey {
                job,
                epoch,
                rank: Rank(0),
            },
            1,
        ),
    );
    commit(&mut state, make::start(2, &[0]));
    let resumed = state.jobs[&job]
        .attempt
        .as_ref()
        .and_then(|attempt| attempt.resumed_step);
    assert_eq!((state.jobs[&job].restarts, resumed), (1, Some(1_000)));
    commit(
        &mut state,
        Command::RecordCheckpoint {
            job,
            record: checkpoint_record(Epoch(2), 1_010),
            trains_on: false,
        },
    );
    assert!(
        state.jobs[&job]
            .checkpoints
            .iter()
            .map(|checkpoint| checkpoint.step)
            .eq([1_010, 1_000])
    );
}

#[test]
fn element_inherits_only_its_own_checkpoint() {
    let mut state = build_state(
        CLUSTER_VERSION,
        [register_node(1, 1), submit_inheriting(Some(1))],
    );
    assert!(
        state
            .jobs
            .values()
            .map(|job| job.checkpoints.len())
            .eq([0, 0, 1])
    );
    commit(
        &mut state,
        Command::CancelJob {
            job: JobId(1),
            user: String::new(),
        },
    );
    assert!(state.checkpoint_copies.is_empty());
}

fn restored_state() -> State {
    let mut state = build_state(
        CLUSTER_VERSION,
        [
            register_node(1, 1),
            register_node(2, 1),
            submit_inheriting(None),
            submit_inheriting(Some(1)),
            make::start(1, &[0]),
        ],
    );
    state.restore(2);
    state
}

fn post_restore_command() -> impl Strategy<Value = Command> {
    (0..14, 1..3u32, 1..9u64, 1..3u32, 0..2u32, any::<bool>()).prop_map(
        |(kind, id, job, epoch, rank, flag)| {
            let node_id = NodeId(id);
            let job = JobId(job);
            let epoch = Epoch(epoch);
            let key = TaskKey {
                job,
                epoch,
                rank: Rank(rank),
            };
            match kind {
                0..4 => orphan(node_id, key),
                4..8 => ended(node_id, key, flag.into()),
                8 => Command::CancelJob {
                    job,
                    user: String::new(),
                },
                9 => Command::MarkNodeLost {
                    node: node_id,
                    reason: String::new(),
                },
                10 => Command::FenceNode {
                    node: node_id,
                    by_operator: flag,
                },
                11 => register_node(id, flag.into()),
                12 => Command::RecordCheckpoint {
                    job,
                    record: checkpoint_record(epoch, 5),
                    trains_on: false,
                },
                _ => make::start(1_001, &[1]),
            }
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// `run` checks the invariants and a snapshot after each command.
    #[test]
    fn orphans_break_no_invariant_and_end_with_their_nodes(commands in prop::collection::vec(post_restore_command(), 40)) {
        let mut state = restored_state();
        for command in commands {
            commit(&mut state, command);
        }
        for node in [NodeId(1), NodeId(2)] {
            commit(&mut state, Command::MarkNodeLost { node, reason: String::new() });
            commit(&mut state, Command::FenceNode { node, by_operator: true });
        }
        prop_assert!(state.restored.orphans.is_empty());
        prop_assert!(state.nodes.values().all(|node| node.used_millicpu == 0));
    }
}
