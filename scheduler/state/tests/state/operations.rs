//! Tests the records of multi-step operations.

use berth_state::apply::apply;
use berth_state::codec::{decode_state, encode_state};
use berth_state::command::CLUSTER_VERSION;
use berth_state::operations::{BatchSplit, InstancePhase, OperationStep, PoolInstance};
use berth_state::{Command, State};
use berth_types::{Epoch, JobId, MasterId, MasterInfo};

use crate::make;

/// Named samples for the golden encoding tests.
pub(crate) fn commands() -> Vec<(&'static str, Command)> {
    let split = BatchSplit {
        epoch: Epoch(2),
        generation: 1,
        from_step: 300,
        parts: vec![1_500, 500],
    };
    let step = OperationStep::SplitBatch(JobId(7), split);
    vec![
        ("RetireMaster", retire(1, Some(4))),
        ("SetInstance", terminate()),
        ("SplitBatch", Command::RecordOperation(step)),
    ]
}

fn retire(id: u64, successor: Option<u64>) -> Command {
    let id = MasterId(id);
    let successor = successor.map(MasterId);
    Command::RecordOperation(OperationStep::RetireMaster { id, successor })
}

fn remove(id: u64) -> Command {
    Command::SetMaster {
        id: MasterId(id),
        info: None,
    }
}

fn terminate() -> Command {
    let instance = PoolInstance {
        pool: "burst".into(),
        phase: InstancePhase::Terminating,
        ..PoolInstance::default()
    };
    Command::RecordOperation(OperationStep::SetInstance(
        "burst-0".into(),
        Some(Box::new(instance)),
    ))
}

/// The snapshot of a cluster of three masters after these commands.
fn state_after(commands: &[Command]) -> State {
    let master = |id| {
        let address = format!("master-{id}:7600");
        (MasterId(id), MasterInfo { address })
    };
    let start = [
        Command::Bootstrap {
            cluster_id: 1,
            masters: (1..=3).map(master).collect(),
        },
        Command::SetClusterVersion {
            version: CLUSTER_VERSION,
        },
    ];
    let entry = make::entry(1, [&start, commands].concat());
    let mut state = State::new();
    apply(&mut state, 1, &entry);
    assert_eq!(state.check(), Ok(()));
    decode_state(&encode_state(&state)).expect("snapshot decodes")
}

#[test]
fn retirement_is_updated_when_either_master_is_removed() {
    // The commands after master 1 begins to retire in favour of 2, and its successor if it is still retiring.
    for (later, successor) in [
        (vec![], Some(2)),
        // Unknown masters, and a master as its own successor, are rejected.
        (
            vec![retire(9, None), retire(1, Some(9)), retire(1, Some(1))],
            Some(2),
        ),
        // Removing either master ends the retirement.
        (vec![remove(1)], None),
        (vec![remove(2)], None),
        // The successor's own successor takes over, unless that is master 1 itself.
        (vec![retire(2, Some(3)), remove(2)], Some(3)),
        (vec![retire(2, Some(1)), remove(2)], None),
        // The last master cannot retire.
        (vec![retire(1, None), remove(2), remove(3)], None),
    ] {
        let state = state_after(&[vec![retire(1, Some(2))], later.clone()].concat());
        let expected = successor.map(|new| (MasterId(1), Some(MasterId(new))));
        assert_eq!(
            Vec::from_iter(state.operations.retiring),
            Vec::from_iter(expected),
            "{later:?}"
        );
    }
}

#[test]
fn node_that_registers_during_its_termination_takes_no_work() {
    let register = |name: &str| Command::RegisterNode {
        spec: make::node(name, 2).into(),
        incarnation: 1,
        live_tasks: Vec::new(),
    };
    let state = state_after(&[terminate(), register("burst-0"), register("burst-1")]);
    assert!(!state.node_named("burst-0").unwrap().is_schedulable());
    assert!(state.node_named("burst-1").unwrap().is_schedulable());
}

#[test]
fn restore_cancels_retirements_and_terminations() {
    let mut state = state_after(&[retire(1, Some(2)), terminate()]);
    state.restore(1_000);
    assert!(state.operations.retiring.is_empty());
    // The instance has no registered node, so it counts as booting again.
    let instance = &state.operations.instances["burst-0"];
    assert_eq!(instance.phase, InstancePhase::Booting);
    assert!(instance.is_restored);
}
