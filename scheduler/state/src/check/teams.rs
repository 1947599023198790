//! Checks that each job's charge matches its allocation, and that the totals of teams and QOS are the sums of the
//! charges.

use super::ViolationReport;
use crate::State;
use crate::teams::{JobCharge, TeamRecord};

pub(super) fn check(state: &State, derived: &State, report: &mut ViolationReport) {
    let teams = &state.teams;
    report.expect(teams.tree == derived.teams.tree, "TEAM_TREE", || {
        "the tree of teams is not what the configuration says".to_owned()
    });
    // GPU models are left out, since a node's models can change under a running job.
    let comparable = |charge: &JobCharge| {
        let allocated = &charge.allocated;
        (
            charge.team,
            charge.scopes.clone(),
            [
                allocated.milligpu,
                allocated.millicpu,
                allocated.jobs,
                allocated.submitted,
                charge.firm.milligpu,
            ],
        )
    };
    for id in state
        .jobs
        .keys()
        .take_while(|_| teams.is_active())
        .chain(teams.charges.keys())
    {
        let actual = teams.charges.get(id).map(|charge| comparable(charge));
        let expected = state
            .job(*id)
            .and_then(|job| Some(comparable(&state.charge_of(job)?)));
        report.expect(actual == expected, "TEAM_CHARGE", || {
            format!("job {id} is charged with {actual:?} but holds {expected:?}")
        });
    }
    let mut summed = teams.clone();
    (summed.records, summed.sums) = Default::default();
    teams
        .charges
        .values()
        .for_each(|charge| summed.apply_charge(charge, true, 0));
    let sums = |record: &TeamRecord| {
        [
            &record.allocated,
            &record.firm,
            &record.running,
            &record.leaving,
        ]
        .map(Clone::clone)
    };
    let mut ids = teams.records.keys().chain(summed.records.keys());
    let is_equal = summed.sums == teams.sums
        && ids.all(|id| sums(teams.record(*id)) == sums(summed.record(*id)));
    report.expect(is_equal, "TEAM_USE", || {
        "what teams and QOS hold is not the sum of their jobs' charges".to_owned()
    });
}
