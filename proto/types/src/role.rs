//! Roles: groups that differ in more than their command, such as trainers beside a generation server.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::job::{MAX_GROUPS, env_faults};
use crate::{Check, Fault, GroupSpec, JobSpec, Launcher, ServiceSpec};

/// What the names of the variables with a role's address begin with.
pub const VARIABLE_PREFIX: &str = "BERTH_ROLE_";

/// What a group has of its own.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoleSpec {
    /// Starts a framework on this group alone.
    pub launcher: Option<Launcher>,
    /// Variables that override the job's.
    pub env: BTreeMap<String, String>,
    /// Whether it has its own ranks and rendezvous. If `None`, it has with a launcher, a check, or a group that waits for it.
    pub own_world: Option<bool>,
    /// Groups that must be ready before it starts. One without a check must have completed.
    pub after: Vec<String>,
    /// Readiness check of a gang's first worker, or of each independent one.
    pub ready: Option<Check>,
    /// The attempt fails once this check has failed for two minutes.
    pub live: Option<Check>,
    /// Longest time from its start until it is ready; as for a service if `None`.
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
    /// [`RoleSpec::launcher`].
    pub fn launcher(&self) -> Option<&Launcher> {
        self.role.as_ref()?.launcher.as_ref()
    }

    /// [`RoleSpec::ready`].
    pub fn ready(&self) -> Option<&Check> {
        self.role.as_ref()?.ready.as_ref()
    }

    /// [`RoleSpec::after`].
    pub fn after(&self) -> &[String] {
        self.role.as_ref().map_or(&[], |role| &role.after)
    }

    /// [`RoleSpec::env`].
    pub fn env(&self) -> impl Iterator<Item = (&String, &String)> {
        self.role.iter().flat_map(|role| &role.env)
    }

    /// [`RoleSpec::start_timeout_ms`], or its default.
    pub fn start_timeout_ms(&self) -> u64 {
        let given = self.role.as_ref().and_then(|role| role.start_timeout_ms);
        given.unwrap_or(ServiceSpec::default().start_timeout_ms)
    }

    /// True if its ranks count from 0, apart from all other groups.
    pub fn has_own_world(&self) -> bool {
        self.role.as_ref().is_some_and(|role| {
            role.own_world
                .unwrap_or(role.launcher.is_some() || role.ready.is_some())
        })
    }

    /// True if its own launcher runs the command on the first worker, which the others serve.
    pub fn has_head(&self) -> bool {
        self.launcher().is_some_and(Launcher::has_head)
    }

    /// True if it is not expected to end by itself.
    pub fn is_server(&self) -> bool {
        self.has_own_world() && (self.ready().is_some() || self.command.is_empty())
    }

    /// Ports that each worker holds, in this order: one to serve on, unless the first requested one is free for that;
    /// the requested ones; and one for the rendezvous.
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

    /// True if others are told the first port of each worker.
    pub fn listens(&self) -> bool {
        self.resources.ports > 0 || self.ready().is_some()
    }

    /// Such as `BERTH_ROLE_REWARD_MODEL_HOST` for the group `reward-model`.
    pub fn variable(&self, suffix: &str) -> String {
        let name = self.name.replace(|c: char| !c.is_ascii_alphanumeric(), "_");
        format!("{VARIABLE_PREFIX}{}_{suffix}", name.to_ascii_uppercase())
    }
}

impl JobSpec {
    /// True if its groups are roles.
    pub fn has_roles(&self) -> bool {
        self.groups.iter().any(|group| group.role.is_some())
    }

    /// The launcher that starts a group. The job's launcher starts the job's world.
    pub fn launcher_of<'a>(&'a self, group: &'a GroupSpec) -> Option<&'a Launcher> {
        match group.has_own_world() {
            true => group.launcher(),
            false => self.launcher.as_deref(),
        }
    }

    /// True if another group starts after this one.
    pub fn is_awaited(&self, group: &GroupSpec) -> bool {
        self.groups
            .iter()
            .any(|other| other.after().contains(&group.name))
    }

    /// True if a group is in the world whose steps and watched checkpoints are the job's: that of `ends_with`, or else of
    /// the largest group that is no server.
    pub fn trains(&self, group: &GroupSpec) -> bool {
        let weight = |group: &&GroupSpec| {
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
                .max_by_key(weight)
                .is_some_and(|main| {
                    main.name == group.name || !(main.has_own_world() || group.has_own_world())
                })
    }

    /// Makes all groups roles if one is, and gives awaited groups their own worlds. Changes nothing when it is repeated.
    pub fn arrange_roles(&mut self) {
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

    pub(crate) fn role_faults(&self, faults: &mut Vec<Fault>) {
        if !self.has_roles() || self.groups.len() > MAX_GROUPS {
            return;
        }
        let mut refuse = |is_wrong: bool, field: &str, what: &str, hint: &str| {
            faults.extend(is_wrong.then(|| Fault::new(field, what, hint)));
        };
        let hint = "submit an ordinary job, or start each role as a step";
        refuse(
            self.tasks.allocation,
            "groups",
            "a script or allocation runs one command, and has no roles",
            hint,
        );
        refuse(
            self.pods.is_some(),
            "groups",
            "pods have no roles",
            "use `dependsOn` of a JobSet",
        );
        let what = "other roles would not know the address of a copy";
        refuse(
            self.speculation == Some(true),
            "speculation",
            what,
            "drop it",
        );
        let is_unused = self.groups.iter().all(GroupSpec::has_own_world)
            || self.has_head() && self.groups[0].has_own_world();
        let what = "does not start groups that have their own world";
        refuse(
            self.launcher.is_some() && is_unused,
            "launcher",
            what,
            "move it into the group that it starts",
        );
        for (index, group) in self.groups.iter().enumerate() {
            let mut found: Vec<Fault> = Vec::new();
            let variable = group.variable("HOST");
            if self.groups[..index]
                .iter()
                .any(|other| other.name != group.name && other.variable("HOST") == variable)
            {
                let what = format!("another group's address is in {variable}, too");
                found.push(Fault::new(
                    "name",
                    what,
                    "choose names that differ in ASCII letters or digits",
                ));
            }
            if let Some(role) = &group.role {
                self.faults_of_role(group, role, &mut found);
                found.extend(self.after_fault(group));
            }
            faults.extend(
                found
                    .into_iter()
                    .map(|fault| fault.within(&format!("groups[{index}]"))),
            );
        }
    }

    fn faults_of_role(&self, group: &GroupSpec, role: &RoleSpec, faults: &mut Vec<Fault>) {
        env_faults(&role.env, faults);
        if let Some(launcher) = &role.launcher {
            launcher.text_faults(faults);
        }
        for (field, check) in [("ready", &role.ready), ("live", &role.live)] {
            let fault = check.as_ref().and_then(Check::fault);
            faults.extend(fault.map(|(what, hint)| Fault::new(field, what, hint)));
        }
        let mut refuse = |is_wrong: bool, field: &str, what: &str, hint: &str| {
            faults.extend(is_wrong.then(|| Fault::new(field, what, hint)));
        };
        let (is_checked, is_awaited) = (role.ready.is_some(), self.is_awaited(group));
        let hint = "drop `world`, or give the launcher to the whole job";
        refuse(
            role.launcher.is_some() && !group.has_own_world(),
            "world",
            "a group's launcher starts its own world",
            hint,
        );
        refuse(
            role.launcher.is_some() && !group.gang,
            "gang",
            "a group's launcher starts a gang",
            "drop `gang` or `launcher`",
        );
        refuse(
            role.live.is_some() && !is_checked,
            "live",
            "given without `ready`",
            "add `ready`",
        );
        refuse(
            role.start_timeout_ms == Some(0),
            "start_timeout",
            "no time at all",
            "such as \"30m\"",
        );
        let hint = "add `ready`, or name this group in another's `after`";
        refuse(
            role.start_timeout_ms.is_some() && !is_checked && !is_awaited,
            "start_timeout",
            "nothing waits for this group",
            hint,
        );
        let never_completes =
            group.command.is_empty() || self.ends_with.as_ref() == Some(&group.name);
        let what = "missing, so groups that start after this one would never run";
        refuse(
            is_awaited && !is_checked && never_completes,
            "ready",
            what,
            "add a check, such as \"port\"",
        );
        let hint = "set `ready` at the top level, which checks the first group";
        refuse(
            self.service.is_some() && is_checked,
            "ready",
            "a replica has one readiness check",
            hint,
        );
        let what = "the groups of a replica start together";
        refuse(
            self.service.is_some() && !role.after.is_empty(),
            "after",
            what,
            "let the program retry its connections",
        );
    }

    fn after_fault(&self, group: &GroupSpec) -> Option<Fault> {
        let named = |name: &String| self.groups.iter().find(|other| other.name == *name);
        if group.after().len() > MAX_GROUPS {
            return Some(Fault::new(
                "after",
                format!("{} groups", group.after().len()),
                "name each group once",
            ));
        }
        if let Some(name) = group.after().iter().find(|name| named(name).is_none()) {
            let names: Vec<&str> = self
                .groups
                .iter()
                .map(|other| other.name.as_str())
                .collect();
            let what = format!("no group is named `{}`", name.escape_debug());
            let hint = format!(
                "the job has {}; to wait for another job, set `after` at the top level",
                names.join(", ")
            );
            return Some(Fault::new("after", what, hint));
        }
        let (mut open, mut seen) = (vec![group], std::collections::BTreeSet::new());
        while let Some(next) = open.pop() {
            open.extend(
                next.after()
                    .iter()
                    .filter_map(named)
                    .filter(|earlier| seen.insert(&earlier.name)),
            );
        }
        seen.contains(&group.name).then(|| {
            Fault::new(
                "after",
                "the group would wait for itself",
                "break the cycle",
            )
        })
    }
}
