//! Property test of the core's invariants under any order of events, with agent and keeper crashes, and with delayed,
//! repeated and lost messages.

use berth_agent_core::EnabledHooks;
use berth_agent_protocol::TaskEvent;
use berth_types::TaskInventory;
use proptest::prelude::*;
use proptest::sample::Index;

use crate::model::{ModelAction, NodeModel};

const JOBS: u64 = 3;
const RANKS: u32 = 2;

fn action() -> impl Strategy<Value = ModelAction> {
    let launch = (0..JOBS, 0..RANKS, any::<bool>())
        .prop_map(|(job, rank, newer)| ModelAction::Launch { job, rank, newer });
    prop_oneof![
        6 => launch,
        3 => (0..JOBS).prop_map(ModelAction::Tombstone),
        4 => Just(ModelAction::ForgetSome),
        2 => any::<Index>().prop_map(ModelAction::Replay),
        2 => Just(ModelAction::Reconnect),
        1 => Just(ModelAction::Disconnect),
        8 => Just(ModelAction::DeliverToKeeper),
        8 => Just(ModelAction::DeliverToAgent),
        6 => any::<bool>().prop_map(|succeeds| ModelAction::Prepared { succeeds }),
        6 => prop::bool::weighted(0.8).prop_map(|succeeds| ModelAction::HookEnds { succeeds }),
        5 => any::<Index>().prop_map(ModelAction::ProcessEnds),
        4 => (1u64..4_000).prop_map(ModelAction::AdvanceTime),
        1 => any::<bool>().prop_map(|requests_arrive| ModelAction::AgentRestarts { requests_arrive }),
        1 => Just(ModelAction::KeeperRestarts),
    ]
}

fn enabled_hooks() -> impl Strategy<Value = EnabledHooks> {
    prop_oneof![3 => Just((false, false)), 1 => any::<(bool, bool)>(), 2 => Just((true, true))]
        .prop_map(|(prolog, epilog)| EnabledHooks { prolog, epilog })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1_500, ..ProptestConfig::default() })]

    #[test]
    fn invariants_hold_in_any_event_order(
        actions in prop::collection::vec(action(), 1..120),
        hooks in enabled_hooks(),
    ) {
        let mut model = NodeModel::new(hooks);
        for action in actions {
            // The model asserts the invariants as it performs each effect.
            model.apply(action);
        }

        model.stop_all_and_settle();
        prop_assert!(model.running().is_empty(), "running despite a tombstone: {:?}", model.running());
        let reported: Vec<_> = model.inventory().into_iter().filter_map(|event| match event {
            TaskEvent::State(key, TaskInventory::Ended(_)) => Some(key),
            _ => None,
        }).collect();
        prop_assert_eq!(reported, model.recorded(), "the inventory should list every exit record");

        model.forget_all();
        prop_assert_eq!(model.task_count(), 0, "the agent kept forgotten tasks");
        prop_assert!(model.recorded().is_empty(), "the keeper kept forgotten records");
    }
}
