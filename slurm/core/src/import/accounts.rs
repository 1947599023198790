//! The accounts of a dump as teams, and the associations of its users as their members.

use std::collections::{BTreeMap, BTreeSet};

use berth_types::queue::MAX_WEIGHT;
use berth_types::team::EVERYBODY;
use berth_types::{MemberOverride, Team, UsageLimits};

use super::Importer;
use super::ledger::{Outcome, Pair, Pairs, is_any};
use super::limits::{Subject, close, tighten};
use super::parser::{Files, NUMBER};
use crate::Refusal;

/// The top of Slurm's tree, which has the limits of the Cluster line.
const ROOT: &str = "root";

/// What holds for an account or a user, with all that is inherited.
#[derive(Clone, Default)]
struct Association {
    /// Without totals.
    limits: UsageLimits,
    qos: BTreeSet<String>,
    default_qos: String,
    /// Any if empty.
    partitions: Vec<String>,
}

impl Association {
    /// Joins a user's associations for different partitions, so that the restrictions of both hold.
    fn join(&mut self, other: Self) {
        tighten(&mut self.limits.per_user, other.limits.per_user);
        tighten(&mut self.limits.per_job, other.limits.per_job);
        let times = [self.limits.time_limit_ms, other.limits.time_limit_ms];
        self.limits.time_limit_ms = times.into_iter().filter(|ms| *ms > 0).min().unwrap_or(0);
        self.qos = &self.qos & &other.qos;
        if self.partitions.is_empty() || other.partitions.is_empty() {
            self.partitions.clear();
        } else {
            self.partitions.extend(other.partitions);
            self.partitions.sort();
        }
    }

    /// Its settings without those that Berth takes from the parent.
    fn beyond(mut self, parent: &Self) -> MemberOverride {
        let (limits, inherited) = (&mut self.limits, &parent.limits);
        limits
            .per_user
            .retain(|name, amount| inherited.per_user.get(name) != Some(amount));
        limits
            .per_job
            .retain(|name, amount| inherited.per_job.get(name) != Some(amount));
        if limits.time_limit_ms == inherited.time_limit_ms {
            limits.time_limit_ms = 0;
        }
        if self.usable_default() == parent.usable_default() || self.usable_default().is_empty() {
            self.default_qos.clear();
        }
        if self.qos == parent.qos {
            self.qos.clear();
        }
        MemberOverride {
            limits: self.limits,
            qos: self.qos.into_iter().collect(),
            default_qos: self.default_qos,
            queues: self.partitions,
        }
    }

    fn usable_default(&self) -> &str {
        if self.qos.is_empty() || self.qos.contains(&self.default_qos) {
            &self.default_qos
        } else {
            ""
        }
    }
}

fn weight(pair: &Pair) -> Result<u32, Refusal> {
    if is_any(pair.import(), "parent|2147483647") {
        pair.mark(
            Outcome::NoEquivalent,
            "a team cannot use its parent's share, so its weight is 1",
        );
        return Ok(1);
    }
    let shares = pair.parse(NUMBER)?;
    if !(1..=MAX_WEIGHT).contains(&shares) {
        pair.mark(
            Outcome::Imported,
            &format!("as the nearest weight from 1 to {MAX_WEIGHT}"),
        );
    }
    Ok(shares.clamp(1, MAX_WEIGHT))
}

impl Importer<'_> {
    pub(super) fn add_accounts(&mut self, files: &mut Files) -> Result<(), Refusal> {
        let mut accounts = BTreeMap::<String, Association>::new();
        let mut members = BTreeMap::<(String, String), Association>::new();
        let (mut parent, mut defaults) = (String::new(), Vec::new());
        for (head, mut pairs) in files.take("Cluster|Parent|Account|User") {
            let name = head.import().to_lowercase();
            if head.is("Parent") {
                parent.clone_from(&name);
            }
            let inherited = match accounts.get(&parent) {
                None if head.is("Cluster") => Association::default(),
                None => {
                    return Err(head.error(
                        "the lines of its Cluster and of its parent Account must come first",
                    ));
                }
                Some(account) => account.clone(),
            };
            if head.is("User") {
                defaults.extend(
                    pairs
                        .take("DefaultAccount")
                        .map(|pair| (head.value.clone(), pair)),
                );
                let key = (parent.clone(), head.value.clone());
                let member =
                    self.member((&head, pairs), (&parent, &inherited), members.remove(&key))?;
                members.insert(key, member);
            } else if !head.is("Parent") {
                let name = if head.is("Cluster") {
                    ROOT.to_owned()
                } else {
                    name
                };
                let account = self.add_team((&name, pairs), (&parent, &inherited))?;
                if accounts.insert(name, account).is_some() {
                    return Err(head.error("an earlier line has it, too"));
                }
                if parent.is_empty() {
                    ROOT.clone_into(&mut parent);
                }
            }
        }
        for (user, pair) in defaults {
            let name = pair.import().to_lowercase();
            match members.contains_key(&(name.clone(), user.clone())) {
                true => _ = self.config.default_teams.insert(user, name),
                false => pair.mark(
                    Outcome::NoEquivalent,
                    "the user is no member of this account",
                ),
            }
        }
        for ((name, user), member) in members {
            let member = member.beyond(&accounts[&name]);
            let team = self.config.teams.entry(name).or_default();
            team.overrides
                .extend((member != MemberOverride::default()).then(|| (user.clone(), member)));
            team.members.push(user);
        }
        self.lift_unenforced();
        Ok(())
    }

    /// Lifts the QOS lists and the need for membership, unless Slurm enforces them.
    fn lift_unenforced(&mut self) {
        for team in self
            .config
            .teams
            .values_mut()
            .filter(|_| !self.rules.enforces_qos)
        {
            team.qos.clear();
            team.overrides.retain(|_, member| {
                member.qos.clear();
                *member != MemberOverride::default()
            });
        }
        if let Some(root) = self
            .config
            .teams
            .get_mut(ROOT)
            .filter(|_| !self.rules.enforces_members)
        {
            root.members.push(EVERYBODY.to_owned());
        }
    }

    /// Takes the limits and QOS of a line. Its own totals are returned apart, since nobody inherits them.
    fn association(
        &mut self,
        subject: &mut Subject,
        parent: &Association,
    ) -> Result<(Association, berth_types::Amounts), Refusal> {
        let (mut association, limits) = (parent.clone(), self.limits(subject)?);
        association.limits.per_user.extend(limits.per_user);
        association.limits.per_job.extend(limits.per_job);
        if limits.time_limit_ms > 0 {
            association.limits.time_limit_ms = limits.time_limit_ms;
        }
        let list = subject.pairs.take("QOS|QosLevel");
        let edits = subject
            .pairs
            .0
            .extract_if(.., |pair| pair.is(super::parser::QOS_EDITS));
        for pair in list.into_iter().chain(edits) {
            let words = pair.words();
            let is_whole =
                words.is_empty() || words.iter().any(|word| !word.starts_with(['+', '-']));
            if is_whole && !pair.key.ends_with(['+', '-']) {
                association.qos.clear();
            }
            for name in words.iter().map(|word| word.trim_start_matches('+')) {
                if name.starts_with('-') || pair.key.ends_with('-') {
                    association.qos.remove(name.trim_start_matches('-'));
                } else {
                    self.require_qos(name, &pair);
                    association.qos.insert(name.to_owned());
                }
            }
            match self.rules.enforces_qos {
                true => pair.mark(Outcome::Imported, ""),
                false => pair.mark(
                    Outcome::NotNeeded,
                    "AccountingStorageEnforce does not enforce QOS",
                ),
            }
        }
        if let Some(pair) = subject
            .pairs
            .take("DefaultQOS")
            .filter(|pair| !pair.import().is_empty())
        {
            association.default_qos = pair.value.to_lowercase();
            self.require_qos(&association.default_qos, &pair);
        }
        Ok((association, limits.total))
    }

    fn add_team(
        &mut self,
        (name, pairs): (&str, Pairs),
        (parent, inherited): (&str, &Association),
    ) -> Result<Association, Refusal> {
        let mut subject = Subject::new(format!("team {name}"), pairs);
        let weight = subject
            .pairs
            .take("Fairshare|Share")
            .map_or(Ok(1), |pair| weight(&pair))?;
        let budget = self.budget(&mut subject)?;
        let (account, mut total) = self.association(&mut subject, inherited)?;
        if self
            .ledger
            .rest_closes(subject.pairs, "account", &subject.name)
            || subject.is_closed
        {
            close(&mut total);
        }
        let MemberOverride {
            limits,
            qos,
            default_qos,
            ..
        } = account.clone().beyond(inherited);
        let team = Team {
            parent: parent.to_owned(),
            weight,
            budget,
            limits: UsageLimits { total, ..limits },
            qos,
            default_qos,
            ..Team::default()
        };
        self.config.teams.insert(name.to_owned(), team);
        Ok(account)
    }

    fn member(
        &mut self,
        (head, pairs): (&Pair, Pairs),
        (team, inherited): (&str, &Association),
        earlier: Option<Association>,
    ) -> Result<Association, Refusal> {
        if head.value == EVERYBODY {
            return Err(head.error("expected the name of a user"));
        }
        let mut subject = Subject::new(format!("member {} of {team}", head.value), pairs);
        let (mut member, total) = self.association(&mut subject, inherited)?;
        tighten(&mut member.limits.per_user, total);
        let partition = subject
            .pairs
            .take("Partition")
            .map(|pair| pair.import().to_owned());
        member
            .partitions
            .extend(partition.filter(|name| !name.is_empty()));
        if let Some(earlier) = earlier {
            member.join(earlier);
            head.mark(
                Outcome::Imported,
                "the limits of all of a user's associations with one account hold together",
            );
        }
        if member.qos.is_empty() && self.rules.enforces_qos {
            self.lose(
                head,
                &mut subject,
                "there is no QOS that all of the user's associations with this account allow",
            );
        }
        if self
            .ledger
            .rest_closes(subject.pairs, "user", &subject.name)
            || subject.is_closed
        {
            close(&mut member.limits.per_user);
        }
        Ok(member)
    }
}
