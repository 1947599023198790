//! Assigns a job's team and QOS, and checks at submission that its user may use them and that it is within their
//! limits.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;

use berth_types::slurm_env::DEFAULT_QOS;
use berth_types::team::EVERYBODY;
use berth_types::units::exact_duration;
use berth_types::{GpuBudget, JobSpec, MILLI, TeamId, ValidationError};

use super::{ResourceTotals, TeamCapacity};
use crate::resolve::group_queues;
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

/// Converts a name to lower case, as Slurm does, unless it exists as written.
fn normalise_case(name: &str, exists: impl Fn(&str) -> bool) -> Cow<'_, str> {
    if name.chars().any(char::is_uppercase) && !exists(name) {
        name.to_lowercase().into()
    } else {
        name.into()
    }
}

/// Chooses the team that a job names, or else its user's default team, or else their only one.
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
    let usable = || member_of.clone().chain(open_teams());
    let find_usable = |name: &str| {
        let has_name = |team: &TeamId| tree.name(*team) == name;
        let as_member = member_of.clone().find(has_name);
        as_member.or_else(|| open_teams().find(has_name))
    };
    let error = |message: String| {
        let teams: BTreeSet<_> = usable().map(|team| tree.name(team)).collect();
        let hint = if teams.is_empty() {
            "ask an admin for membership in one of `berth teams`".to_owned()
        } else {
            format!("name one of {}", join_names(teams.into_iter()))
        };
        Err(ValidationError::new("account", message, hint))
    };

    let named = spec.account();
    if !named.is_empty() {
        let exists = |name: &str| tree.ids.contains_key(name);
        return match find_usable(&normalise_case(named, exists)) {
            Some(team) => Ok(team),
            None if exists(named) => error(format!("{user} is no member of team `{named}`")),
            None => error(format!("there is no team `{}`", named.escape_debug())),
        };
    }
    if let Some(default) = state.teams.config.default_teams.get(user)
        && let Some(team) = find_usable(default)
    {
        return Ok(team);
    }
    // A team may appear several times, by name and through groups. Teams open to everybody count only as a fallback.
    match (member_of.clone().next(), open_teams().next()) {
        (Some(first), _) if member_of.clone().all(|team| team == first) => Ok(first),
        (None, Some(first)) if open_teams().all(|team| team == first) => Ok(first),
        (None, None) => error(format!("{user} is in no team")),
        _ => error(format!("{user} is in several teams, and has no default")),
    }
}

impl<'a> TeamAssignment<'a> {
    pub(crate) fn for_spec(state: &'a State, spec: &JobSpec) -> Self {
        let tree = &state.teams.tree;
        let was_admitted = spec
            .authorization
            .as_ref()
            .is_some_and(|auth| auth.team != TeamId::ROOT || auth.lost_team);
        let (team, mut team_error) = match choose_team(state, spec) {
            Ok(team) => (team, None),
            // A job that was admitted stays in the team that it names.
            Err(error) => match tree.ids.get(spec.account()) {
                Some(named) if was_admitted => (*named, Some(error)),
                _ => (TeamId::ROOT, Some(error)),
            },
        };

        let user = &spec.user;
        let member = tree.get(team).map(|team| team.member(user));
        let queues = member.map_or(&[][..], |member| &member.queues);
        let is_allowed = |queue: &str| queues.iter().any(|name| name == queue);
        let is_wrong_queue = !queues.is_empty() && !group_queues(spec).all(is_allowed);
        if is_wrong_queue && team_error.is_none() {
            let name = tree.name(team);
            let message = format!("{user} may not use team `{name}` in this queue");
            let allowed = join_names(queues.iter().map(String::as_str));
            let hint = format!("name one of the queues {allowed}");
            team_error = Some(ValidationError::new("account", message, hint));
        }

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

    /// Sets the QOS fields from the member's `allowed` list, which permits any QOS if it is empty, and their `default`.
    fn choose_qos(
        &mut self,
        state: &'a State,
        spec: &JobSpec,
        allowed: &'a [String],
        default: &'a str,
    ) {
        let all_qos = &state.teams.config.qos;
        let known_names = || all_qos.keys().map(String::as_str).chain([DEFAULT_QOS]);
        let is_usable = |name: &&str| {
            let team_allows = allowed.is_empty() || allowed.iter().any(|entry| entry == name);
            let qos_allows = match all_qos.get(*name) {
                Some(qos) => qos.users.is_empty() || qos.users.contains(&spec.user),
                None => *name == DEFAULT_QOS,
            };
            team_allows && qos_allows
        };

        let named = spec.named_qos();
        if named.is_empty() {
            self.default_qos = match allowed {
                [only] => [default, DEFAULT_QOS, only.as_str()]
                    .into_iter()
                    .find(is_usable),
                _ => [default, DEFAULT_QOS].into_iter().find(is_usable),
            };
        } else if let Cow::Owned(lower) = normalise_case(named, |name| all_qos.contains_key(name)) {
            self.default_qos = known_names().find(|name| *name == lower);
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
        let names: BTreeSet<_> = known_names().collect();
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
        if let Some(team) = state.teams.tree.get(self.team)
            && spec.account() != team.name
        {
            let accounting = Arc::make_mut(spec.accounting.get_or_insert_default());
            accounting.account.clone_from(&team.name);
        }
        if let Some(qos) = self.default_qos {
            qos.clone_into(&mut Arc::make_mut(spec.accounting.get_or_insert_default()).qos);
        }
        spec.priority = spec.priority.saturating_add(self.qos_priority);
        let first_error = self.team_error.or(self.qos_error);
        (self.qos_priority, Vec::from_iter(first_error))
    }
}

/// Reports a time limit that the job's QOS or team does not allow.
pub(crate) fn time_limit_error(state: &State, spec: &JobSpec) -> Option<ValidationError> {
    let (source, max_ms) = state.max_time_limit(spec)?;
    // A limit of 0 means unlimited.
    let is_too_long = spec.time_limit_ms == 0 || spec.time_limit_ms > max_ms;
    is_too_long.then(|| {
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
        let hint = "lower that of your other jobs, or ask an admin";
        ValidationError::new("priority", message, hint)
    })
}

/// Reports a job that alone exceeds a limit or a strict budget.
pub(crate) fn size_error(state: &State, spec: &JobSpec) -> Option<ValidationError> {
    if !state.teams.is_active() {
        return None;
    }
    let mut requested = ResourceTotals::minimum(state, spec);
    requested.submitted = ResourceTotals::submission(spec).submitted;
    let gpu_ms = requested.milligpu.saturating_mul(spec.time_limit_ms) / u64::from(MILLI);
    let is_exceeded = |budget: GpuBudget| {
        budget.is_strict && JobKind::from_spec(spec).runs_to_completion() && gpu_ms > budget.gpu_ms
    };
    let mut lineage = state.teams.tree.lineage(spec.team());
    if let Some(team) = lineage.find(|team| team.budget.is_some_and(is_exceeded)) {
        let message = format!(
            "its GPUs for its time limit exceed the whole budget of team {} [AssocGrpGRESMinutes]",
            team.name
        );
        let hint = "give it a shorter time limit";
        return Some(ValidationError::new("limit", message, hint));
    }
    Some(state.standalone_excess(spec, &requested)?.to_error(state))
}

impl State {
    /// Reports new jobs that would exceed a limit of unfinished jobs.
    pub(crate) fn submission_error<'s>(
        &self,
        specs: impl IntoIterator<Item = &'s Arc<JobSpec>>,
    ) -> Option<ValidationError> {
        if !self.teams.tree.counts_submitted {
            return None;
        }
        let mut capacity = TeamCapacity::new(self, self.time_ms);
        for spec in specs {
            let requested = ResourceTotals::submission(spec);
            if let Some(excess) = capacity.excess_if_added(spec, &requested) {
                return Some(excess.to_error(self));
            }
            capacity.adjust(spec, requested, true);
        }
        None
    }

    /// Reports a pending job whose move to another team, QOS or queue would exceed a limit of unfinished jobs. Its
    /// pending elements count too.
    pub(crate) fn move_error(&self, job: &Job, moved: &JobSpec) -> Option<ValidationError> {
        if !self.limits_submissions(moved) {
            return None;
        }
        let mut capacity = TeamCapacity::new(self, self.time_ms);
        let mut requested = ResourceTotals::NONE;
        for id in self.with_children(job) {
            if let Some(job) = self.job(id)
                && job.attempt.is_none()
            {
                capacity.adjust_charge(job, false);
                // An array counts for the elements that are not jobs yet. The others are visited individually.
                requested.submitted += job
                    .array
                    .as_ref()
                    .map_or(1, |array| u64::from(array.uncreated));
            }
        }
        Some(capacity.excess_if_added(moved, &requested)?.to_error(self))
    }
}
