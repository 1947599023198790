//! Teams as Slurm's tree of associations.

use std::collections::{BTreeMap, BTreeSet};

use berth_types::team::EVERYBODY;
use berth_types::{SiteConfig, Team};

/// A team, or one of its members.
#[derive(Clone, Copy, Default)]
pub(super) struct Association<'a> {
    pub(super) account: &'a str,
    /// Empty for the team itself.
    pub(super) user: &'a str,
    /// Empty for all.
    pub(super) partition: &'a str,
}

/// Each team before those below it, and siblings by name.
pub(super) fn tree(config: &SiteConfig) -> Vec<(&String, &Team)> {
    let mut teams = Vec::from_iter(&config.teams);
    teams.sort_by_cached_key(|(name, _)| {
        let mut path = Vec::from_iter(config.lineage(name).map(|(name, _)| name));
        path.reverse();
        path
    });
    teams
}

/// Each team, followed by its members. A team for everybody lists `anybody`.
pub(super) fn associations<'a>(
    config: &'a SiteConfig,
    anybody: &[&'a str],
) -> Vec<Association<'a>> {
    let mut all = Vec::new();
    for (account, team) in tree(config) {
        let mut users = BTreeSet::from_iter(team.members.iter().map(String::as_str).chain([""]));
        if users.remove(EVERYBODY) {
            users.extend(anybody);
        }
        for user in users {
            let queues = team
                .overrides
                .get(user)
                .map_or(&[][..], |member| &member.queues);
            let partitions = queues
                .iter()
                .map(String::as_str)
                .chain(queues.is_empty().then_some(""));
            all.extend(partitions.map(|partition| Association {
                account,
                user,
                partition,
            }));
        }
    }
    all
}

/// The team of each member's jobs that name none; empty if they have to name one.
pub(super) fn default_teams(config: &SiteConfig) -> BTreeMap<&str, &str> {
    let mut all = BTreeMap::new();
    for (name, team) in &config.teams {
        for user in &team.members {
            let only = all.entry(user.as_str()).or_insert(name.as_str());
            if only != name {
                *only = "";
            }
        }
    }
    all.extend(
        config
            .default_teams
            .iter()
            .map(|(user, team)| (user.as_str(), team.as_str())),
    );
    all
}

impl Association<'_> {
    /// Its account, after a space for each row above it that is shown.
    pub(super) fn indented(&self, config: &SiteConfig, is_shown: impl Fn(&str) -> bool) -> String {
        let above = config
            .lineage(self.account)
            .skip(usize::from(self.user.is_empty()));
        " ".repeat(above.take_while(|(name, _)| is_shown(name)).count()) + self.account
    }
}

/// True if a filter is empty, or has this name.
pub(super) fn passes(filter: &[&str], name: &str) -> bool {
    filter.is_empty()
        || filter
            .iter()
            .any(|wanted| wanted.eq_ignore_ascii_case(name))
}
