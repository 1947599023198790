//! An attempt that begins with one worker may have no rendezvous port.

use berth_planner::policy::Backfill;
use berth_state::Command;
use berth_state::command::{RegroupOrder, RegroupStep};
use berth_types::Epoch;

use crate::lab::{self, Lab};

/// The lab checks the invariants, whose violation would stop all planning.
#[test]
fn a_single_worker_grows_in_place_without_breaking_an_invariant() {
    let plan = |lab: &Lab| lab.plan(&lab::in_order(&lab.state, Backfill::BehindReservation));
    let mut lab = Lab::new();
    lab.add_node(lab::node("n1", 2, "a100"));
    let job = lab.submit(lab::job(1, 1_000)).unwrap();
    let mut start = plan(&lab);
    start.bundles[0].starts[0].master_port = 0;
    lab.carry_out(&start);
    lab.run(job);
    lab.commit(Command::Regroup(RegroupOrder {
        job,
        epoch: Epoch(1),
        generation: 0,
        step: RegroupStep::Open { survives: true },
    }));
    lab.commit(Command::ScaleJob {
        job,
        group: 0,
        min_workers: 2,
        max_workers: 2,
        user: String::new(),
    });
    lab.now_ms += 60_000;
    lab.carry_out(&plan(&lab));
    let attempt = lab.state.jobs[&job].attempt.as_ref().unwrap();
    assert_eq!(
        (attempt.epoch, attempt.size(), attempt.master_port),
        (Epoch(1), 2, 0)
    );
}
