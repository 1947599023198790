//! Roles: groups that differ in more than their command, such as trainers beside a generation server.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::job::{MAX_GROUPS, validate_env};
use crate::{GroupSpec, JobSpec, LauncherSpec, ServiceProbe, ServiceSpec, ValidationError};

/// Prefix of the environment variables that hold a role's address.
pub const VARIABLE_PREFIX: &str = "BERTH_ROLE_";

/// Settings that are specific to one group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoleSpec {
    /// Starts a framework on this group alone.
    pub launcher: Option<LauncherSpec>,
    /// Variables that override the job's.
    pub env: BTreeMap<String, String>,
    /// Whether the group has its own ranks and rendezvous. Defaults to true if it has a launcher or a check, or another
    /// group waits for it.
    pub own_world: Option<bool>,
    /// Groups that must be ready before this one starts. A group without a check must have completed.
    pub after: Vec<String>,
    /// Readiness check of a gang's first worker, or of each independent one.
    pub ready: Option<ServiceProbe>,
    /// The attempt fails once this check has failed for two minutes.
    pub live: Option<ServiceProbe>,
    /// Maximum time from start to readiness. Defaults to that of a service.
    pub start_timeout_ms: Option<u64>,
}

impl RoleSpec {
    pub(crate) fn text_bytes(&self) -> usize {
        let env = self.env.iter().flat_map(|(name, value)| [name, value]);
        let checks = self
            .ready
            .iter()
            .chain(&self.live)
            .map(|check| check.to_string().len());
        env.chain(&self.after).map(String::len).chain(checks).sum()
    }
}

impl GroupSpec {
    pub fn launcher(&self) -> Option<&LauncherSpec> {
        self.role.as_ref()?.launcher.as_ref()
    }

    pub fn ready(&self) -> Option<&ServiceProbe> {
        self.role.as_ref()?.ready.as_ref()
    }

    pub fn after(&self) -> &[String] {
        self.role.as_ref().map_or(&[], |role| &role.after)
    }

    pub fn env(&self) -> impl Iterator<Item = (&String, &String)> {
        self.role.iter().flat_map(|role| &role.env)
    }

    /// [`RoleSpec::start_timeout_ms`], or its default.
    pub fn start_timeout_ms(&self) -> u64 {
        let given = self.role.as_ref().and_then(|role| role.start_timeout_ms);
        given.unwrap_or(ServiceSpec::default().start_timeout_ms)
    }

    /// True if the group's ranks count from 0, independently of other groups.
    pub fn has_own_world(&self) -> bool {
        self.role.as_ref().is_some_and(|role| {
            role.own_world
                .unwrap_or(role.launcher.is_some() || role.ready.is_some())
        })
    }

    /// True if the group's own launcher runs the command on the first worker, which the others serve.
    pub fn has_head(&self) -> bool {
        self.launcher().is_some_and(LauncherSpec::has_head)
    }

    /// True if the group is not expected to exit by itself.
    pub fn is_server(&self) -> bool {
        self.has_own_world() && (self.ready().is_some() || self.command.is_empty())
    }

    /// The number of ports leased to each worker. In order, they are: a serving port, unless the first requested port
    /// can be used for that; the requested ports; and a rendezvous port.
    pub fn leased_ports(&self) -> u32 {
        let serves =
            self.ready().is_some() && (self.resources.ports == 0 || self.launcher().is_some());
        self.resources
            .ports
            .saturating_add(u32::from(serves) + u32::from(self.leases_rendezvous()))
    }

    /// True if the last port of each worker is for a rendezvous. The attempt's own port may be on another role's node.
    pub fn leases_rendezvous(&self) -> bool {
        self.role.is_some() && self.gang
    }

    /// True if each worker's first port is published to the other groups.
    pub fn listens(&self) -> bool {
        self.resources.ports > 0 || self.ready().is_some()
    }

    /// Builds a name such as `BERTH_ROLE_REWARD_MODEL_HOST` for the group `reward-model`.
    pub fn variable_name(&self, suffix: &str) -> String {
        let name = self.name.replace(|c: char| !c.is_ascii_alphanumeric(), "_");
        format!("{VARIABLE_PREFIX}{}_{suffix}", name.to_ascii_uppercase())
    }
}

impl JobSpec {
    pub fn has_roles(&self) -> bool {
        self.groups.iter().any(|group| group.role.is_some())
    }

    /// The launcher that starts a group. The job's launcher starts the job's world.
    pub fn launcher_of<'a>(&'a self, group: &'a GroupSpec) -> Option<&'a LauncherSpec> {
        if group.has_own_world() {
            group.launcher()
        } else {
            self.launcher.as_deref()
        }
    }

    /// True if another group starts after this one.
    pub fn is_awaited(&self, group: &GroupSpec) -> bool {
        self.groups
            .iter()
            .any(|other| other.after().contains(&group.name))
    }

    /// True if a group is in the world whose steps and watched checkpoints count as the job's: that of `ends_with`, or
    /// else that of the largest group that is not a server.
    pub fn is_in_main_world(&self, group: &GroupSpec) -> bool {
        let precedence = |group: &&GroupSpec| {
            let milligpu = u64::from(group.min_workers) * u64::from(group.resources.milligpu);
            let is_named = self.ends_with.as_ref() == Some(&group.name);
            (
                is_named,
                !group.is_server(),
                milligpu,
                group.min_workers,
                !self.is_awaited(group),
            )
        };
        !self.has_roles()
            || self
                .groups
                .iter()
                .rev()
                .max_by_key(precedence)
                .is_some_and(|main| {
                    main.name == group.name || !(main.has_own_world() || group.has_own_world())
                })
    }

    /// Makes all groups roles if one is, and gives awaited groups their own worlds. Idempotent.
    pub fn normalise_roles(&mut self) {
        if !self.has_roles() || self.groups.len() > MAX_GROUPS {
            return;
        }
        for index in 0..self.groups.len() {
            let is_awaited = self.is_awaited(&self.groups[index]);
            let role = self.groups[index].role.get_or_insert_default();
            if is_awaited {
                Arc::make_mut(role).own_world.get_or_insert(true);
            }
        }
    }

    pub(crate) fn validate_roles(&self, errors: &mut Vec<ValidationError>) {
        if !self.has_roles() || self.groups.len() > MAX_GROUPS {
            return;
        }
        let mut reject_if = |is_invalid: bool, field: &str, problem: &str, hint: &str| {
            errors.extend(is_invalid.then(|| ValidationError::new(field, problem, hint)));
        };
        let hint = "submit an ordinary job, or start each role as a step";
        reject_if(
            self.tasks.allocation,
            "groups",
            "a script or allocation runs one command, and has no roles",
            hint,
        );
        reject_if(
            self.pods.is_some(),
            "groups",
            "pods have no roles",
            "use `dependsOn` of a JobSet",
        );
        let problem = "other roles would not know the address of a copy";
        reject_if(
            self.speculation == Some(true),
            "speculation",
            problem,
            "drop it",
        );
        let is_unused = self.groups.iter().all(GroupSpec::has_own_world)
            || self.has_head() && self.groups[0].has_own_world();
        let problem = "does not start groups that have their own world";
        reject_if(
            self.launcher.is_some() && is_unused,
            "launcher",
            problem,
            "move it into the group that it starts",
        );
        for (index, group) in self.groups.iter().enumerate() {
            let mut group_errors: Vec<ValidationError> = Vec::new();
            let variable = group.variable_name("HOST");
            if self.groups[..index]
                .iter()
                .any(|other| other.name != group.name && other.variable_name("HOST") == variable)
            {
                let problem = format!("another group's address is in {variable}, too");
                group_errors.push(ValidationError::new(
                    "name",
                    problem,
                    "choose names that differ in ASCII letters or digits",
                ));
            }
            if let Some(role) = &group.role {
                self.validate_role(group, role, &mut group_errors);
                group_errors.extend(self.start_order_error(group));
            }
            errors.extend(
                group_errors
                    .into_iter()
                    .map(|error| error.nested_in(&format!("groups[{index}]"))),
            );
        }
    }

    fn validate_role(&self, group: &GroupSpec, role: &RoleSpec, errors: &mut Vec<ValidationError>) {
        validate_env(&role.env, errors);
        if let Some(launcher) = &role.launcher {
            launcher.validate_text(errors);
        }
        for (field, check) in [("ready", &role.ready), ("live", &role.live)] {
            let error = check.as_ref().and_then(ServiceProbe::validation_error);
            errors.extend(error.map(|(problem, hint)| ValidationError::new(field, problem, hint)));
        }
        let mut reject_if = |is_invalid: bool, field: &str, problem: &str, hint: &str| {
            errors.extend(is_invalid.then(|| ValidationError::new(field, problem, hint)));
        };
        let is_checked = role.ready.is_some();
        let is_awaited = self.is_awaited(group);
        let hint = "drop `world`, or give the launcher to the whole job";
        reject_if(
            role.launcher.is_some() && !group.has_own_world(),
            "world",
            "a group's launcher starts its own world",
            hint,
        );
        reject_if(
            role.launcher.is_some() && !group.gang,
            "gang",
            "a group's launcher starts a gang",
            "drop `gang` or `launcher`",
        );
        reject_if(
            role.live.is_some() && !is_checked,
            "live",
            "given without `ready`",
            "add `ready`",
        );
        reject_if(
            role.start_timeout_ms == Some(0),
            "start_timeout",
            "no time at all",
            "such as \"30m\"",
        );
        let hint = "add `ready`, or name this group in another's `after`";
        reject_if(
            role.start_timeout_ms.is_some() && !is_checked && !is_awaited,
            "start_timeout",
            "nothing waits for this group",
            hint,
        );
        let never_completes =
            group.command.is_empty() || self.ends_with.as_ref() == Some(&group.name);
        let problem = "missing, so groups that start after this one would never run";
        reject_if(
            is_awaited && !is_checked && never_completes,
            "ready",
            problem,
            "add a check, such as \"port\"",
        );
        let hint = "set `ready` at the top level, which checks the first group";
        reject_if(
            self.service.is_some() && is_checked,
            "ready",
            "a replica has one readiness check",
            hint,
        );
        let problem = "the groups of a replica start together";
        reject_if(
            self.service.is_some() && !role.after.is_empty(),
            "after",
            problem,
            "let the program retry its connections",
        );
    }

    fn start_order_error(&self, group: &GroupSpec) -> Option<ValidationError> {
        let find_group = |name: &String| self.groups.iter().find(|other| other.name == *name);
        if group.after().len() > MAX_GROUPS {
            return Some(ValidationError::new(
                "after",
                format!("{} groups", group.after().len()),
                "name each group once",
            ));
        }
        if let Some(name) = group.after().iter().find(|name| find_group(name).is_none()) {
            let names: Vec<&str> = self
                .groups
                .iter()
                .map(|other| other.name.as_str())
                .collect();
            let problem = format!("no group is named `{}`", name.escape_debug());
            let hint = format!(
                "the job has {}; to wait for another job, set `after` at the top level",
                names.join(", ")
            );
            return Some(ValidationError::new("after", problem, hint));
        }
        let mut stack = vec![group];
        let mut seen = std::collections::BTreeSet::new();
        while let Some(next) = stack.pop() {
            stack.extend(
                next.after()
                    .iter()
                    .filter_map(find_group)
                    .filter(|earlier| seen.insert(&earlier.name)),
            );
        }
        seen.contains(&group.name).then(|| {
            ValidationError::new(
                "after",
                "the group would wait for itself",
                "break the cycle",
            )
        })
    }
}
