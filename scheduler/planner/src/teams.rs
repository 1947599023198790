//! How teams stand in a round: what their quotas cover, and what they have had for their weights.
//!
//! [`limits`] keeps jobs within the limits of teams and QOS, and [`reclaim`] preempts for quotas and higher classes.

pub(crate) mod limits;
pub(crate) mod models;
mod reclaim;
pub(crate) mod shares;

use std::collections::BTreeMap;

use berth_state::command::Bundle;
use berth_state::teams::{Allocated, TeamNode, TeamRoom};
use berth_state::{Job, State};
use berth_types::{JobSpec, MILLI, Resource, TeamId};

/// All teams, with what a round has planned so far.
#[derive(Clone, Debug)]
pub(crate) struct Teams<'a> {
    pub(crate) state: &'a State,
    now_ms: u64,
    pub(crate) room: TeamRoom<'a>,
    /// What counts against quotas, with this round's starts.
    firm: BTreeMap<TeamId, Allocated>,
    /// The same without them, and without this round's evictions. A start is no reason to stop what ran before.
    staying: BTreeMap<TeamId, Allocated>,
}

/// The GPUs of `firm` that no quota of their model covers, and the quota for any model.
fn general_use(team: &TeamNode, firm: &Allocated) -> (u64, u64) {
    let (mut used, mut quota) = (firm.milligpu, 0);
    for (resource, amount) in Resource::each(&team.quota) {
        match resource {
            Resource::Gpus => quota = amount,
            model => used = used.saturating_sub(firm.get(model).min(amount)),
        }
    }
    (used, quota)
}

/// True if a team with `firm` holds `part` beyond its quota, at least partly.
fn borrows(team: &TeamNode, firm: &Allocated, part: &Allocated) -> bool {
    let within = Resource::each(&team.quota)
        .filter(|(resource, quota)| *resource != Resource::Gpus && firm.get(*resource) <= *quota);
    let (used, quota) = general_use(team, firm);
    used > quota && within.map(|(model, _)| part.get(model)).sum::<u64>() < part.milligpu
}

impl<'a> Teams<'a> {
    /// `None` if nothing of the kind is configured.
    pub(crate) fn of(state: &'a State, now_ms: u64) -> Option<Self> {
        state.teams.is_active().then(|| Self {
            state,
            now_ms,
            room: TeamRoom::new(state, now_ms),
            firm: BTreeMap::new(),
            staying: BTreeMap::new(),
        })
    }

    /// A job starts with so much.
    pub(crate) fn take(&mut self, spec: &JobSpec, amount: Allocated) {
        if self.state.teams.tree.has_quotas && self.state.is_preemptible(spec) != Some(true) {
            change_firm(self.state, &mut self.firm, spec.team(), &amount, true);
        }
        self.room.change(spec, amount, true);
    }

    /// Counts a bundle that has joined the plan.
    pub(crate) fn count(&mut self, bundle: &Bundle) {
        let state = self.state;
        for charge in
            (bundle.evictions.iter()).filter_map(|eviction| state.teams.charges.get(&eviction.job))
        {
            change_firm(state, &mut self.staying, charge.team, &charge.firm, false);
        }
        for start in &bundle.starts {
            if let Some(job) = state
                .job(start.job)
                .filter(|job| !state.reservations.contains_key(&job.id))
            {
                self.take(
                    &job.spec,
                    Allocated::placed(state, &job.spec, &start.placements),
                );
            }
        }
    }

    /// True if a team's quota covers so many more GPUs of one of the models that `is_usable`.
    pub(crate) fn covers(
        &self,
        team: &TeamNode,
        milligpu: u64,
        is_usable: impl Fn(&str) -> bool,
    ) -> bool {
        if team.quota.is_empty() || milligpu == 0 {
            return false;
        }
        let firm =
            (self.firm.get(&team.id)).unwrap_or_else(|| &self.state.teams.record(team.id).firm);
        let of_models = Resource::each(&team.quota)
            .filter(|(resource, _)| matches!(resource, Resource::Model(model) if is_usable(model)));
        let of_model = of_models
            .map(|(model, quota)| quota.saturating_sub(firm.get(model)))
            .max();
        let (used, quota) = general_use(team, firm);
        milligpu
            <= quota
                .saturating_sub(used)
                .saturating_add(of_model.unwrap_or(0))
    }

    /// The limit that a pending job passes at its smallest size, on any nodes.
    pub(crate) fn least_excess(&self, job: &Job) -> Option<berth_state::teams::Excess<'a>> {
        self.room.excess(
            job,
            &Allocated::least(self.state, self.state.next_spec(job)),
        )
    }

    /// A line for each level of a job, such as `team vision: 20 GPUs in use, weight 2, a quota of 16 GPUs`.
    pub(crate) fn told(&self, spec: &JobSpec) -> impl Iterator<Item = String> {
        self.state.teams.tree.lineage(spec.team()).map(|team| {
            let record = self.state.teams.record(team.id);
            let used = Resource::Gpus.text(record.running.milligpu);
            let mut text = format!("team {}: {used} in use, weight {}", team.name, team.weight);
            for (what, amounts) in [("quota", &team.quota), ("limit", &team.limit)] {
                let amounts = Vec::from_iter(
                    Resource::each(amounts).map(|(resource, amount)| resource.text(amount)),
                );
                if !amounts.is_empty() {
                    text += &format!(", a {what} of {}", amounts.join(" and "));
                }
            }
            if let Some(budget) = team.budget {
                let spent = record.spent_by(budget.period, self.now_ms) / u64::from(MILLI);
                let [spent, whole] = [spent, budget.gpu_ms].map(|gpu_ms| gpu_ms as f64 / 3.6e6);
                text += &format!(", {spent:.1} of {whole:.1} GPU-hours spent");
            }
            text
        })
    }
}

/// Changes the sums of a team and those above it, which begin as the state has them.
fn change_firm(
    state: &State,
    sums: &mut BTreeMap<TeamId, Allocated>,
    team: TeamId,
    part: &Allocated,
    is_added: bool,
) {
    for team in state.teams.tree.counted_in(team) {
        let sum = sums
            .entry(team)
            .or_insert_with(|| state.teams.record(team).firm.clone());
        sum.change(part, is_added);
    }
}

/// A team and those above it, as far as they are not above `other` too.
pub(crate) fn branch(
    state: &State,
    team: TeamId,
    other: TeamId,
) -> impl Iterator<Item = &TeamNode> + Clone {
    let tree = &state.teams.tree;
    (tree.lineage(team))
        .take_while(move |team| tree.lineage(other).all(|above| above.id != team.id))
}
