//! The hypothetical change that a what-if run evaluates.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::str::FromStr;

use anyhow::{Context, bail, ensure};
use berth_state::State;
use berth_state::{Node, NodeShape};
use berth_types::{JobSpec, NodeSpec, ServiceName};

use super::WhatIfOptions;

const MAX_ADDED_NODES: u32 = 10_000;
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
        let syntax_error = || format!("`{text}` is not POOL=COUNT; hint: such as a100x8=4");
        let (template, count) = text.rsplit_once('=').ok_or_else(syntax_error)?;
        let count = count.parse().map_err(|_| syntax_error())?;
        if template.is_empty() || !(1..=MAX_ADDED_NODES).contains(&count) {
            return Err(format!(
                "{}, 1 to {MAX_ADDED_NODES} of them",
                syntax_error()
            ));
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
            let template = matching_nodes(state, &add.template)?[0];
            let offset = change.added.len() as u32;
            for number in offset..offset + add.count {
                let mut spec = NodeSpec::clone(&template.spec);
                spec.name = format!("added-{}", number + 1);
                ensure!(
                    state.node_named(&spec.name).is_none(),
                    "--add-nodes: a node is called `{}` already",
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
            let (name, count) =
                super::services::parse_replica_count(state, &change.submitted, text)?;
            change.replicas.insert(name, count);
        }
        Ok(change)
    }
}

/// Resolves `name` as a node, pool, rack or class, in that order. The result is never empty.
fn matching_nodes<'s>(state: &'s State, name: &str) -> anyhow::Result<Vec<&'s Node>> {
    let nodes = || state.nodes.values().map(|node| &**node);
    let matchers: [&dyn Fn(&Node) -> bool; 4] = [
        &|node| node.spec.name == name,
        &|node| {
            node.spec
                .labels
                .get(POOL_LABEL)
                .is_some_and(|pool| pool == name)
        },
        &|node| !node.spec.rack.is_empty() && node.spec.rack == name,
        &|node| node_class(&node.spec) == name.to_lowercase(),
    ];
    for matches in matchers {
        let found: Vec<&Node> = nodes().filter(|node| matches(node)).collect();
        if !found.is_empty() {
            return Ok(found);
        }
    }
    let classes: BTreeSet<String> = nodes().map(|node| node_class(&node.spec)).collect();
    let pools = nodes().filter_map(|node| node.spec.labels.get(POOL_LABEL).cloned());
    let racks = nodes()
        .map(|node| node.spec.rack.clone())
        .filter(|r| !r.is_empty());
    let names: BTreeSet<String> = classes.into_iter().chain(pools).chain(racks).collect();
    if names.is_empty() {
        bail!("`{name}`: the cluster has no node yet");
    }
    let names: Vec<String> = names.into_iter().take(20).collect();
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
        .with_context(|| format!("{file}: not a job's specification as JSON"))?;
    let errors: Vec<String> = spec.validate().iter().map(ToString::to_string).collect();
    ensure!(errors.is_empty(), "{file}: {}", errors.join("; "));
    Ok(spec)
}
