//! Imports nodes with their features, GPU types, switches and hooks.

use std::collections::{BTreeMap, BTreeSet};

use berth_types::layout::FEATURES_LABEL;

use super::cluster::ALL_PARTITIONS;
use super::ledger::{ConfigPair, ImportOutcome, PairList, matches_any};
use super::parser::{NODES, ParsedFiles};
use super::{GPU_TYPE_LABEL, ImportedNode, SiteImporter};
use crate::SlurmError;

fn take_hooks(cluster: &mut PairList) -> BTreeMap<String, String> {
    let mut hooks = BTreeMap::new();
    for (key, hook) in [
        ("Prolog", "prolog"),
        ("Epilog", "epilog"),
        ("RebootProgram", "reboot"),
    ] {
        let pairs = Vec::from_iter(cluster.0.extract_if(.., |pair| pair.has_key(key)));
        match &pairs[..] {
            [pair] if pair.value.starts_with('/') && !pair.value.contains([' ', '*', '?', '[']) => {
                hooks.insert(hook.to_owned(), pair.import_value().to_owned());
                hooks.extend((hook != "reboot").then(|| ("run_as".to_owned(), "agent".to_owned())));
            }
            _ => {
                let note = format!(
                    "hooks.{hook} of the agents is one program without arguments: call this from a script"
                );
                pairs
                    .iter()
                    .for_each(|pair| pair.mark(ImportOutcome::NoEquivalent, &note));
            }
        }
    }
    hooks
}

/// The type in a node's `Gres=gpu:TYPE:4`.
fn parse_gpu_type(pair: &ConfigPair) -> Option<String> {
    let mut types = BTreeSet::new();
    pair.mark(
        ImportOutcome::NotNeeded,
        "agents offer all GPUs that the driver has",
    );
    for word in pair.list_items() {
        match word
            .split(':')
            .filter(|part| *part != "no_consume")
            .collect::<Vec<_>>()[..]
        {
            ["gpu", name, _, ..] => _ = types.insert(name.to_owned()),
            ["gpu", ..] => {}
            _ => pair.mark(
                ImportOutcome::NoEquivalent,
                "only GPUs are imported: see [custom_resources] of the agents",
            ),
        }
    }
    match types.len() {
        0 => {}
        1 => pair.mark(ImportOutcome::Imported, ""),
        _ => pair.mark(
            ImportOutcome::NoEquivalent,
            "on a node with several GPU types, jobs name the models of `berth nodes`",
        ),
    }
    types.pop_first().filter(|_| types.is_empty())
}

impl SiteImporter<'_> {
    pub(super) fn add_nodes(&mut self, files: &mut ParsedFiles) -> Result<(), SlurmError> {
        let hooks = take_hooks(&mut files.cluster);
        for (head, mut pairs) in files.take("NodeName") {
            let features = pairs
                .take("Feature|Features")
                .map(|pair| pair.import_value().to_owned());
            let gpu_type = pairs.take("Gres").and_then(|pair| parse_gpu_type(&pair));
            let labels = [(FEATURES_LABEL, features), (GPU_TYPE_LABEL, gpu_type)].into_iter();
            let node = ImportedNode {
                rack: String::new(),
                labels: labels
                    .filter_map(|(label, value)| Some((label.to_owned(), value?)))
                    .collect(),
                hooks: hooks.clone(),
            };
            let is_closed =
                self.ledger
                    .must_close_for_rest(pairs, "node", &format!("node {}", head.value));
            for name in head.parse(NODES)? {
                if self.nodes.insert(name.clone(), node.clone()).is_some() {
                    return Err(head.error(&format!("an earlier line has {name}, too")));
                }
                self.closed_nodes.extend(is_closed.then_some(name));
            }
        }
        for (head, pairs) in files.take("DownNodes") {
            pairs
                .0
                .iter()
                .for_each(|pair| pair.mark(ImportOutcome::NotNeeded, "it belongs to DownNodes"));
            let reason = "Slurm starts no jobs there, so the queues leave these nodes out";
            if self
                .ledger
                .must_close(&head, &format!("node {}", head.value), reason)
            {
                self.closed_nodes.extend(head.parse(NODES)?);
            }
        }
        self.add_switches(&mut files.topology)?;
        for (scope, lines) in [
            ("topology", &mut files.topology),
            ("gres", &mut files.gres),
            ("cgroup", &mut files.cgroup),
        ] {
            for pairs in lines.drain(..) {
                self.rules.closes_all |=
                    self.ledger
                        .must_close_for_rest(pairs, scope, ALL_PARTITIONS);
            }
        }
        Ok(())
    }

    /// Maps leaf switches to racks, and the next two layers to pods and spines.
    fn add_switches(&mut self, lines: &mut [PairList]) -> Result<(), SlurmError> {
        let mut uplinks = BTreeMap::new();
        let mut racks = BTreeMap::new();
        for pairs in lines {
            let Some(switch) = pairs
                .take("SwitchName|BlockName")
                .map(|pair| pair.import_value().to_owned())
            else {
                continue;
            };
            for (key, parents) in [("Switches", &mut uplinks), ("Nodes", &mut racks)] {
                for name in pairs.import(key, NODES)?.unwrap_or_default() {
                    parents.entry(name).or_insert_with(|| switch.clone());
                }
            }
        }
        for (name, node) in &mut self.nodes {
            let mut chain =
                std::iter::successors(racks.get(name), |switch| uplinks.get(*switch)).cloned();
            node.rack = chain.next().unwrap_or_default();
            node.labels
                .extend(["pod", "spine"].map(str::to_owned).into_iter().zip(chain));
        }
        Ok(())
    }

    /// Takes `Nodes`, which may name `ALL` and node sets.
    pub(super) fn take_members(
        &self,
        pairs: &mut PairList,
        sets: &NodeSets,
    ) -> Result<BTreeSet<String>, SlurmError> {
        let mut members = BTreeSet::new();
        for name in pairs.import("Nodes", NODES)?.unwrap_or_default() {
            match sets.get(&name) {
                Some(set) => members.extend(set.iter().cloned()),
                None if matches_any(&name, "ALL") => members.extend(self.nodes.keys().cloned()),
                None => _ = members.insert(name),
            }
        }
        Ok(members)
    }

    pub(super) fn take_node_sets(&self, files: &mut ParsedFiles) -> Result<NodeSets, SlurmError> {
        let mut sets = NodeSets::new();
        for (head, mut pairs) in files.take("NodeSet") {
            let mut members = self.take_members(&mut pairs, &sets)?;
            if let Some(pair) = pairs.take("Feature") {
                let feature = pair.import_value();
                let has_feature = |node: &ImportedNode| {
                    node.labels
                        .get(FEATURES_LABEL)
                        .is_some_and(|features| features.split(',').any(|name| name == feature))
                };
                members.extend(
                    self.nodes
                        .iter()
                        .filter(|(_, node)| has_feature(node))
                        .map(|(name, _)| name.clone()),
                );
            }
            if self
                .ledger
                .must_close_for_rest(pairs, "set", &format!("node set {}", head.value))
            {
                members.clear();
            }
            sets.insert(head.import_value().to_owned(), members);
        }
        Ok(sets)
    }
}

pub(super) type NodeSets = BTreeMap<String, BTreeSet<String>>;
