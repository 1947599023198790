//! Each job is charged with what it holds, and the sums of teams and QOS are those of the charges.

use super::Report;
use crate::State;
use crate::teams::{Charge, TeamRecord};

pub(super) fn check(state: &State, derived: &State, report: &mut Report) {
    let teams = &state.teams;
    report.expect(teams.tree == derived.teams.tree, "TEAM_TREE", || {
        "the tree of teams is not what the configuration says".to_owned()
    });
    // Without models, which a node can change under a running job.
    let essence = |charge: &Charge| {
        let held = &charge.held;
        (
            charge.team,
            charge.scopes.clone(),
            [
                held.milligpu,
                held.millicpu,
                held.jobs,
                held.submitted,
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
        let is = teams.charges.get(id).map(|charge| essence(charge));
        let should = state
            .job(*id)
            .and_then(|job| Some(essence(&state.charge_of(job)?)));
        report.expect(is == should, "TEAM_CHARGE", || {
            format!("job {id} is charged with {is:?} but holds {should:?}")
        });
    }
    let mut summed = teams.clone();
    (summed.records, summed.sums) = Default::default();
    (teams.charges.values()).for_each(|charge| summed.count(charge, true, 0));
    let sums = |record: &TeamRecord| {
        [&record.held, &record.firm, &record.running, &record.leaving].map(Clone::clone)
    };
    let mut ids = teams.records.keys().chain(summed.records.keys());
    let is_equal = summed.sums == teams.sums
        && ids.all(|id| sums(teams.record(*id)) == sums(summed.record(*id)));
    report.expect(is_equal, "TEAM_USE", || {
        "what teams and QOS hold is not the sum of their jobs' charges".to_owned()
    });
}
