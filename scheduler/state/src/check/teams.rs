//! Checks that each job's charge matches its allocation, and that the totals of teams and QOS are the sums of the
//! charges.

use berth_types::JobId;

use super::ViolationReport;
use crate::State;
use crate::teams::{JobCharge, TeamAccounting};

pub(super) fn check(state: &State, rebuilt: &State, report: &mut ViolationReport) {
    let teams = &state.teams;
    report.expect(teams.tree == rebuilt.teams.tree, "TEAM_TREE", || {
        "the tree of teams is not what the configuration says".to_owned()
    });
    // The first loop finds jobs that lack a charge, and the second finds charges that outlive their jobs.
    if teams.is_active() {
        for id in state.jobs.keys() {
            check_charge(state, *id, report);
        }
    }
    for id in teams.charges.keys() {
        check_charge(state, *id, report);
    }
    report.expect(totals_match_charges(teams), "TEAM_USE", || {
        "what teams and QOS hold is not the sum of their jobs' charges".to_owned()
    });
}

fn check_charge(state: &State, id: JobId, report: &mut ViolationReport) {
    // GPU models are left out, since a node's models can change under a running job.
    let comparable = |charge: &JobCharge| {
        let amounts = [
            charge.allocated.milligpu,
            charge.allocated.millicpu,
            charge.allocated.jobs,
            charge.allocated.submitted,
            charge.firm.milligpu,
        ];
        (charge.team, charge.scopes.clone(), amounts)
    };
    let actual = state
        .teams
        .charges
        .get(&id)
        .map(|charge| comparable(charge));
    let expected = state
        .job(id)
        .and_then(|job| Some(comparable(&state.charge_of(job)?)));
    report.expect(actual == expected, "TEAM_CHARGE", || {
        format!("job {id} is charged with {actual:?} but holds {expected:?}")
    });
}

fn totals_match_charges(teams: &TeamAccounting) -> bool {
    let mut summed = teams.clone();
    summed.records = Default::default();
    summed.sums = Default::default();
    let is_added = true;
    // The time affects only past usage, which is not compared.
    let now_ms = 0;
    for charge in teams.charges.values() {
        summed.apply_charge(charge, is_added, now_ms);
    }
    let mut ids = teams.records.keys().chain(summed.records.keys());
    let records_match = ids.all(|id| {
        let actual = teams.record(*id);
        let expected = summed.record(*id);
        actual.allocated == expected.allocated
            && actual.firm == expected.firm
            && actual.running == expected.running
            && actual.leaving == expected.leaving
    });
    records_match && summed.sums == teams.sums
}
