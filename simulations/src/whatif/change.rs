//! The hypothetical change that a what-if run evaluates.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::str::FromStr;

use anyhow::{Context, bail, ensure};
use berth_state::{Node, NodeShape, State};
use berth_types::{JobSpec, NodeSpec, ServiceName};

use super::WhatIfOptions;
use super::services::parse_replica_count;

const MAX_ADDED_NODES: u32 = 10_000;
const MAX_NAMES_IN_HINT: usize = 20;
const POOL_LABEL: &str = "pool";

/// A parsed `--add-nodes POOL=COUNT` argument.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddNodes {
    /// The pool, class or node to copy.
    pub template: String,
    pub count: u32,
}

impl FromStr for AddNodes {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let usage = format!("`{text}` is not POOL=COUNT; hint: such as a100x8=4");
        let (template, count) = text.rsplit_once('=').ok_or_else(|| usage.clone())?;
        let count = count.parse().map_err(|_| usage.clone())?;
        if template.is_empty() || !(1..=MAX_ADDED_NODES).contains(&count) {
            return Err(format!("{usage}, 1 to {MAX_ADDED_NODES} of them"));
        }
        let template = template.to_owned();
        Ok(Self { template, count })
    }
}

/// A change to the cluster. The default changes nothing.
#[derive(Clone, Debug, Default)]
pub struct ClusterChange {
    pub added: Vec<NodeSpec>,
    /// Names of the nodes to drain.
    pub drained: BTreeSet<String>,
    pub submitted: Vec<JobSpec>,
    /// New replica counts by service.
    pub replicas: BTreeMap<ServiceName, u32>,
}

impl ClusterChange {
    /// Resolves the command-line options against `state`.
    ///
    /// # Errors
    /// Fails on an unknown name or an invalid job.
    pub fn from_options(options: &WhatIfOptions, state: &State) -> anyhow::Result<Self> {
        let mut change = Self::default();
        for add in &options.add_nodes {
            // The first matching node stands for its whole pool or class.
            let template = matching_nodes(state, &add.template)?[0];
            for _ in 0..add.count {
                let mut spec = NodeSpec::clone(&template.spec);
                spec.name = format!("added-{}", change.added.len() + 1);
                ensure!(
                    state.node_named(&spec.name).is_none(),
                    "--add-nodes: a node is already called `{}`",
                    spec.name
                );
                change.added.push(spec);
            }
        }
        for name in &options.drain {
            let nodes = match state.node_named(name) {
                Some(node) => vec![&**node],
                None => matching_nodes(state, name)?,
            };
            let names = nodes.iter().map(|node| node.spec.name.clone());
            change.drained.extend(names);
        }
        for path in &options.submit_spec {
            change.submitted.push(read_spec(path)?);
        }
        for text in &options.replicas {
            let (name, count) = parse_replica_count(state, &change.submitted, text)?;
            change.replicas.insert(name, count);
        }
        Ok(change)
    }
}

/// Resolves `name` as a node, pool, rack or class, in that order. The result is never empty.
fn matching_nodes<'s>(state: &'s State, name: &str) -> anyhow::Result<Vec<&'s Node>> {
    let nodes = || state.nodes.values().map(|node| &**node);
    let matchers: [&dyn Fn(&NodeSpec) -> bool; 4] = [
        &|spec| spec.name == name,
        &|spec| spec.labels.get(POOL_LABEL).is_some_and(|pool| pool == name),
        &|spec| !spec.rack.is_empty() && spec.rack == name,
        &|spec| node_class(spec) == name.to_lowercase(),
    ];
    for matches in matchers {
        let found: Vec<&Node> = nodes().filter(|node| matches(&node.spec)).collect();
        if !found.is_empty() {
            return Ok(found);
        }
    }

    let classes = nodes().map(|node| node_class(&node.spec));
    let pools = nodes().filter_map(|node| node.spec.labels.get(POOL_LABEL).cloned());
    let racks = nodes()
        .map(|node| node.spec.rack.clone())
        .filter(|rack| !rack.is_empty());
    let names: BTreeSet<String> = classes.chain(pools).chain(racks).collect();
    ensure!(!names.is_empty(), "`{name}`: the cluster has no node yet");
    let names: Vec<String> = names.into_iter().take(MAX_NAMES_IN_HINT).collect();
    bail!(
        "no node, rack, pool or class is called `{name}`; hint: a node's name, or one of: {}",
        names.join(", ")
    )
}

/// Returns a class name such as `a100x8`, or `cpu` for a node without GPUs.
pub(super) fn node_class(spec: &NodeSpec) -> String {
    let shape = NodeShape::from_spec(spec);
    let parts: Vec<String> = shape
        .gpus
        .iter()
        .map(|((model, _), count)| format!("{model}x{count}"))
        .collect();
    if parts.is_empty() {
        "cpu".to_owned()
    } else {
        parts.join("+")
    }
}

fn read_spec(path: &Path) -> anyhow::Result<JobSpec> {
    let file = path.display();
    let text = std::fs::read_to_string(path).with_context(|| format!("{file}: cannot be read"))?;
    let spec: JobSpec = serde_json::from_str(&text)
        .with_context(|| format!("{file}: not a job specification in JSON"))?;
    let errors: Vec<String> = spec.validate().iter().map(ToString::to_string).collect();
    ensure!(errors.is_empty(), "{file}: {}", errors.join("; "));
    Ok(spec)
}
