//! What another scheduler's pods hold is in use, and will be free again.

use berth_planner::WhyParts;
use berth_planner::policy::{Proposal, Rest};
use berth_pods::Kind;
use berth_state::query;
use berth_types::job_rules::RELEASE_0_5;
use serde_json::{Value, json};

use crate::cluster::{Cluster, GPU, requesting};
use crate::fixture::{Lab, reported, with};

fn foreign(requests: Value) -> Value {
    with(
        requesting(requests),
        &json!({ "spec": { "schedulerName": "other", "nodeName": "n1" } }),
    )
}

fn why(cluster: &Cluster) -> WhyParts {
    berth_planner::why(
        &cluster.masters.state,
        cluster.job_of("mine"),
        None,
        cluster.masters.now_ms,
    )
}

#[test]
fn a_pod_waits_for_the_gpus_cpus_or_memory_of_another_scheduler() {
    for (requests, used) in [
        (json!({ GPU: "3" }), 3_000),
        (json!({ GPU: "4", "cpu": "6" }), 4_000),
        (json!({ "memory": "40Gi" }), 0),
    ] {
        let mut cluster = Cluster::new(1, json!({ GPU: "4" }));
        cluster.pod("other", foreign(requests.clone()));
        cluster.pod("mine", requesting(requests));
        assert!(cluster.settle().is_empty());
        let (why, state) = (why(&cluster), &cluster.masters.state);
        assert_eq!(
            (&*why.reason, &*why.unblock),
            ("Resources", "the end of another scheduler's pods")
        );
        assert_eq!(
            why.evidence[0].contains("in use by another scheduler"),
            used > 0
        );
        let plan = cluster.masters.plan(&Proposal {
            rest: Rest::InTurn,
            ..Proposal::default()
        });
        assert_eq!(
            plan.waiting[&cluster.job_of("mine").id].code.as_str(),
            "Resources"
        );
        let node = query::node_view(
            state,
            state.node_named("n1").unwrap(),
            true,
            &Default::default(),
        );
        assert_eq!(node.used_milligpu.iter().sum::<u32>(), used);
        // No resources stay idle for a pod whose end nobody knows.
        cluster.pod("small", requesting(json!({ "cpu": "1" })));
        assert_eq!(cluster.settle(), ["small"]);
        cluster.exit("other", 0);
        assert_eq!(cluster.settle(), ["mine", "small"]);
    }
}

#[test]
fn gpus_that_the_plugin_withholds_are_neither_in_use_nor_unhealthy() {
    let mut cluster = Cluster::new(1, json!({ GPU: "3" }));
    cluster.pod("other", foreign(json!({ GPU: "2" })));
    cluster.pod("mine", requesting(json!({ GPU: "4" })));
    cluster.settle();
    let why = why(&cluster);
    assert_eq!(why.reason, "ReqNodeNotAvail");
    assert!(
        why.evidence[0].contains("2 in use by another scheduler, 1 not offered by Kubernetes,"),
        "{why:?}"
    );
}

#[test]
fn a_foreign_claim_is_reported_to_new_masters_and_a_daemon_set_is_not() {
    for (version, gpus, millicpu) in [(RELEASE_0_5, vec![3], 2_000), (0, vec![], 0)] {
        let mut lab = Lab::new();
        lab.work.cluster_version = version;
        let results = json!([{ "driver": "gpu.nvidia.com", "pool": "n1", "device": "gpu-0" }]);
        lab.put(
            Kind::Claim,
            "c",
            json!({ "status": { "allocation": { "devices": { "results": results } } } }),
        );
        lab.pod("other", foreign(json!({ "cpu": "2" })));
        let owner = json!({ "metadata": { "ownerReferences": [{ "kind": "DaemonSet", "controller": true }] } });
        lab.pod("daemon", with(foreign(json!({ "cpu": "1" })), &owner));
        let foreign = reported(&lab.decide()).foreign.clone();
        assert_eq!((foreign.gpus, foreign.millicpu), (gpus, millicpu));
    }
}
