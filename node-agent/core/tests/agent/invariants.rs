//! Property test of the core's invariants under any order of events, with agent and keeper crashes, and with delayed,
//! repeated and lost messages.

use crate::model::{ModelAction, NodeModel};
use berth_agent_core::EnabledHooks;
use berth_agent_protocol::TaskEvent;
use berth_types::TaskInventory;
use proptest::prelude::*;

fn actions() -> impl Strategy<Value = Vec<ModelAction>> {
    prop::collection::vec(
        prop_oneof![
            6 => (0u64..3, 0u32..2, any::<bool>()).prop_map(|(job, rank, newer)| ModelAction::Launch { job, rank, newer }),
            3 => (0u64..3).prop_map(ModelAction::Tombstone),
            4 => Just(ModelAction::ForgetSome),
            2 => any::<prop::sample::Index>().prop_map(ModelAction::Replay),
            2 => Just(ModelAction::Reconnect),
            1 => Just(ModelAction::Disconnect),
            8 => Just(ModelAction::DeliverToKeeper),
            8 => Just(ModelAction::DeliverToAgent),
            6 => any::<bool>().prop_map(ModelAction::Prepared),
            6 => prop::bool::weighted(0.8).prop_map(ModelAction::HookEnds),
            5 => any::<prop::sample::Index>().prop_map(ModelAction::ProcessEnds),
            4 => (1u64..4_000).prop_map(ModelAction::AdvanceTime),
            1 => any::<bool>().prop_map(ModelAction::AgentRestarts),
            1 => Just(ModelAction::KeeperRestarts),
        ],
        1..120,
    )
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1_500, ..ProptestConfig::default() })]

    #[test]
    fn invariants_hold_in_any_event_order(
        actions in actions(),
        hooks in prop_oneof![3 => Just((false, false)), 1 => any::<(bool, bool)>(), 2 => Just((true, true))],
    ) {
        let (prolog, epilog) = hooks;
        let mut model = NodeModel::new(EnabledHooks { prolog, epilog });
        for action in actions {
            // The model asserts the invariants as it performs each effect.
            model.apply(action);
        }
        model.stop_all_and_settle();
        prop_assert!(model.running().is_empty(), "everything stops after a tombstone: {:?}", model.running());
        let reported: Vec<_> = model.inventory().into_iter().filter_map(|event| match event {
            TaskEvent::State(key, TaskInventory::Ended(_)) => Some(key),
            _ => None,
        }).collect();
        prop_assert_eq!(reported, model.recorded(), "each record is in the inventory");
        model.forget_all();
        prop_assert_eq!((model.task_count(), model.recorded().len()), (0, 0), "nothing is kept for ever");
    }
}
