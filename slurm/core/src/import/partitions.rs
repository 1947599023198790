//! Imports partitions as queues.

use std::collections::BTreeSet;

use berth_types::queue::MAX_QUEUE_NODES;
use berth_types::{DEFAULT_QUEUE, QueueConfig, QueueLimits, QueueState};

use super::SiteImporter;
use super::cluster::{ALL_PARTITIONS, NEEDS_ACCOUNTS, NEEDS_QOS, PreemptType};
use super::ledger::{ImportOutcome, PairList};
use super::nodes::NodeSets;
use super::parser::ParsedFiles;
use crate::{SlurmError, partition};

/// Cluster-wide keys that serve as defaults for partitions.
const INHERITED_KEYS: &str = "DefMemPerCPU|DefMemPerGPU|DefCpuPerGPU|MaxMemPerCPU|MaxMemPerNode";

impl SiteImporter<'_> {
    /// Adds all partitions. This must run last, because it also consumes the remaining cluster-wide keys.
    pub(super) fn add_partitions(&mut self, mut files: ParsedFiles) -> Result<(), SlurmError> {
        let sets = self.take_node_sets(&mut files)?;
        let partitions = files.take("PartitionName");
        let inherited = Vec::from_iter(
            files
                .cluster
                .0
                .extract_if(.., |pair| pair.has_key(INHERITED_KEYS)),
        );
        inherited
            .iter()
            .for_each(|pair| pair.mark(ImportOutcome::NotNeeded, "a default for partitions"));
        self.rules.closes_all |=
            self.ledger
                .must_close_for_rest(files.cluster, "cluster", ALL_PARTITIONS);
        let mut default = None;
        for (head, mut pairs) in partitions {
            pairs.0.splice(..0, inherited.iter().cloned());
            let limits = self.queue_limits(&head.value, pairs, &sets)?;
            let queues = &mut self.config.queues;
            if let Some(earlier) = limits
                .is_default
                .then(|| default.replace(head.value.clone()))
                .flatten()
            {
                queues.entry(earlier).or_default().limits.is_default = false;
            }
            if queues
                .insert(
                    head.value.clone(),
                    QueueConfig {
                        limits,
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
                .limits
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

    fn queue_limits(
        &mut self,
        name: &str,
        mut pairs: PairList,
        sets: &NodeSets,
    ) -> Result<QueueLimits, SlurmError> {
        let entity = format!("partition {name}");
        let mut is_closed = self.rules.closes_all;
        let mut limits = QueueLimits {
            admins_raise: true,
            fair_share: self.rules.fair_share.unwrap_or(true),
            min_run_ms: self.rules.min_run_ms,
            preemptible: self
                .rules
                .take_preempt_mode(&mut pairs, PreemptType::ByPartition)?,
            ..QueueLimits::default()
        };
        for (key, _, expected, set) in partition::KEYS {
            let Some(pair) = pairs.take(if key == "PriorityTier" {
                "PriorityTier|Priority"
            } else {
                key
            }) else {
                continue;
            };
            set(&mut limits, pair.import_value())
                .ok_or_else(|| pair.error(&format!("expected {expected}")))?;
            if key == "MaxTime"
                && limits.time_limit_ms == 0
                && !partition::is_unlimited(&pair.value)
            {
                is_closed |= self.ledger.must_close(&pair, &entity, "it allows no time");
            } else if (1..limits.default_time_ms).contains(&limits.time_limit_ms) {
                limits.default_time_ms = limits.time_limit_ms;
                pair.mark(
                    ImportOutcome::Imported,
                    &format!("lowered to the MaxTime of {name}"),
                );
            }
        }
        let nodes = self.usable_nodes(name, limits.state, self.take_members(&mut pairs, sets)?);
        if let Some(pair) = pairs.take("MaxMemPerNode") {
            pair.import_value();
            match pair.parse((partition::parse_memory_bytes, "MiB, such as 4000"))? {
                0 => {}
                bytes if nodes.len() == 1 || limits.job_limit.get("nodes") == Some(&1) => {
                    limits.job_limit.insert("memory".to_owned(), bytes);
                }
                _ => {
                    is_closed |= self.ledger.must_close(
                        &pair,
                        &entity,
                        "queues limit the memory of a whole job, not that on each node",
                    )
                }
            }
        }
        is_closed |= self.must_close_for_access(&mut pairs, &mut limits, &entity);
        // Shared is the old name, so either replaces the other.
        let sharing = pairs.take("OverSubscribe|Shared");
        pairs.0.extend(sharing);
        is_closed |= self.ledger.must_close_for_rest(pairs, "partition", &entity);
        if is_closed || nodes.is_empty() {
            limits.state = QueueState::Closed;
        }
        self.set_nodes(name, nodes, &mut limits);
        Ok(limits)
    }

    /// Returns the members that are not closed, and records the partition as idle if Slurm itself does not use it.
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

    /// Restricts a queue to `nodes`. A partition selects by label if it is too large to list its nodes, or has none: an
    /// empty list would mean all nodes.
    fn set_nodes(&mut self, name: &str, nodes: BTreeSet<String>, limits: &mut QueueLimits) {
        if !nodes.is_empty() && nodes.iter().eq(self.nodes.keys()) {
            return;
        }
        if (1..=MAX_QUEUE_NODES).contains(&nodes.len()) {
            limits.nodes = nodes.into_iter().collect();
            return;
        }
        limits
            .node_labels
            .insert(format!("partition-{name}"), "yes".to_owned());
        for node in nodes {
            self.nodes
                .entry(node)
                .or_default()
                .labels
                .extend(limits.node_labels.clone());
        }
    }

    /// Takes the keys about accounts and QOS. True if one of them cannot be checked.
    fn must_close_for_access(
        &self,
        pairs: &mut PairList,
        limits: &mut QueueLimits,
        entity: &str,
    ) -> bool {
        let config = &self.config;
        let mut is_closed = false;
        let mut take_list = |key: &str, is_overridden: bool, missing_input: Option<&str>| {
            let Some(pair) = pairs.take(key) else {
                return Vec::new();
            };
            let names = pair.list_items();
            if is_overridden || names.is_empty() || key.starts_with("Allow") && names == ["all"] {
                pair.mark(
                    ImportOutcome::NotNeeded,
                    if is_overridden {
                        "the Allow list replaces it"
                    } else {
                        "this value has no effect"
                    },
                );
                return Vec::new();
            }
            pair.import_value();
            is_closed |=
                missing_input.is_some_and(|reason| self.ledger.must_close(&pair, entity, reason));
            names
        };
        let no_accounts = config.teams.is_empty().then_some(NEEDS_ACCOUNTS);
        limits.accounts = take_list("AllowAccounts", false, no_accounts);
        limits.denied_accounts =
            take_list("DenyAccounts", !limits.accounts.is_empty(), no_accounts);
        limits.qos = take_list(
            "AllowQos",
            false,
            no_accounts.filter(|_| self.rules.enforces_qos),
        );
        limits.denied_qos = take_list(
            "DenyQos",
            !limits.qos.is_empty(),
            config.qos.is_empty().then_some(NEEDS_QOS),
        );
        // Unknown accounts and QOS need no denial, since no job can name them.
        limits
            .denied_accounts
            .retain(|name| config.teams.contains_key(name));
        limits
            .denied_qos
            .retain(|name| config.qos.contains_key(name));
        if let Some(pair) = pairs.take("QOS") {
            match pair.import_value().to_lowercase() {
                name if name.is_empty() || config.qos.contains_key(&name) => {
                    limits.limits_qos = name
                }
                _ => is_closed |= self.ledger.must_close(&pair, entity, NEEDS_QOS),
            }
        }
        is_closed
    }
}
