//! Tests of what health records store. `scripts/health.txt` covers their events.

use berth_state::command::RELEASE_0_5;

use crate::script::LifecycleScript;

#[test]
fn machine_wide_xid_is_not_attributed_to_an_operator() {
    for version in [RELEASE_0_5 - 1, RELEASE_0_5] {
        let mut script = LifecycleScript::new();
        script.run_line("node n1 gpus=4");
        script.state.cluster_version = version;
        script.run_line("xid n1 0 151");

        let node = script.state.nodes.values().next().unwrap();
        let health = script.state.health.get(&node.id).unwrap();
        let reason = health.record(None).unwrap().reason();
        assert!(reason.starts_with("quarantined: "), "{reason}");
        assert_eq!(reason.contains("by hand"), version < RELEASE_0_5);
    }
}
