//! The whole configuration is replaced, or nothing of it. Running jobs continue whatever it says.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_types::slurm_env::USUAL_QOS;
use berth_types::units::counted;
use berth_types::{DEFAULT_QUEUE, Fault, JobId, Period, QueueConfig, Resource, SiteConfig, TeamId};

use super::queues::{MAX_QUEUES, unless_usual};
use crate::apply::Rejection;
use crate::apply::transition::Transition;
use crate::resolve::{is_current, resolves_alike};
use crate::{Queue, State, query};

/// Most faults in an answer, which travels in headers.
const MAX_FAULTS: usize = 8;

impl Transition<'_> {
    pub(in crate::apply) fn apply_config(
        &mut self,
        config: &SiteConfig,
        revision: Option<u64>,
    ) -> Result<(), Rejection> {
        let (before, mut config) = (query::config(self.state), config.clone());
        (config.queues)
            .retain(|name, queue| name != DEFAULT_QUEUE || *queue != QueueConfig::default());
        // A repeated call succeeds again.
        if config == before {
            return Ok(());
        }
        if revision.is_some_and(|revision| revision != self.state.teams.revision) {
            return Err(Rejection::ConfigChanged);
        }
        if config.queues.len() > MAX_QUEUES {
            return Err(Rejection::TooManyQueues(MAX_QUEUES));
        }
        let mut faults = [config.faults(), deletion_faults(self.state, &config)].concat();
        if !faults.is_empty() {
            faults.truncate(MAX_FAULTS);
            return Err(Rejection::BadConfig(faults));
        }
        let text = format!(
            "the configuration has {}, {} and {} QOS",
            counted(config.queues.len(), "queue"),
            counted(config.teams.len(), "team"),
            config.qos.len()
        );
        self.state.update_charges();
        let (unchanged, old_tree) = (
            unchanged_teams(self.state, &before, &config),
            Arc::clone(&self.state.teams.tree),
        );
        self.state
            .teams
            .discharge_except(&unchanged, self.state.time_ms);
        let queues = std::mem::take(&mut config.queues);
        let mut jobs = BTreeSet::from_iter(self.replace_queues(&before.queues, queues));
        self.state.replace_teams(config);
        let state = self.state.clone();
        jobs.extend(
            self.dependants(|spec| !unchanged.contains(&spec.team()) && !is_current(&state, spec)),
        );
        drop(state);
        jobs.into_iter().for_each(|job| self.renew(job, false));
        let counts_alike = self.state.teams.tree.counts_alike(&old_tree);
        self.charge_anew(|team| !counts_alike || !unchanged.contains(&team));
        self.event("config.applied", None, None, text);
        Ok(())
    }

    /// Returns the jobs that are to be resolved anew.
    fn replace_queues(
        &mut self,
        before: &BTreeMap<String, QueueConfig>,
        mut queues: BTreeMap<String, QueueConfig>,
    ) -> Vec<JobId> {
        if *before == queues {
            return Vec::new();
        }
        let is_same = |name: &str| match (before.get(name), queues.get(name)) {
            (Some(old), Some(new)) => Some(resolves_alike(&old.terms, &new.terms)),
            (old, new) => old.or(new).map(|_| false),
        };
        let differs = |name: &str| is_same(name).or_else(|| is_same(DEFAULT_QUEUE)) == Some(false);
        let jobs = self
            .dependants(|spec| (0..spec.groups.len()).any(|group| differs(spec.names_of(group).1)));
        queues.entry(DEFAULT_QUEUE.to_owned()).or_default();
        let (old, now_ms) = (std::mem::take(&mut self.state.queues), self.now());
        for (name, QueueConfig { rules, mut terms }) in queues {
            (terms.fair_share_off, terms.fair_share) = (!terms.fair_share, false);
            let known = old
                .get(name.as_str())
                .cloned()
                .unwrap_or_else(|| Queue::new(now_ms));
            let terms = unless_usual(terms);
            (self.state.queues).insert(
                name.into(),
                Queue {
                    rules,
                    terms,
                    ..known
                },
            );
        }
        if old.keys().ne(self.state.queues.keys()) {
            self.state.regroup_jobs();
        }
        for name in old.keys().map(AsRef::as_ref).chain([DEFAULT_QUEUE]) {
            if !self.state.queues.contains_key(name) || !self.state.has_fair_share(name) {
                self.forget_shares(name);
            }
        }
        self.keep_within_limits();
        jobs
    }

    /// A single queue has come, changed or gone.
    pub(super) fn on_queue_changed(&mut self) {
        if self.state.keeps_requests() {
            self.state.derive_tree();
            self.charge_anew(|_| true);
        }
    }

    /// After a change of the configuration. What is reserved for a job that may not start any more is let go.
    fn charge_anew(&mut self, is_changed: impl Fn(TeamId) -> bool) {
        let now_ms = self.now();
        let State {
            teams,
            jobs,
            active,
            reservations,
            ..
        } = &mut *self.state;
        teams.revision += 1;
        if !teams.is_active() {
            teams.discharge_all(now_ms);
        } else {
            for job in jobs.values().filter(|job| is_changed(job.spec.team())) {
                if active.contains(&job.id)
                    || reservations.contains_key(&job.id)
                    || teams.charges.contains_key(&job.id)
                {
                    teams.touch(job.id);
                }
                teams.on_submitted(job.id);
            }
        }
        self.state.update_charges();
        let state = &*self.state;
        let reserved = state.reservations.keys().filter_map(|job| state.job(*job));
        let barred = reserved.filter(|job| {
            state.suspension(&job.spec).is_some() && job.attempt.is_none()
                || state.scopes(&job.spec).any(|(scope, limits)| {
                    Resource::each(limits)
                        .any(|(resource, limit)| state.teams.held(&scope).get(resource) > limit)
                })
        });
        for job in Vec::from_iter(barred.map(|job| job.id)) {
            self.drop_reservation(job);
        }
    }
}

/// The teams for whose jobs nothing changes. A small change then does not hold up a busy master.
fn unchanged_teams(state: &State, before: &SiteConfig, config: &SiteConfig) -> BTreeSet<TeamId> {
    if (&before.queues, &before.qos) != (&config.queues, &config.qos) {
        return BTreeSet::new();
    }
    let teams = state.teams.tree.ids.iter();
    let unchanged = teams.filter(|(name, _)| before.lineage(name).eq(config.lineage(name)));
    unchanged.map(|(_, id)| *id).collect()
}

/// Teams and QOS that would be deleted under unfinished jobs.
fn deletion_faults(state: &State, config: &SiteConfig) -> Vec<Fault> {
    let (tree, before) = (&state.teams.tree, &state.teams.config);
    let teams = tree
        .ids
        .iter()
        .filter(|(name, _)| !config.teams.contains_key(*name));
    let mut teams = BTreeSet::from_iter(teams.map(|(_, id)| *id));
    let qos = before
        .qos
        .keys()
        .filter(|name| *name != USUAL_QOS && !config.qos.contains_key(*name));
    let (mut qos, mut faults) = (BTreeSet::from_iter(qos.map(String::as_str)), Vec::new());
    for job in state.jobs.values() {
        if teams.is_empty() && qos.is_empty() {
            break;
        }
        let fields = [
            teams
                .take(&job.spec.team())
                .map(|team| format!("teams.{}", tree.name(team))),
            qos.take(job.spec.qos()).map(|name| format!("qos.{name}")),
        ];
        faults.extend(fields.into_iter().flatten().map(|field| {
            let what = format!(
                "cannot be deleted while it has jobs, such as {}",
                job.label()
            );
            Fault::new(
                field,
                what,
                "move or cancel them, or close it with a limit of 0 `submitted`",
            )
        }));
    }
    faults
}

impl State {
    /// No job of a team that changes may be charged meanwhile.
    fn replace_teams(&mut self, config: SiteConfig) {
        let teams = &mut self.teams;
        let mut new = config
            .teams
            .keys()
            .filter(|name| !teams.tree.ids.contains_key(*name))
            .cloned();
        let names = Arc::make_mut(&mut teams.names);
        names.resize(names.len().max(1), String::new());
        for (name, id) in names.iter_mut().zip(0..).skip(1) {
            if !config.teams.contains_key(name) {
                teams.records.remove(&TeamId(id));
                *name = new.next().unwrap_or_default();
            }
        }
        names.extend(new);
        let before = std::mem::replace(&mut teams.config, Arc::new(config));
        self.derive_tree();
        self.begin_budgets(&before);
    }

    /// A new budget counts what was used earlier in its period. Any other keeps its count, even if teams below it have moved or gone.
    fn begin_budgets(&mut self, before: &SiteConfig) {
        let (teams, now_ms) = (&mut self.teams, self.time_ms);
        let mut new: BTreeMap<Period, BTreeMap<TeamId, u64>> = BTreeMap::new();
        for (name, id) in &teams.tree.ids {
            let period = |config: &SiteConfig| Some(config.teams.get(name)?.budget?.period);
            if let Some(period) = period(&teams.config).filter(|new| Some(*new) != period(before)) {
                new.entry(period).or_default().insert(*id, 0);
            }
        }
        for (period, mut spent) in new {
            for (name, _, [gpu_time, _]) in teams.periods.rows(period.around(now_ms)) {
                for team in teams
                    .tree
                    .lineage(teams.tree.ids.get(name).copied().unwrap_or_default())
                {
                    spent
                        .entry(team.id)
                        .and_modify(|sum| *sum = sum.saturating_add(gpu_time));
                }
            }
            for (team, spent) in spent {
                teams
                    .settled_record(team, now_ms)
                    .begin_budget(period, spent);
            }
        }
    }
}
