//! Partitions as queues.

use std::collections::BTreeSet;

use berth_types::queue::MAX_QUEUE_NODES;
use berth_types::{DEFAULT_QUEUE, QueueConfig, QueueState, QueueTerms};

use super::Importer;
use super::cluster::{ALL_PARTITIONS, NEEDS_ACCOUNTS, NEEDS_QOS, Preemption};
use super::ledger::{Outcome, Pairs};
use super::nodes::NodeSets;
use super::parser::Files;
use crate::{Refusal, partition};

/// The cluster's keys that hold for partitions without their own.
const INHERITED: &str = "DefMemPerCPU|DefMemPerGPU|DefCpuPerGPU|MaxMemPerCPU|MaxMemPerNode";

impl Importer<'_> {
    /// The last step: it also deals with the remaining keys of the cluster.
    pub(super) fn add_partitions(&mut self, mut files: Files) -> Result<(), Refusal> {
        let (sets, partitions) = (self.node_sets(&mut files)?, files.take("PartitionName"));
        let inherited = Vec::from_iter(files.cluster.0.extract_if(.., |pair| pair.is(INHERITED)));
        inherited
            .iter()
            .for_each(|pair| pair.mark(Outcome::NotNeeded, "a default for partitions"));
        self.rules.closes_all |= self
            .ledger
            .rest_closes(files.cluster, "cluster", ALL_PARTITIONS);
        let mut default = None;
        for (head, mut pairs) in partitions {
            pairs.0.splice(..0, inherited.iter().cloned());
            let terms = self.terms(&head.value, pairs, &sets)?;
            let queues = &mut self.config.queues;
            if let Some(earlier) = terms
                .is_default
                .then(|| default.replace(head.value.clone()))
                .flatten()
            {
                queues.entry(earlier).or_default().terms.is_default = false;
            }
            if queues
                .insert(
                    head.value.clone(),
                    QueueConfig {
                        terms,
                        ..QueueConfig::default()
                    },
                )
                .is_some()
            {
                return Err(head.error("an earlier line has this partition, too"));
            }
        }
        if default.is_none() {
            self.config
                .queues
                .entry(DEFAULT_QUEUE.to_owned())
                .or_default()
                .terms
                .state = QueueState::Closed;
        }
        // Associations have their partitions in lower case.
        let members = self
            .config
            .teams
            .values_mut()
            .flat_map(|team| team.overrides.values_mut());
        for name in members.flat_map(|member| &mut member.queues) {
            if let Some(queue) = self
                .config
                .queues
                .keys()
                .rfind(|queue| queue.eq_ignore_ascii_case(name))
            {
                name.clone_from(queue);
            }
        }
        Ok(())
    }

    fn terms(
        &mut self,
        name: &str,
        mut pairs: Pairs,
        sets: &NodeSets,
    ) -> Result<QueueTerms, Refusal> {
        let (subject, mut is_closed) = (format!("partition {name}"), self.rules.closes_all);
        let mut terms = QueueTerms {
            admins_raise: true,
            fair_share: self.rules.fair_share.unwrap_or(true),
            min_run_ms: self.rules.min_run_ms,
            preemptible: self
                .rules
                .preemptible(&mut pairs, Preemption::ByPartition)?,
            ..QueueTerms::default()
        };
        for (key, _, expected, set) in partition::KEYS {
            let Some(pair) = pairs.take(if key == "PriorityTier" {
                "PriorityTier|Priority"
            } else {
                key
            }) else {
                continue;
            };
            set(&mut terms, pair.import())
                .ok_or_else(|| pair.error(&format!("expected {expected}")))?;
            if key == "MaxTime" && terms.time_limit_ms == 0 && !partition::is_unlimited(&pair.value)
            {
                is_closed |= self.ledger.closes(&pair, &subject, "it allows no time");
            } else if (1..terms.default_time_ms).contains(&terms.time_limit_ms) {
                terms.default_time_ms = terms.time_limit_ms;
                pair.mark(
                    Outcome::Imported,
                    &format!("lowered to the MaxTime of {name}"),
                );
            }
        }
        let nodes = self.usable_nodes(name, terms.state, self.members(&mut pairs, sets)?);
        if let Some(pair) = pairs.take("MaxMemPerNode") {
            pair.import();
            match pair.parse((partition::memory, "MiB, such as 4000"))? {
                0 => {}
                bytes if nodes.len() == 1 || terms.job_limit.get("nodes") == Some(&1) => {
                    terms.job_limit.insert("memory".to_owned(), bytes);
                }
                _ => {
                    is_closed |= self.ledger.closes(
                        &pair,
                        &subject,
                        "queues limit the memory of a whole job, not that on each node",
                    )
                }
            }
        }
        is_closed |= self.access_closes(&mut pairs, &mut terms, &subject);
        // Shared is the old name, so either replaces the other.
        let sharing = pairs.take("OverSubscribe|Shared");
        pairs.0.extend(sharing);
        is_closed |= self.ledger.rest_closes(pairs, "partition", &subject);
        if is_closed || nodes.is_empty() {
            terms.state = QueueState::Closed;
        }
        self.set_nodes(name, nodes, &mut terms);
        Ok(terms)
    }

    /// Also records a partition that Slurm itself does not use.
    fn usable_nodes(
        &mut self,
        name: &str,
        state: QueueState,
        members: BTreeSet<String>,
    ) -> BTreeSet<String> {
        if members.is_empty() || state != QueueState::Open {
            self.idle_partitions.insert(name.to_owned());
        }
        &members - &self.closed_nodes
    }

    /// An empty list would mean all nodes, so a partition without nodes gets a label, like a large one.
    fn set_nodes(&mut self, name: &str, nodes: BTreeSet<String>, terms: &mut QueueTerms) {
        if !nodes.is_empty() && nodes.iter().eq(self.nodes.keys()) {
            return;
        }
        if (1..=MAX_QUEUE_NODES).contains(&nodes.len()) {
            terms.nodes = nodes.into_iter().collect();
            return;
        }
        terms
            .node_labels
            .insert(format!("partition-{name}"), "yes".to_owned());
        for node in nodes {
            self.nodes
                .entry(node)
                .or_default()
                .labels
                .extend(terms.node_labels.clone());
        }
    }

    /// Takes the keys about accounts and QOS. True if one of them cannot be checked.
    fn access_closes(&self, pairs: &mut Pairs, terms: &mut QueueTerms, subject: &str) -> bool {
        let (config, mut is_closed) = (&self.config, false);
        let mut list = |key: &str, is_void: bool, lack: Option<&str>| {
            let Some(pair) = pairs.take(key) else {
                return Vec::new();
            };
            let names = pair.words();
            if is_void || names.is_empty() || key.starts_with("Allow") && names == ["all"] {
                pair.mark(
                    Outcome::NotNeeded,
                    if is_void {
                        "the Allow list replaces it"
                    } else {
                        "this value has no effect"
                    },
                );
                return Vec::new();
            }
            pair.import();
            is_closed |= lack.is_some_and(|why| self.ledger.closes(&pair, subject, why));
            names
        };
        let no_accounts = config.teams.is_empty().then_some(NEEDS_ACCOUNTS);
        terms.accounts = list("AllowAccounts", false, no_accounts);
        terms.denied_accounts = list("DenyAccounts", !terms.accounts.is_empty(), no_accounts);
        terms.qos = list(
            "AllowQos",
            false,
            no_accounts.filter(|_| self.rules.enforces_qos),
        );
        terms.denied_qos = list(
            "DenyQos",
            !terms.qos.is_empty(),
            config.qos.is_empty().then_some(NEEDS_QOS),
        );
        // No job can name what does not exist.
        terms
            .denied_accounts
            .retain(|name| config.teams.contains_key(name));
        terms
            .denied_qos
            .retain(|name| config.qos.contains_key(name));
        if let Some(pair) = pairs.take("QOS") {
            match pair.import().to_lowercase() {
                name if name.is_empty() || config.qos.contains_key(&name) => {
                    terms.limits_qos = name
                }
                _ => is_closed |= self.ledger.closes(&pair, subject, NEEDS_QOS),
            }
        }
        is_closed
    }
}
