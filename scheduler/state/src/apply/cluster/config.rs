//! Replaces the site configuration atomically. Running jobs are never stopped by it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_types::cluster_version::REQUESTS_SINCE;
use berth_types::slurm_env::DEFAULT_QOS;
use berth_types::units::pluralise;
use berth_types::{
    CalendarPeriod, DEFAULT_QUEUE, JobId, QueueConfig, SiteConfig, TeamId, TrackedResource,
    ValidationError,
};

use super::queues::{MAX_QUEUES, group_queues, unless_default};
use crate::apply::Rejection;
use crate::apply::transition::Transition;
use crate::resolve::{is_current, resolves_alike};
use crate::{Queue, State, query};

/// Maximum number of errors in a rejection, which is sent in response headers.
const MAX_ERRORS: usize = 8;

impl Transition<'_> {
    /// Applies `config`. If `revision` is set, the configuration must not have changed since that revision.
    pub(in crate::apply) fn apply_config(
        &mut self,
        config: &SiteConfig,
        revision: Option<u64>,
    ) -> Result<(), Rejection> {
        let before = query::site_config(self.state);
        let mut config = config.clone();
        // An unmodified `default` queue is implicit, and must not count as a difference.
        config
            .queues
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
        let mut errors = [config.validate(), deletion_errors(self.state, &config)].concat();
        errors.extend(self.state.provider_change_errors(&config));
        if !errors.is_empty() {
            errors.truncate(MAX_ERRORS);
            return Err(Rejection::BadConfig(errors));
        }

        let text = format!(
            "the configuration has {}, {} and {} QOS",
            pluralise(config.queues.len(), "queue"),
            pluralise(config.teams.len(), "team"),
            config.qos.len()
        );
        self.state.replace_pools(&before, &config);
        // Running jobs are charged to their teams. Remove those charges under the old tree of teams, and add them
        // again under the new one below.
        self.state.update_charges();
        let unchanged = unchanged_teams(self.state, &before, &config);
        let old_tree = Arc::clone(&self.state.teams.tree);
        self.state
            .teams
            .discharge_except(&unchanged, self.state.time_ms);
        let queues = std::mem::take(&mut config.queues);
        let mut jobs = BTreeSet::from_iter(self.replace_queues(&before.queues, queues));
        self.state.replace_teams(config);

        // The predicate cannot borrow the state while `prepare_to_resolve` changes it.
        let state = self.state.clone();
        jobs.extend(self.prepare_to_resolve(|spec| {
            !unchanged.contains(&spec.team()) && !is_current(&state, spec)
        }));
        drop(state);
        self.resolve_jobs(jobs);
        let charges_alike = self.state.teams.tree.charges_alike(&old_tree);
        self.recharge_teams(|team| !charges_alike || !unchanged.contains(&team));
        self.event("config.applied", None, None, text);
        Ok(())
    }

    /// Replaces all queues, and returns the jobs whose requests must be resolved again.
    fn replace_queues(
        &mut self,
        before: &BTreeMap<String, QueueConfig>,
        mut queues: BTreeMap<String, QueueConfig>,
    ) -> Vec<JobId> {
        if *before == queues {
            return Vec::new();
        }
        let resolves_differently = |name: &str| {
            // A queue without settings of its own falls under `default`.
            let is_configured = before.contains_key(name) || queues.contains_key(name);
            let name = if is_configured { name } else { DEFAULT_QUEUE };
            match (before.get(name), queues.get(name)) {
                (Some(old), Some(new)) => !resolves_alike(&old.limits, &new.limits),
                (Some(_), None) | (None, Some(_)) => true,
                (None, None) => false,
            }
        };
        let jobs = self.prepare_to_resolve(|spec| group_queues(spec).any(resolves_differently));

        queues.entry(DEFAULT_QUEUE.to_owned()).or_default();
        let old = std::mem::take(&mut self.state.queues);
        let now_ms = self.now();
        for (name, QueueConfig { quota, mut limits }) in queues {
            // Fair share is on by default now, so the state stores only the opt-out.
            limits.fair_share_off = !limits.fair_share;
            limits.fair_share = false;
            let existing = old.get(name.as_str()).cloned();
            let mut queue = existing.unwrap_or_else(|| Queue::new(now_ms));
            queue.quota = quota;
            queue.limits = unless_default(limits);
            self.state.queues.insert(name.into(), queue);
        }

        if old.keys().ne(self.state.queues.keys()) {
            self.state.reassign_queues();
        }
        for name in old.keys().map(AsRef::as_ref).chain([DEFAULT_QUEUE]) {
            if !self.state.queues.contains_key(name) || !self.state.has_fair_share(name) {
                self.clear_user_shares(name);
            }
        }
        self.apply_queue_limits();
        jobs
    }

    /// Updates the team tree and charges after one queue was added, changed or deleted.
    pub(super) fn on_queue_changed(&mut self) {
        if self.state.cluster_version >= REQUESTS_SINCE {
            self.state.derive_tree();
            self.recharge_teams(|_| true);
        }
    }

    /// Recomputes the charges of changed teams, and drops the nominations of jobs that may no longer start.
    fn recharge_teams(&mut self, is_changed: impl Fn(TeamId) -> bool) {
        let now_ms = self.now();
        let State {
            teams,
            jobs,
            active,
            nominations,
            ..
        } = &mut *self.state;
        teams.revision += 1;
        if !teams.is_active() {
            teams.discharge_all(now_ms);
        } else {
            for job in jobs.values().filter(|job| is_changed(job.spec.team())) {
                if active.contains(&job.id)
                    || nominations.contains_key(&job.id)
                    || teams.charges.contains_key(&job.id)
                {
                    teams.mark_dirty(job.id);
                }
                teams.on_submitted(job.id);
            }
        }
        self.state.update_charges();

        let state = &*self.state;
        let nominated = state.nominations.keys().filter_map(|job| state.job(*job));
        let blocked = nominated.filter(|job| {
            let is_suspended =
                state.suspension_reason(&job.spec).is_some() && job.attempt.is_none();
            is_suspended
                || state.limit_scopes(&job.spec).any(|(scope, limits)| {
                    TrackedResource::entries(limits).any(|(resource, limit)| {
                        state.teams.allocated(&scope).get(resource) > limit
                    })
                })
        });
        for job in Vec::from_iter(blocked.map(|job| job.id)) {
            self.drop_nomination(job);
        }
    }
}

/// The teams whose jobs are unaffected. Skipping them keeps a small change from stalling a busy master.
fn unchanged_teams(state: &State, before: &SiteConfig, config: &SiteConfig) -> BTreeSet<TeamId> {
    if before.queues != config.queues || before.qos != config.qos {
        return BTreeSet::new();
    }
    let teams = state.teams.tree.ids.iter();
    let unchanged = teams.filter(|(name, _)| before.lineage(name).eq(config.lineage(name)));
    unchanged.map(|(_, id)| *id).collect()
}

/// Reports the teams and QOS that `config` would delete while they have unfinished jobs.
fn deletion_errors(state: &State, config: &SiteConfig) -> Vec<ValidationError> {
    let tree = &state.teams.tree;
    let before = &state.teams.config;
    let teams = tree
        .ids
        .iter()
        .filter(|(name, _)| !config.teams.contains_key(*name));
    let mut teams = BTreeSet::from_iter(teams.map(|(_, id)| *id));
    let qos = before
        .qos
        .keys()
        .filter(|name| *name != DEFAULT_QOS && !config.qos.contains_key(*name));
    let mut qos = BTreeSet::from_iter(qos.map(String::as_str));

    // Each is reported once, with the first job that uses it.
    let mut errors = Vec::new();
    for job in state.jobs.values() {
        if teams.is_empty() && qos.is_empty() {
            break;
        }
        let in_use = |field: String| {
            let label = job.label();
            let problem = format!("cannot be deleted while it has jobs, such as {label}");
            let hint = "move or cancel them, or close it with a limit of 0 `submitted`";
            ValidationError::new(field, problem, hint)
        };
        if let Some(team) = teams.take(&job.spec.team()) {
            errors.push(in_use(format!("teams.{}", tree.name(team))));
        }
        if let Some(name) = qos.take(job.spec.qos()) {
            errors.push(in_use(format!("qos.{name}")));
        }
    }
    errors
}

impl State {
    /// Installs the new teams. The caller must have discharged the jobs of every team that changes.
    fn replace_teams(&mut self, config: SiteConfig) {
        let teams = &mut self.teams;
        let mut added = config
            .teams
            .keys()
            .filter(|name| !teams.tree.ids.contains_key(*name))
            .cloned();
        // A team's id is its index in `names`, from 1 on. New teams first take the ids of deleted ones.
        let names = Arc::make_mut(&mut teams.names);
        names.resize(names.len().max(1), String::new());
        for (name, id) in names.iter_mut().zip(0..).skip(1) {
            if !config.teams.contains_key(name) {
                teams.records.remove(&TeamId(id));
                *name = added.next().unwrap_or_default();
            }
        }
        names.extend(added);
        let before = std::mem::replace(&mut teams.config, Arc::new(config));
        self.derive_tree();
        self.begin_budgets(&before);
    }

    /// Starts each new budget with what was used earlier in its period. Existing budgets keep their counts, even if
    /// teams below them have moved or gone.
    fn begin_budgets(&mut self, before: &SiteConfig) {
        let teams = &mut self.teams;
        let now_ms = self.time_ms;
        let mut spent_by_period: BTreeMap<CalendarPeriod, BTreeMap<TeamId, u64>> = BTreeMap::new();
        for (name, id) in &teams.tree.ids {
            let period_in = |config: &SiteConfig| Some(config.teams.get(name)?.budget?.period);
            if let Some(period) = period_in(&teams.config)
                && period_in(before) != Some(period)
            {
                spent_by_period.entry(period).or_default().insert(*id, 0);
            }
        }
        for (period, mut spent_by_team) in spent_by_period {
            for (name, _user, [gpu_time, _cpu_time]) in
                teams.periods.rows(period.containing(now_ms))
            {
                let id = teams.tree.ids.get(name).copied().unwrap_or_default();
                for team in teams.tree.lineage(id) {
                    if let Some(sum) = spent_by_team.get_mut(&team.id) {
                        *sum = sum.saturating_add(gpu_time);
                    }
                }
            }
            for (team, spent) in spent_by_team {
                teams
                    .settled_record(team, now_ms)
                    .begin_budget(period, spent);
            }
        }
    }
}
