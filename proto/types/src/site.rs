//! A site's whole configuration: queues, teams and QOS.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::job::name_faults;
use crate::limits::amount_faults;
use crate::queue::MAX_WEIGHT;
use crate::slurm_env::USUAL_QOS;
use crate::team::EVERYBODY;
use crate::{Fault, Qos, QueueRules, QueueTerms, Resource, Team};

/// Most teams.
pub const MAX_TEAMS: usize = 20_000;
/// Most levels of the tree.
pub const MAX_DEPTH: usize = 16;
/// Most QOS.
pub const MAX_QOS: usize = 2_000;
/// Most bytes of an encoded configuration.
pub const MAX_CONFIG_BYTES: usize = 12 << 20;
/// Most names in one list, such as the members of a team.
pub const MAX_LIST_NAMES: usize = 100_000;
/// Most names in all lists together.
pub const MAX_NAMES: usize = 1_000_000;
/// Largest priority of a QOS, and the opposite of the smallest.
pub const MAX_QOS_PRIORITY: i32 = 1_000_000_000;

/// All that `berth config` exports and applies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteConfig {
    /// By name. `default` is listed only if it has settings.
    pub queues: BTreeMap<String, QueueConfig>,
    /// By name. With any team, every new job needs one.
    pub teams: BTreeMap<String, Team>,
    /// By name. With any QOS, jobs can name only these and `normal`.
    pub qos: BTreeMap<String, Qos>,
    /// By user. A member of only one team needs none.
    pub default_teams: BTreeMap<String, String>,
}

/// The settings of a queue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueConfig {
    /// Quota, weight and limit.
    pub rules: QueueRules,
    /// All others, as views have them.
    pub terms: QueueTerms,
}

impl Default for QueueConfig {
    fn default() -> Self {
        Self {
            rules: QueueRules::default(),
            terms: QueueTerms {
                fair_share: true,
                ..QueueTerms::default()
            },
        }
    }
}

fn unknown(field: String, kind: &str, name: &str) -> Fault {
    let what = format!(
        "there is no {kind} `{:.64}`",
        name.escape_debug().to_string()
    );
    Fault::new(field, what, format!("correct the name, or add that {kind}"))
}

impl SiteConfig {
    /// A team and those above it, with their names. Bounded even if parents form a cycle.
    pub fn lineage(&self, name: &str) -> impl Iterator<Item = (&String, &Team)> + use<'_> {
        let parent = |(_, team): &(&String, &Team)| self.teams.get_key_value(&team.parent);
        std::iter::successors(self.teams.get_key_value(name), parent).take(MAX_DEPTH + 1)
    }

    /// Removes repeated names from all lists. This is apart from [`faults`](Self::faults), whose verdict on log entries must not change.
    ///
    /// # Errors
    /// The first list that is still too long.
    pub fn deduplicate(&mut self) -> Result<(), Fault> {
        let mut total = 0;
        let mut shrink = |table: &str, name: &str, key: &str, list: &mut Vec<String>| {
            let mut seen = BTreeSet::new();
            let distinct = list.iter().filter(|name| seen.insert(*name));
            let distinct = Vec::from_iter(distinct.take(MAX_LIST_NAMES + 1).cloned());
            total += distinct.len();
            if distinct.len() > MAX_LIST_NAMES || total > MAX_NAMES {
                let hint = format!(
                    "at most {MAX_LIST_NAMES} in a list and {MAX_NAMES} in all; `groups` admits whole Unix groups"
                );
                return Err(Fault::new(
                    format!("{table}.{name:.256}.{key}"),
                    "too many names",
                    hint,
                ));
            }
            *list = distinct;
            Ok(())
        };
        for (name, QueueConfig { terms, .. }) in &mut self.queues {
            shrink("queues", name, "nodes", &mut terms.nodes)?;
            shrink("queues", name, "users", &mut terms.users)?;
            shrink("queues", name, "groups", &mut terms.groups)?;
            shrink("queues", name, "accounts", &mut terms.accounts)?;
            shrink(
                "queues",
                name,
                "denied_accounts",
                &mut terms.denied_accounts,
            )?;
            shrink("queues", name, "qos", &mut terms.qos)?;
            shrink("queues", name, "denied_qos", &mut terms.denied_qos)?;
        }
        for (name, team) in &mut self.teams {
            shrink("teams", name, "members", &mut team.members)?;
            shrink("teams", name, "groups", &mut team.groups)?;
            shrink("teams", name, "qos", &mut team.qos)?;
            for (user, member) in &mut team.overrides {
                let name = format!("{name}.overrides.{user}");
                shrink("teams", &name, "qos", &mut member.qos)?;
                shrink("teams", &name, "queues", &mut member.queues)?;
            }
        }
        for (name, qos) in &mut self.qos {
            shrink("qos", name, "users", &mut qos.users)?;
            shrink("qos", name, "preempted_by", &mut qos.preempted_by)?;
        }
        Ok(())
    }

    /// Everything that is wrong with it. Fields are named as in the file.
    pub fn faults(&self) -> Vec<Fault> {
        let mut faults = Vec::new();
        for (field, count, most) in [
            ("teams", self.teams.len(), MAX_TEAMS),
            ("qos", self.qos.len(), MAX_QOS),
        ] {
            if count > most {
                let hint = format!("at most {most}");
                return vec![Fault::new(field, format!("{count} entries"), hint)];
            }
        }
        self.queue_faults(&mut faults);
        for (name, team) in &self.teams {
            self.team_faults(name, team, &mut faults);
        }
        for (name, qos) in &self.qos {
            self.qos_faults(name, qos, &mut faults);
        }
        self.default_team_faults(&mut faults);
        faults
    }

    /// Reports the names that are no QOS.
    pub fn unknown_qos(&self, field: &str, names: &[String], faults: &mut Vec<Fault>) {
        let is_unknown = |name: &&String| {
            !name.is_empty() && *name != USUAL_QOS && !self.qos.contains_key(*name)
        };
        let names = names.iter().filter(is_unknown);
        faults.extend(names.map(|name| unknown(field.to_owned(), "QOS", name)));
    }

    /// What a queue names that does not exist. A misspelt name there would lift a restriction.
    pub fn reference_faults(&self, terms: &QueueTerms) -> Vec<Fault> {
        let mut faults = Vec::new();
        let limits_qos = std::slice::from_ref(&terms.limits_qos);
        self.unknown_qos("limits_qos", limits_qos, &mut faults);
        self.unknown_qos("denied_qos", &terms.denied_qos, &mut faults);
        let denied = (terms.denied_accounts.iter()).filter(|name| !self.teams.contains_key(*name));
        faults.extend(denied.map(|name| unknown("denied_accounts".to_owned(), "team", name)));
        faults
    }

    fn queue_faults(&self, faults: &mut Vec<Fault>) {
        let mut default = None;
        for (name, QueueConfig { rules, terms }) in &self.queues {
            let mut own = [
                rules.faults(name),
                terms.faults(),
                self.reference_faults(terms),
            ]
            .concat();
            if let Some(first) = terms.is_default.then(|| default.replace(name)).flatten() {
                let what = format!("`{first}` is the default, too");
                own.push(Fault::new("default", what, "set it for one queue"));
            }
            let at = format!("queues.{name}");
            faults.extend(own.into_iter().map(|fault| fault.within(&at)));
        }
    }

    fn team_faults(&self, name: &str, team: &Team, faults: &mut Vec<Fault>) {
        name_faults("teams", name, faults);
        let at = format!("teams.{name}");
        if !team.parent.is_empty() && !self.teams.contains_key(&team.parent) {
            faults.push(unknown(format!("{at}.parent"), "team", &team.parent));
        } else if self.lineage(name).count() > MAX_DEPTH {
            let what = format!("the parents form a cycle, or more than {MAX_DEPTH} levels");
            let hint = "a team at the top has no parent";
            faults.push(Fault::new(format!("{at}.parent"), what, hint));
        }
        for (key, names) in [("members", &team.members), ("groups", &team.groups)] {
            let field = format!("{at}.{key}");
            (names.iter()).for_each(|name| name_faults(&field, name, faults));
        }
        share_faults(&at, team, faults);
        team.limits.faults(&at, faults);
        self.qos_choice_faults(&at, &team.qos, &team.default_qos, faults);
        for (user, member) in &team.overrides {
            name_faults(&format!("{at}.overrides"), user, faults);
            let at = format!("{at}.overrides.{user}");
            member.limits.faults(&at, faults);
            if !member.limits.total.is_empty() {
                let what = "is for teams and QOS";
                faults.push(Fault::new(format!("{at}.limit"), what, "use `user_limit`"));
            }
            self.qos_choice_faults(&at, &member.qos, &member.default_qos, faults);
        }
    }

    fn qos_choice_faults(
        &self,
        at: &str,
        all: &[String],
        default: &String,
        faults: &mut Vec<Fault>,
    ) {
        self.unknown_qos(&format!("{at}.qos"), all, faults);
        let field = format!("{at}.default_qos");
        self.unknown_qos(&field, std::slice::from_ref(default), faults);
        if !default.is_empty() && !all.is_empty() && !all.contains(default) {
            faults.push(Fault::new(field, "is not in `qos`", "add it there"));
        }
    }

    fn qos_faults(&self, name: &str, qos: &Qos, faults: &mut Vec<Fault>) {
        name_faults("qos", name, faults);
        let at = format!("qos.{name}");
        if qos.priority.unsigned_abs() > MAX_QOS_PRIORITY.unsigned_abs() {
            let hint = format!("from -{MAX_QOS_PRIORITY} to {MAX_QOS_PRIORITY}");
            faults.push(Fault::new(format!("{at}.priority"), "out of range", hint));
        }
        qos.limits.faults(&at, faults);
        amount_faults(&format!("{at}.team_limit"), &qos.per_team, |_| true, faults);
        let field = format!("{at}.users");
        (qos.users.iter()).for_each(|name| name_faults(&field, name, faults));
        let field = format!("{at}.preempted_by");
        self.unknown_qos(&field, &qos.preempted_by, faults);
        if !qos.preempted_by.is_empty() && qos.preemptible != Some(true) {
            faults.push(Fault::new(
                field,
                "has no effect",
                "set `preemptible = true`",
            ));
        }
    }

    fn default_team_faults(&self, faults: &mut Vec<Fault>) {
        let members =
            BTreeSet::from_iter(self.teams.iter().flat_map(|(name, team)| {
                (team.members.iter()).map(move |user| (name, user.as_str()))
            }));
        for (user, name) in &self.default_teams {
            name_faults("default_teams", user, faults);
            let has = |member: &str| members.contains(&(name, member));
            match self.teams.get(name) {
                None => faults.push(unknown(format!("default_teams.{user}"), "team", name)),
                Some(team) if has(user) || has(EVERYBODY) || !team.groups.is_empty() => {}
                Some(_) => faults.push(Fault::new(
                    format!("default_teams.{user}"),
                    format!("{user} is no member of `{name}`"),
                    "add the member, or name another team",
                )),
            }
        }
    }
}

/// Of a team's quota and weights.
fn share_faults(at: &str, team: &Team, faults: &mut Vec<Fault>) {
    let mut weights = team
        .model_weights
        .values()
        .copied()
        .chain([team.weight.into()]);
    if let Some(weight) = weights.find(|weight| !(1..=u64::from(MAX_WEIGHT)).contains(weight)) {
        let hint = format!("from 1 to {MAX_WEIGHT}");
        faults.push(Fault::new(format!("{at}.weight"), weight.to_string(), hint));
    }
    let is_model = |resource: Resource<'_>| matches!(resource, Resource::Model(_));
    let is_gpus = |resource: Resource<'_>| matches!(resource, Resource::Gpus | Resource::Model(_));
    amount_faults(
        &format!("{at}.weight"),
        &team.model_weights,
        is_model,
        faults,
    );
    amount_faults(&format!("{at}.quota"), &team.quota, is_gpus, faults);
    let is_above = |(name, quota)| {
        team.limits
            .total
            .get(name)
            .is_some_and(|limit| quota > limit)
    };
    if team.quota.iter().any(is_above) {
        let (what, hint) = (
            "more than the team's limit",
            "lower the quota or raise the limit",
        );
        faults.push(Fault::new(format!("{at}.quota"), what, hint));
    }
}
