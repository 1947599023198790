//! Orphans after a restore, inherited checkpoints after a requeue, and resealed scripts.

use std::sync::Arc;

use berth_state::command::{CLUSTER_VERSION, GUARANTEES_SINCE};
use berth_state::{Command, State};
use berth_types::inheritance::{Inheritance, Inherited};
use berth_types::orphan::TaskDescription;
use berth_types::secret::SealedScript;
use berth_types::{
    ArraySpec, CheckpointRecord, Epoch, Indices, JobId, JobSpec, NodeId, Rank, SecretValue,
    TaskExit, TaskInventory, TaskKey,
};
use proptest::prelude::*;

use crate::environments::{NOW, after, run};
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
        ("SubmitJob.Inherits", heir(None)),
    ]
}

fn orphan(node: NodeId, key: TaskKey) -> Command {
    let (independent, allocation) = (key.job.0 % 3 == 1, key.job.0 % 3 == 2);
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

fn record(epoch: Epoch, step: u64) -> CheckpointRecord {
    CheckpointRecord {
        epoch,
        step,
        path: "/c".into(),
        bytes: 1,
        manifest_sha256: String::new(),
        save_ms: 1,
    }
}

fn node(id: u32, incarnation: u64) -> Command {
    Command::RegisterNode {
        spec: make::node(&format!("n{id}"), 2).into(),
        incarnation,
    }
}

/// A job, or an array of which this element has inherited step 1000.
fn heir(index: Option<u32>) -> Command {
    let array = index.map(|_| {
        Box::new(ArraySpec {
            indices: Indices::of_numbers(0..3),
            limit: 2,
            ..ArraySpec::default()
        })
    });
    let mut spec = JobSpec {
        array,
        ..make::job("again", 1)
    };
    let one = Inherited {
        job: JobId(9),
        index,
        record: record(Epoch(0), 1_000),
        node: Some(NodeId(1)),
        workers: 1,
    };
    spec.checkpoint.inherits = Some(Arc::new(Inheritance {
        from_jobs: vec![one.job],
        checkpoints: vec![one],
    }));
    spec.restart.max_restarts = 1;
    Command::SubmitJob {
        key: make::key(NOW, index.is_some().into()),
        hash: 0,
        spec: Arc::new(spec),
    }
}

#[test]
fn neither_an_upgrade_nor_a_restore_gives_a_used_cluster_new_defaults() {
    let mut old = after(GUARANTEES_SINCE, [node(1, 1), heir(None)]);
    let (mut restored, mut new) = (old.clone(), State::new());
    for state in [&mut old, &mut new] {
        run(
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
fn an_orphan_holds_a_gpu_that_returns_after_the_restore() {
    let mut state = after(CLUSTER_VERSION, [node(1, 1)]);
    state.restore(10);
    let key = TaskKey {
        job: JobId(3),
        epoch: Epoch(1),
        rank: Rank(0),
    };
    run(&mut state, orphan(NodeId(1), key));
    run(
        &mut state,
        Command::RegisterNode {
            spec: make::node("n1", 10).into(),
            incarnation: 1,
        },
    );
    assert_eq!(state.nodes[&NodeId(1)].gpus[9].reserved, 1_000);
    run(&mut state, ended(NodeId(1), key, 0));
    assert_eq!(state.nodes[&NodeId(1)].gpus[9].reserved, 0);
}

#[test]
fn older_masters_never_meet_these_commands() {
    assert_eq!(
        commands().map(|(_, command)| command.since()),
        [GUARANTEES_SINCE; 3]
    );
}

#[test]
fn an_inherited_checkpoint_is_resumed_from_and_proves_nothing_of_the_new_job() {
    let (job, epoch) = (JobId(1), Epoch(1));
    let mut state = after(
        CLUSTER_VERSION,
        [node(1, 1), heir(None), make::start(1, &[0])],
    );
    assert!(!state.jobs[&job].has_just_saved(NOW));
    assert_eq!(state.places_of(job)[0].written_on, Some(NodeId(1)));
    run(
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
    run(&mut state, make::start(2, &[0]));
    let resumed = state.jobs[&job]
        .attempt
        .as_ref()
        .and_then(|attempt| attempt.resumed_step);
    assert_eq!((state.jobs[&job].restarts, resumed), (1, Some(1_000)));
    run(
        &mut state,
        Command::RecordCheckpoint {
            job,
            record: record(Epoch(2), 1_010),
            trains_on: false,
        },
    );
    assert!(
        state.jobs[&job]
            .checkpoints
            .iter()
            .map(|one| one.step)
            .eq([1_010, 1_000])
    );
}

#[test]
fn each_element_inherits_only_its_own() {
    let mut state = after(CLUSTER_VERSION, [node(1, 1), heir(Some(1))]);
    assert!(
        state
            .jobs
            .values()
            .map(|job| job.checkpoints.len())
            .eq([0, 0, 1])
    );
    run(
        &mut state,
        Command::CancelJob {
            job: JobId(1),
            user: String::new(),
        },
    );
    assert!(state.copies.is_empty());
}

fn restored() -> State {
    let mut state = after(
        CLUSTER_VERSION,
        [
            node(1, 1),
            node(2, 1),
            heir(None),
            heir(Some(1)),
            make::start(1, &[0]),
        ],
    );
    state.restore(2);
    state
}

fn after_a_restore() -> impl Strategy<Value = Command> {
    (0..14, 1..3u32, 1..9u64, 1..3u32, 0..2u32, any::<bool>()).prop_map(
        |(kind, id, job, epoch, rank, flag)| {
            let (at, job, epoch) = (NodeId(id), JobId(job), Epoch(epoch));
            let key = TaskKey {
                job,
                epoch,
                rank: Rank(rank),
            };
            match kind {
                0..4 => orphan(at, key),
                4..8 => ended(at, key, flag.into()),
                8 => Command::CancelJob {
                    job,
                    user: String::new(),
                },
                9 => Command::MarkNodeLost {
                    node: at,
                    reason: String::new(),
                },
                10 => Command::FenceNode {
                    node: at,
                    by_operator: flag,
                },
                11 => node(id, flag.into()),
                12 => Command::RecordCheckpoint {
                    job,
                    record: record(epoch, 5),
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
    fn orphans_break_no_invariant_and_end_with_their_nodes(commands in prop::collection::vec(after_a_restore(), 40)) {
        let mut state = restored();
        for command in commands {
            run(&mut state, command);
        }
        for node in [NodeId(1), NodeId(2)] {
            run(&mut state, Command::MarkNodeLost { node, reason: String::new() });
            run(&mut state, Command::FenceNode { node, by_operator: true });
        }
        prop_assert!(state.restored.orphans.is_empty());
        prop_assert!(state.nodes.values().all(|node| node.used_millicpu == 0));
    }
}
