//! `sinfo`: a line for the nodes that are alike in all that is shown.

use std::collections::BTreeMap;

use berth_types::{NodeState, hostlist};

use super::job_fields::NULL;
use super::nodes::{Cluster, Node, Partition};
use super::units::{or, short_span, span};
use super::{Site, format};
use crate::options::Options;
use crate::{Refusal, partition, values};

/// Its fields.
pub const FIELDS: &str = include_str!("fields/node.txt");
/// Those that add up over the nodes of a line.
const SUMS: [&str; 5] = ["NodeList", "Nodes", "NodeAI", "NodeAIOT", "CPUsState"];
/// Those that a line has the least of, with `+`, unless `--exact` is given.
const LEAST: [&str; 6] = [
    "CPUs",
    "Disk",
    "Memory",
    "Sockets",
    "SocketCoreThread",
    "AllocMem",
];

/// Nodes, and the first partition that they were found in.
pub(super) struct Line<'a> {
    pub(super) partition: Partition<'a>,
    pub(super) nodes: Vec<Node<'a>>,
}

fn is_meant(node: &Node<'_>, named: Option<&[String]>, options: &Options) -> bool {
    let states = options.list("states");
    let has = |state: &str| {
        let state = state.to_lowercase().replace("no_respond", "not_respond");
        let own = node
            .states()
            .into_iter()
            .map(str::to_lowercase)
            .chain(node.state());
        let is_partly =
            state.len() > 3 && "allocated".starts_with(&state) && node.states()[0] == "MIXED";
        state == "all" || is_partly || own.into_iter().any(|own| own.starts_with(&state))
    };
    named.is_none_or(|named| named.iter().any(|name| name == node.name()))
        && (states.is_empty() || states.iter().any(|all| all.split('&').all(has)))
        && !(options.has("list-reasons") && node.view.state == NodeState::Ready)
        && !options.has(if node.view.connected {
            "dead"
        } else {
            "responding"
        })
}

/// The lines for these fields.
pub(super) fn lines<'a>(
    cluster: &'a Cluster,
    shown: &[&str],
    options: &Options,
    site: &Site,
) -> Result<Vec<Line<'a>>, Refusal> {
    let named = options.read("nodes", values::nodes)?;
    let partitions = options.list("partition");
    let is_meant = |node: &Node<'_>| is_meant(node, named.as_deref(), options);
    let is_exact = options.has("exact") || options.has("Node");
    let telling = Vec::from_iter(
        shown
            .iter()
            .filter(|name| !SUMS.contains(name) && (is_exact || !LEAST.contains(name))),
    );
    let (mut all, mut places) = (Vec::<Line<'a>>::new(), BTreeMap::new());
    for partition in cluster
        .partitions()
        .iter()
        .filter(|own| partitions.is_empty() || partitions.contains(&own.queue.name.as_str()))
    {
        let mut nodes = Vec::from_iter(partition.nodes.iter().copied().filter(is_meant));
        nodes.sort_by_key(|node| {
            (
                node.view.state == NodeState::Ready,
                node.view.tasks == 0,
                node.states()[0] == "ALLOCATED",
            )
        });
        if nodes.is_empty()
            && shown.iter().any(|name| name.starts_with("Partition"))
            && !options.has("Node")
        {
            all.push(Line {
                partition: partition.clone(),
                nodes: Vec::new(),
            });
        }
        for node in nodes {
            let mut key = Vec::from_iter(
                telling
                    .iter()
                    .map(|name| value(partition, &[node], site, name)),
            );
            key.extend(
                options
                    .has("Node")
                    .then(|| format!("{} {}", node.name(), partition.queue.name)),
            );
            let at = *places.entry(key).or_insert(all.len());
            if at == all.len() {
                all.push(Line {
                    partition: partition.clone(),
                    nodes: Vec::new(),
                });
            }
            all[at].nodes.push(node);
        }
    }
    for line in &mut all {
        line.nodes
            .sort_by(|a, b| format::naturally(a.name(), b.name()));
        line.nodes.dedup_by_key(|node| node.view.id);
    }
    Ok(all)
}

/// Its text.
///
/// # Errors
/// For a field that is none.
pub fn text(cluster: &Cluster, options: &Options, site: &Site) -> Result<String, Refusal> {
    if options.has("reservation") {
        return Ok(reservations(cluster, options, site));
    }
    let usual = match (
        options
            .last_of(&["summarize", "Node", "list-reasons"])
            .map(|(name, _)| name),
        options.has("long"),
    ) {
        (Some("summarize"), _) => "%#P %.5a %.10l %.16F %N",
        (Some("Node"), false) => "%#N %.6D %.#P %6t",
        (Some("Node"), true) => "%#N %.6D %.#P %.11T %4c %.8z %.6m %.8d %.6w %.8f %20E",
        (Some(_), false) => "%20E %9u %19H %N",
        (Some(_), true) => "%20E %12U %19H %6t %N",
        (None, true) => "%#P %.5a %.10l %.10s %.4r %.8h %.10g %.6D %.11T %.11i %N",
        (None, false) => "%#P %.5a %.10l %.6D %.6t %N",
    };
    let mut columns = format::columns(FIELDS, options, usual, "node")?;
    let shown = Vec::from_iter(
        columns
            .iter()
            .filter_map(|column| column.field)
            .filter(|field| field.fixed.is_none())
            .map(|field| field.name),
    );
    let mut lines = lines(cluster, &shown, options, site)?;
    let of = |line: &Line<'_>, name: &str| value(&line.partition, &line.nodes, site, name);
    format::sort(
        &mut lines,
        FIELDS,
        options
            .get("sort")
            .unwrap_or(if options.has("Node") { "N" } else { "" }),
        of,
    );
    if options.last_of(&["format", "Format"]).is_none() {
        // Slurm's names of nodes have a space more than they need.
        for column in columns
            .iter_mut()
            .filter(|own| own.fits && own.field.is_some_and(|field| field.name == "NodeList"))
        {
            (column.width, column.fits) = (
                lines
                    .iter()
                    .map(|line| of(line, "NodeList").len())
                    .max()
                    .unwrap_or(0)
                    .max(9),
                false,
            );
        }
    }
    Ok(format::lay_out(
        columns,
        &lines,
        !options.has("noheader"),
        of,
    ))
}

pub(super) fn value(
    partition: &Partition<'_>,
    nodes: &[Node<'_>],
    site: &Site,
    name: &str,
) -> String {
    let sum = |of: fn(&Node<'_>) -> [u32; 3]| {
        nodes
            .iter()
            .map(of)
            .fold([0; 3], |sum, own| [0, 1, 2].map(|at| sum[at] + own[at]))
    };
    let parts =
        |[used, idle, other]: [u32; 3]| format!("{used}/{idle}/{other}/{}", used + idle + other);
    let least = |of: fn(&Node<'_>) -> u64| {
        let (least, most) = (
            nodes.iter().map(of).min().unwrap_or(0),
            nodes.iter().map(of).max().unwrap_or(0),
        );
        format!("{least}{}", if most > least { "+" } else { "" })
    };
    match (name, nodes.first()) {
        ("NodeList", _) => hostlist::fold(nodes.iter().map(Node::name)),
        ("Nodes", _) => nodes.len().to_string(),
        ("NodeAI", _) => format!(
            "{}/{}",
            sum(|node| node.counts())[0],
            sum(|node| node.counts())[1]
        ),
        ("NodeAIOT", _) => parts(sum(|node| node.counts())),
        ("CPUsState", _) => parts(sum(|node| node.cpu_counts())),
        ("CPUs" | "Sockets", _) => least(|node| node.cpus().into()),
        ("SocketCoreThread", _) => least(|node| node.cpus().into()) + ":1:1",
        ("Memory", _) => least(|node| node.view.spec.mem_bytes >> 20),
        ("Disk", _) => least(|node| {
            node.view
                .spec
                .counted
                .get(berth_types::custom_resources::SCRATCH)
                >> 20
        }),
        ("AllocMem", _) => least(|node| node.view.used_mem_bytes >> 20),
        ("Version", _) => crate::VERSION.to_owned(),
        ("NodeHost", Some(node)) => node.name().to_owned(),
        ("NodeAddr", Some(node)) => node.view.spec.address.clone(),
        ("Features" | "features_act", Some(node)) => or(node.features().join(","), NULL),
        ("Gres", Some(node)) => or(node.gres(), NULL),
        ("GresUsed", Some(node)) => or(node.gres_used(), NULL),
        ("StateCompact", Some(node)) => node.state()[0].clone(),
        ("StateLong", Some(node)) => node.state()[1].clone(),
        ("StateComplete", Some(node)) => node.states().join("+").to_lowercase(),
        ("Reason", Some(node)) => or(node.view.reason.as_str(), "none"),
        ("TimeStamp", Some(node)) => site.time_or(
            Some(node.view.since_ms).filter(|_| node.view.state != NodeState::Ready),
            "Unknown",
        ),
        ("Reservation", node) => node
            .and_then(|node| node.window)
            .map(|own| own.name.clone())
            .unwrap_or_default(),
        _ => partition_value(partition, name),
    }
}

fn partition_value(partition: &Partition<'_>, name: &str) -> String {
    let terms = &partition.queue.terms;
    match name {
        "Partition" if partition.is_default => format!("{}*", partition.queue.name),
        "Partition" | "PartitionName" => partition.queue.name.clone(),
        "Time" if terms.time_limit_ms == 0 => "infinite".to_owned(),
        "Time" => short_span(terms.time_limit_ms / 1_000),
        "DefaultTime" if terms.default_time_ms > 0 => short_span(terms.default_time_ms / 1_000),
        "Available" => partition::state(terms).to_lowercase(),
        "Groups" => or(terms.groups.join(","), "all"),
        "PreemptMode" => partition::preempt_mode(terms).to_owned(),
        "PriorityTier" => partition::tier(terms).to_string(),
        "Size" => match terms.job_limit.get("nodes") {
            None => "1-infinite".to_owned(),
            Some(most @ 0..=1) => most.to_string(),
            Some(most) => format!("1-{most}"),
        },
        _ => "n/a".to_owned(),
    }
}

fn reservations(cluster: &Cluster, options: &Options, site: &Site) -> String {
    let width = cluster
        .windows
        .iter()
        .map(|own| own.name.len())
        .max()
        .unwrap_or(0)
        .max(9);
    let line = |[name, state, start, end, lasts, nodes]: [&str; 6]| {
        format!("{name:width$}  {state:>8}  {start:>19}  {end:>19}  {lasts:>11}  {nodes}\n")
    };
    let mut out = String::new();
    if !options.has("noheader") && !cluster.windows.is_empty() {
        out += &line([
            "RESV_NAME",
            "STATE",
            "START_TIME",
            "END_TIME",
            "DURATION",
            "NODELIST",
        ]);
    }
    for own in &cluster.windows {
        let state = if own.is_open(site.now_ms) {
            "ACTIVE"
        } else {
            "INACTIVE"
        };
        let nodes = hostlist::fold(
            cluster
                .nodes()
                .iter()
                .map(Node::name)
                .filter(|name| own.covers(name)),
        );
        out += &line([
            &own.name,
            state,
            &site.time(own.from_ms),
            &site.time(own.until_ms),
            &span((own.until_ms - own.from_ms) / 1_000),
            &nodes,
        ]);
    }
    out
}
