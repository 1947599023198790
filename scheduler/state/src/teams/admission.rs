//! Assigns a job's team and QOS, and checks that its user may use them.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;

use berth_types::slurm_env::DEFAULT_QOS;
use berth_types::team::EVERYBODY;
use berth_types::units::exact_duration;
use berth_types::{GpuBudget, JobSpec, MILLI, TeamId, ValidationError};

use super::{ResourceTotals, TeamCapacity};
use crate::{Job, JobKind, State};

const MAX_HINT_NAMES: usize = 8;

/// The team and QOS that the configuration gives a job.
pub(crate) struct TeamAssignment<'a> {
    team: TeamId,
    /// The QOS that the job gets if it names none, or names it in a different letter case.
    default_qos: Option<&'a str>,
    qos_priority: i32,
    team_error: Option<ValidationError>,
    qos_error: Option<ValidationError>,
    /// True if the job may no longer use its team. A job that predates teams runs without one instead.
    lost_team: bool,
}

fn join_names<'n>(names: impl Iterator<Item = &'n str>) -> String {
    Vec::from_iter(names.take(MAX_HINT_NAMES)).join(", ")
}

/// Slurm takes names in any case, and keeps them in lower case.
fn normalise_case(name: &str, exists: impl Fn(&str) -> bool) -> Cow<'_, str> {
    if name.chars().any(char::is_uppercase) && !exists(name) {
        name.to_lowercase().into()
    } else {
        name.into()
    }
}

fn choose_team(state: &State, spec: &JobSpec) -> Result<TeamId, ValidationError> {
    let tree = &state.teams.tree;
    let user = &spec.user;
    if tree.ids.is_empty() {
        return Ok(TeamId::ROOT);
    }
    let by_group = spec
        .unix_groups()
        .iter()
        .flat_map(|group| tree.by_group.teams_of(group));
    let member_of = tree.by_member.teams_of(user).chain(by_group);
    let open_teams = || tree.by_member.teams_of(EVERYBODY);
    let usable = |name: &str| {
        let has_name = |team: &TeamId| tree.name(*team) == name;
        member_of
            .clone()
            .find(has_name)
            .or_else(|| open_teams().find(has_name))
    };
    let error = |message: String| {
        let teams: BTreeSet<_> = member_of
            .clone()
            .chain(open_teams())
            .map(|team| tree.name(team))
            .collect();
        let hint = if teams.is_empty() {
            "ask an admin for membership in one of `berth teams`".to_owned()
        } else {
            format!("name one of {}", join_names(teams.into_iter()))
        };
        ValidationError::new("account", message, hint)
    };
    let named = spec.accounting_field(|accounting| &accounting.account);
    if !named.is_empty() {
        return usable(&normalise_case(named, |name| tree.ids.contains_key(name))).ok_or_else(
            || {
                error(if tree.ids.contains_key(named) {
                    format!("{user} is no member of team `{named}`")
                } else {
                    format!("there is no team `{}`", named.escape_debug())
                })
            },
        );
    }
    if let Some(team) = state
        .teams
        .config
        .default_teams
        .get(user)
        .and_then(|name| usable(name))
    {
        return Ok(team);
    }
    match (member_of.clone().next(), open_teams().next()) {
        (Some(first), _) if member_of.clone().all(|team| team == first) => Ok(first),
        (None, Some(first)) if open_teams().all(|team| team == first) => Ok(first),
        (None, None) => Err(error(format!("{user} is in no team"))),
        _ => Err(error(format!(
            "{user} is in several teams, and has no default"
        ))),
    }
}

impl<'a> TeamAssignment<'a> {
    pub(crate) fn for_spec(state: &'a State, spec: &JobSpec) -> Self {
        let tree = &state.teams.tree;
        let found = choose_team(state, spec);
        let was_admitted = spec
            .authorization
            .as_ref()
            .is_some_and(|auth| auth.team != TeamId::ROOT || auth.lost_team);
        let named = || {
            tree.ids
                .get(spec.accounting_field(|accounting| &accounting.account))
                .copied()
        };
        let team = found
            .as_ref()
            .ok()
            .copied()
            .or_else(|| named().filter(|_| was_admitted))
            .unwrap_or_default();
        let member = tree.get(team).map(|team| team.member(&spec.user));
        let queues = member.map_or(&[][..], |member| &member.queues);
        let is_wrong_queue = !queues.is_empty()
            && (0..spec.groups.len()).any(|group| {
                queues
                    .iter()
                    .all(|name| name != spec.name_and_queue(group).1)
            });
        let team_error = found.err().or_else(|| {
            is_wrong_queue.then(|| {
                let message = format!(
                    "{} may not use team `{}` in this queue",
                    spec.user,
                    tree.name(team)
                );
                let hint = format!(
                    "name one of the queues {}",
                    join_names(queues.iter().map(String::as_str))
                );
                ValidationError::new("account", message, hint)
            })
        });
        let mut assignment = Self {
            team,
            default_qos: None,
            qos_priority: 0,
            lost_team: team_error.is_some() && (was_admitted || is_wrong_queue),
            team_error,
            qos_error: None,
        };
        if !state.teams.config.qos.is_empty() {
            let (allowed, default) =
                member.map_or((&[][..], ""), |member| (&member.qos, &member.default_qos));
            assignment.choose_qos(state, spec, allowed, default);
        }
        assignment
    }

    fn choose_qos(
        &mut self,
        state: &'a State,
        spec: &JobSpec,
        allowed: &'a [String],
        default: &'a str,
    ) {
        let all_qos = &state.teams.config.qos;
        let is_usable = |name: &&str| {
            let is_open = |users: &[String]| users.is_empty() || users.contains(&spec.user);
            (allowed.is_empty() || allowed.iter().any(|entry| entry == name))
                && all_qos
                    .get(*name)
                    .map_or(*name == DEFAULT_QOS, |qos| is_open(&qos.users))
        };
        if spec
            .accounting_field(|accounting| &accounting.qos)
            .is_empty()
        {
            let only = allowed
                .first()
                .filter(|_| allowed.len() == 1)
                .map(String::as_str);
            self.default_qos = [default, DEFAULT_QOS]
                .into_iter()
                .chain(only)
                .find(is_usable);
        } else if let Cow::Owned(lower) =
            normalise_case(spec.qos(), |name| all_qos.contains_key(name))
        {
            self.default_qos = all_qos
                .keys()
                .map(String::as_str)
                .chain([DEFAULT_QOS])
                .find(|name| *name == lower);
        }
        let name = self.default_qos.unwrap_or(spec.qos());
        if is_usable(&name) {
            self.qos_priority = all_qos.get(name).map_or(0, |qos| qos.priority);
            return;
        }
        let message = if all_qos.contains_key(name) || name == DEFAULT_QOS {
            format!("{} may not use QOS `{name}`", spec.user)
        } else {
            format!("there is no QOS `{}`", name.escape_debug())
        };
        let names: BTreeSet<_> = all_qos
            .keys()
            .map(String::as_str)
            .chain([DEFAULT_QOS])
            .collect();
        let hint = match join_names(names.into_iter().filter(is_usable)).as_str() {
            "" => "ask an admin for access to one of `berth qos`".to_owned(),
            usable => format!("name one of {usable}"),
        };
        self.qos_error = Some(ValidationError::new("qos", message, hint));
    }

    fn matches_authorization(&self, spec: &JobSpec) -> bool {
        let recorded = spec
            .authorization
            .as_ref()
            .map(|auth| (auth.team, auth.lost_team, auth.lost_qos));
        recorded.unwrap_or_default() == (self.team, self.lost_team, self.qos_error.is_some())
    }

    /// True if a resolved spec already has this assignment.
    pub(crate) fn matches(&self, spec: &JobSpec) -> bool {
        self.matches_authorization(spec)
            && self.default_qos.is_none()
            && self.qos_priority == spec.qos_priority()
    }

    /// Writes the assignment into a spec as submitted. Returns the priority that the QOS has added, and any admission
    /// errors.
    pub(crate) fn apply(self, state: &State, spec: &mut JobSpec) -> (i32, Vec<ValidationError>) {
        if !self.matches_authorization(spec) {
            let auth = Arc::make_mut(spec.authorization.get_or_insert_default());
            auth.team = self.team;
            auth.lost_team = self.lost_team;
            auth.lost_qos = self.qos_error.is_some();
        }
        if let Some(team) = state
            .teams
            .tree
            .get(self.team)
            .filter(|team| spec.accounting_field(|accounting| &accounting.account) != team.name)
        {
            Arc::make_mut(spec.accounting.get_or_insert_default())
                .account
                .clone_from(&team.name);
        }
        if let Some(qos) = self.default_qos {
            qos.clone_into(&mut Arc::make_mut(spec.accounting.get_or_insert_default()).qos);
        }
        spec.priority = spec.priority.saturating_add(self.qos_priority);
        (
            self.qos_priority,
            self.team_error.or(self.qos_error).into_iter().collect(),
        )
    }
}

/// Reports a time limit that the job's QOS or team does not allow.
pub(crate) fn time_limit_error(state: &State, spec: &JobSpec) -> Option<ValidationError> {
    let (source, max_ms) = state.max_time_limit(spec)?;
    (!(1..=max_ms).contains(&spec.time_limit_ms)).then(|| {
        let hint = format!("at most {}", exact_duration(max_ms));
        ValidationError::new("time_limit", format!("longer than {source} allows"), hint)
    })
}

/// Reports a raised priority that only an admin may set. For Slurm jobs that applies wherever the queue sets no
/// maximum, as in sbatch(1).
pub(crate) fn priority_error(state: &State, spec: &JobSpec) -> Option<ValidationError> {
    let limits = state.limits_for(spec).map(|(_, limits)| limits);
    let is_raised = spec.base_priority() > 0;
    let is_strict = limits.is_some_and(|limits| limits.admins_raise);
    let is_slurm_default = JobKind::from_spec(spec).is_slurm()
        && limits.is_none_or(|limits| limits.max_priority.is_none());
    (is_raised && (is_strict || is_slurm_default)).then(|| {
        let message = format!("only admins raise it in queue `{}`", spec.queue);
        ValidationError::new(
            "priority",
            message,
            "lower that of your other jobs, or ask an admin",
        )
    })
}

/// Reports a job that alone exceeds a limit or a strict budget.
pub(crate) fn size_error(state: &State, spec: &JobSpec) -> Option<ValidationError> {
    let mut requested = state
        .teams
        .is_active()
        .then(|| ResourceTotals::minimum(state, spec))?;
    requested.submitted = ResourceTotals::submission(spec).submitted;
    let gpu_ms = requested.milligpu.saturating_mul(spec.time_limit_ms) / u64::from(MILLI);
    let is_exceeded =
        |budget: GpuBudget| budget.is_strict && spec.service.is_none() && gpu_ms > budget.gpu_ms;
    if let Some(team) = state
        .teams
        .tree
        .lineage(spec.team())
        .find(|team| team.budget.is_some_and(is_exceeded))
    {
        let message = format!(
            "its GPUs for its time limit exceed the whole budget of team {} [AssocGrpGRESMinutes]",
            team.name
        );
        return Some(ValidationError::new(
            "limit",
            message,
            "give it a shorter time limit",
        ));
    }
    Some(state.standalone_excess(spec, &requested)?.to_error(state))
}

impl State {
    /// Reports new jobs that would exceed a limit of unfinished jobs.
    pub(crate) fn submission_error<'s>(
        &self,
        specs: impl IntoIterator<Item = &'s Arc<JobSpec>>,
    ) -> Option<ValidationError> {
        self.teams.tree.counts_submitted.then_some(())?;
        let mut capacity = TeamCapacity::new(self, self.time_ms);
        specs.into_iter().find_map(|spec| {
            let requested = ResourceTotals::submission(spec);
            let excess = capacity.excess_if_added(spec, &requested);
            capacity.adjust(spec, requested, true);
            Some(excess?.to_error(self))
        })
    }

    /// Reports a pending job whose move to another team, QOS or queue would exceed a limit of unfinished jobs. Its
    /// pending elements count too.
    pub(crate) fn move_error(&self, job: &Job, moved: &JobSpec) -> Option<ValidationError> {
        self.limits_submissions(moved).then_some(())?;
        let mut capacity = TeamCapacity::new(self, self.time_ms);
        let mut requested = ResourceTotals::NONE;
        for job in self
            .with_children(job)
            .into_iter()
            .filter_map(|id| self.job(id).filter(|job| job.attempt.is_none()))
        {
            capacity.adjust_charge(job, false);
            requested.submitted += job.array.as_ref().map_or(1, |array| u64::from(array.left));
        }
        Some(capacity.excess_if_added(moved, &requested)?.to_error(self))
    }
}
