//! An attempt that begins with one worker may have no rendezvous port.

use berth_state::Command;
use berth_state::command::{RegroupCommand, RegroupStep};
use berth_types::Epoch;

use crate::lab::{self, TestCluster};

/// The test cluster checks the state invariants. A violation would stop all planning.
#[test]
fn single_worker_grows_in_place_without_breaking_invariants() {
    let mut cluster = TestCluster::new();
    cluster.add_node(lab::node("n1", 2, "a100"));
    let job = cluster.submit(lab::job(1, 1_000)).unwrap();
    let mut plan = cluster.plan_all();
    // Port 0 means that none was leased.
    plan.bundles[0].starts[0].master_port = 0;
    cluster.apply_and_run(&plan);
    cluster.commit(Command::Regroup(RegroupCommand {
        job,
        epoch: Epoch(1),
        generation: 0,
        step: RegroupStep::Open { survives: true },
    }));

    cluster.scale_job(job, 2, 2);
    cluster.now_ms += 60_000;
    cluster.apply_plan(&cluster.plan_all());

    let attempt = cluster.state.jobs[&job].attempt.as_ref().unwrap();
    assert_eq!(attempt.epoch, Epoch(1), "the job must not restart");
    assert_eq!(attempt.size(), 2);
    assert_eq!(attempt.master_port, 0);
}
