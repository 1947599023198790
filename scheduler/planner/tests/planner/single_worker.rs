//! An attempt that begins with one worker may have no rendezvous port.

use berth_planner::policy::BackfillMode;
use berth_state::Command;
use berth_state::command::{RegroupCommand, RegroupStep};
use berth_types::Epoch;

use crate::lab::{self, TestCluster};

/// The test cluster checks the state invariants. A violation would stop all planning.
#[test]
fn single_worker_grows_in_place_without_breaking_invariants() {
    let plan = |cluster: &TestCluster| {
        cluster.plan(&lab::propose_all(
            &cluster.state,
            BackfillMode::BehindReservation,
        ))
    };
    let mut cluster = TestCluster::new();
    cluster.add_node(lab::node("n1", 2, "a100"));
    let job = cluster.submit(lab::job(1, 1_000)).unwrap();
    let mut start = plan(&cluster);
    start.bundles[0].starts[0].master_port = 0;
    cluster.apply_plan(&start);
    cluster.report_running(job);
    cluster.commit(Command::Regroup(RegroupCommand {
        job,
        epoch: Epoch(1),
        generation: 0,
        step: RegroupStep::Open { survives: true },
    }));
    cluster.commit(Command::ScaleJob {
        job,
        group: 0,
        min_workers: 2,
        max_workers: 2,
        user: String::new(),
    });
    cluster.now_ms += 60_000;
    cluster.apply_plan(&plan(&cluster));
    let attempt = cluster.state.jobs[&job].attempt.as_ref().unwrap();
    assert_eq!(
        (attempt.epoch, attempt.size(), attempt.master_port),
        (Epoch(1), 2, 0)
    );
}
