//! Roles: groups that differ in more than their command, such as trainers beside a generation server.
//!
//! A world is a set of workers with common ranks and one rendezvous, as in `WORLD_SIZE`. Groups share the job's world
//! unless they have their own.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::job::{MAX_GROUPS, map_bytes, validate_env};
use crate::validation::ErrorList;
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
        let checks = self.ready.iter().chain(&self.live);
        map_bytes(&self.env)
            + self.after.iter().map(String::len).sum::<usize>()
            + checks.map(|check| check.to_string().len()).sum::<usize>()
    }
}

impl GroupSpec {
    pub fn launcher(&self) -> Option<&LauncherSpec> {
        self.role.as_ref()?.launcher.as_ref()
    }

    /// The group's readiness check.
    pub fn ready(&self) -> Option<&ServiceProbe> {
        self.role.as_ref()?.ready.as_ref()
    }

    /// The groups that must be ready before this one starts.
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
        let mut ports = self.resources.ports;
        let can_serve_on_first = ports > 0 && self.launcher().is_none();
        if self.ready().is_some() && !can_serve_on_first {
            ports = ports.saturating_add(1);
        }
        if self.leases_rendezvous() {
            ports = ports.saturating_add(1);
        }
        ports
    }

    /// True if the last port of each worker is for a rendezvous. A role cannot rely on the attempt's rendezvous port,
    /// which may be leased on another role's node.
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

    /// The launcher that starts a group: the job's, unless the group has its own world.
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
        if !self.has_roles() {
            return true;
        }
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
        // Reversed, so that the first group wins a tie.
        let main = self.groups.iter().rev().max_by_key(precedence);
        main.is_some_and(|main| {
            let share_job_world = !main.has_own_world() && !group.has_own_world();
            main.name == group.name || share_job_world
        })
    }

    /// Makes all groups roles if one is, and gives awaited groups their own worlds. Idempotent.
    pub fn normalise_roles(&mut self) {
        // This takes quadratic time, and validation rejects a job with too many groups anyway.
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
        // `validate_groups` has already reported too many groups.
        if !self.has_roles() || self.groups.len() > MAX_GROUPS {
            return;
        }
        if self.tasks.allocation {
            let problem = "a script or allocation runs one command, and has no roles";
            let hint = "submit an ordinary job, or start each role as a step";
            errors.reject("groups", problem, hint);
        }
        if self.pods.is_some() {
            errors.reject(
                "groups",
                "pods have no roles",
                "use `dependsOn` of a JobSet",
            );
        }
        if self.speculation == Some(true) {
            let problem = "other roles would not know the address of a copy";
            errors.reject("speculation", problem, "drop it");
        }
        // The job's launcher starts only the job's world, which must include its head: the first group.
        let is_unused = self.groups.iter().all(GroupSpec::has_own_world)
            || (self.has_head() && self.groups[0].has_own_world());
        if self.launcher.is_some() && is_unused {
            let problem = "does not start groups that have their own world";
            errors.reject("launcher", problem, "move it into the group that it starts");
        }

        for (index, group) in self.groups.iter().enumerate() {
            let mut group_errors: Vec<ValidationError> = Vec::new();
            // Different names, such as `a-b` and `a_b`, can map to the same variable.
            let variable = group.variable_name("HOST");
            if self.groups[..index]
                .iter()
                .any(|other| other.name != group.name && other.variable_name("HOST") == variable)
            {
                let problem = format!("another group's address is in {variable}, too");
                group_errors.reject(
                    "name",
                    problem,
                    "choose names that differ in ASCII letters or digits",
                );
            }
            if let Some(role) = &group.role {
                self.validate_role(group, role, &mut group_errors);
                self.validate_start_order(group, &mut group_errors);
            }
            for error in group_errors {
                errors.push(error.nested_in(&format!("groups[{index}]")));
            }
        }
    }

    fn validate_role(&self, group: &GroupSpec, role: &RoleSpec, errors: &mut Vec<ValidationError>) {
        validate_env(&role.env, errors);
        if let Some(launcher) = &role.launcher {
            launcher.validate_text(errors);
        }
        if let Some(ready) = &role.ready {
            ready.collect_errors("ready", errors);
        }
        if let Some(live) = &role.live {
            live.collect_errors("live", errors);
        }
        if role.launcher.is_some() && !group.has_own_world() {
            let hint = "drop `world`, or give the launcher to the whole job";
            errors.reject("world", "a group's launcher starts its own world", hint);
        }
        if role.launcher.is_some() && !group.gang {
            errors.reject(
                "gang",
                "a group's launcher starts a gang",
                "drop `gang` or `launcher`",
            );
        }

        let is_checked = role.ready.is_some();
        let is_awaited = self.is_awaited(group);
        if role.live.is_some() && !is_checked {
            errors.reject("live", "given without `ready`", "add `ready`");
        }
        if role.start_timeout_ms == Some(0) {
            errors.reject("start_timeout", "no time at all", "such as \"30m\"");
        }
        if role.start_timeout_ms.is_some() && !is_checked && !is_awaited {
            let hint = "add `ready`, or name this group in another's `after`";
            errors.reject("start_timeout", "nothing waits for this group", hint);
        }
        // Without a check, others wait for the group to complete. It cannot do so without a command, and with
        // `ends_with` the job would end with it.
        let never_completes =
            group.command.is_empty() || self.ends_with.as_ref() == Some(&group.name);
        if is_awaited && !is_checked && never_completes {
            let problem = "missing, so groups that start after this one would never run";
            errors.reject("ready", problem, "add a check, such as \"port\"");
        }

        if self.service.is_some() && is_checked {
            let hint = "set `ready` at the top level, which checks the first group";
            errors.reject("ready", "a replica has one readiness check", hint);
        }
        if self.service.is_some() && !role.after.is_empty() {
            let problem = "the groups of a replica start together";
            errors.reject("after", problem, "let the program retry its connections");
        }
    }

    fn validate_start_order(&self, group: &GroupSpec, errors: &mut Vec<ValidationError>) {
        let after = group.after();
        if after.len() > MAX_GROUPS {
            let problem = format!("{} groups", after.len());
            errors.reject("after", problem, "name each group once");
        } else if let Some(name) = after.iter().find(|name| self.group_named(name).is_none()) {
            let problem = format!("no group is named `{}`", name.escape_debug());
            let hint = format!(
                "the job has {}; to wait for another job, set `after` at the top level",
                self.group_list()
            );
            errors.reject("after", problem, hint);
        } else if self.waits_for_itself(group) {
            errors.reject(
                "after",
                "the group would wait for itself",
                "break the cycle",
            );
        }
    }

    fn waits_for_itself(&self, group: &GroupSpec) -> bool {
        let mut stack = vec![group];
        let mut awaited = BTreeSet::new();
        while let Some(next) = stack.pop() {
            for name in next.after() {
                let is_new = awaited.insert(name);
                if is_new && let Some(earlier) = self.group_named(name) {
                    stack.push(earlier);
                }
            }
        }
        awaited.contains(&group.name)
    }
}
