//! Tests which nodes store and serve copies of checkpoints.

use std::collections::BTreeSet;

use berth_state::State;
use berth_state::checkpoint::copies::{choose_copy_node, nearest_holders};
use berth_types::{CheckpointKey, Epoch, JobId, NodeId};

use crate::script::LifecycleScript;

/// Three nodes in rack a, two in rack b; job 1 has a checkpoint of step 100 on n1.
fn cluster() -> LifecycleScript {
    let mut script = LifecycleScript::new();
    let nodes = ["n1", "n2", "n3", "n4", "n5"];
    for (node, rack) in nodes.into_iter().zip(["a", "a", "a", "b", "b"]) {
        script.run_line(&format!("node {node} rack={rack}"));
        script.run_line(&format!("store {node} {node}:7601"));
    }
    for line in [
        "submit train",
        "start 1 n1:0",
        "checkpoint 1 100",
        "copy 1 100 n1 written",
    ] {
        assert!(!script.run_line(line).contains("refused"), "{line}");
    }
    script
}

fn checkpoint_key(job: u64) -> CheckpointKey {
    CheckpointKey {
        job: JobId(job),
        epoch: Epoch(1),
        step: 100,
    }
}

fn copy_node(state: &State) -> Option<String> {
    let chosen = choose_copy_node(state, checkpoint_key(1), |_| true);
    chosen.map(|node| state.nodes[&node].name().to_owned())
}

#[test]
fn copy_prefers_another_rack() {
    let mut script = cluster();
    let first = copy_node(&script.state).unwrap();
    assert!(["n4", "n5"].contains(&first.as_str()), "{first}");
    script.run_line(&format!("drain {first}"));
    let second = copy_node(&script.state).unwrap();
    assert!(["n4", "n5"].contains(&second.as_str()) && first != second);

    // With all of rack b out of service, the copy stays in rack a.
    script.run_line(&format!("lost {second}"));
    let third = copy_node(&script.state).unwrap();
    assert!(["n2", "n3"].contains(&third.as_str()), "{third}");

    // A node that has a copy, or no store, is not chosen. `store` without an address removes the store.
    script.run_line("copy 1 100 n2 copied");
    assert_eq!(copy_node(&script.state).as_deref(), Some("n3"));
    script.run_line("store n3");
    assert_eq!(copy_node(&script.state), None);
}

#[test]
fn copies_of_many_jobs_are_spread() {
    let mut script = cluster();
    let mut chosen = BTreeSet::new();
    for job in 2..20 {
        script.run_line("submit train gpus=0");
        script.run_line(&format!("start {job} n1:"));
        script.run_line(&format!("checkpoint {job} 100"));
        script.run_line(&format!("copy {job} 100 n1 written"));
        if let Some(node) = choose_copy_node(&script.state, checkpoint_key(job), |_| true) {
            chosen.insert(node);
        }
    }
    assert_eq!(chosen, [NodeId(4), NodeId(5)].into());
}

#[test]
fn holders_are_sorted_nearest_first() {
    let mut script = cluster();
    script.run_line("copy 1 100 n3 copied");
    script.run_line("copy 1 100 n5 copied");
    let sources = |script: &LifecycleScript, reader: u32| -> Vec<String> {
        let job = &script.state.jobs[&JobId(1)];
        let nearest = nearest_holders(&script.state, job.id, &job.checkpoints, NodeId(reader));
        for holder in &nearest {
            assert_eq!(holder.address, format!("{}:7601", holder.node));
        }
        nearest.into_iter().map(|holder| holder.node).collect()
    };
    assert_eq!(sources(&script, 4), ["n5", "n1", "n3"]);
    assert_eq!(sources(&script, 2), ["n1", "n3", "n5"]);

    // The reader itself and lost nodes are left out.
    assert_eq!(sources(&script, 1), ["n3", "n5"]);
    script.run_line("lost n1");
    assert_eq!(sources(&script, 2), ["n3", "n5"]);
}
