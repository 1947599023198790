//! A site's `slurm.conf` and `topology.conf` as queues and as the settings of each node's agent.

use std::collections::{BTreeMap, BTreeSet};

use berth_types::QueueChange;
use berth_types::layout::FEATURES_LABEL;
use berth_types::queue::MAX_QUEUE_NODES;

use crate::{Refusal, values};

/// Files that include others, at most so deep.
const MAX_DEPTH: usize = 16;
/// Settings of daemons and hosts, which need no counterpart, by the beginnings of their names.
const OF_DAEMONS: &str = "slurm auth cred state control backup cluster proctrack task select scheduler accountingstorage jobacctgather jobcomp gres topology
    switchtype return mailprog log debug message waittime inactive minjobage killwait maxjob maxarray tree tcp";
/// What agents find out by themselves.
const OF_HARDWARE: &str = "nodename nodeaddr nodehostname port cpus procs boards sockets socketsperboard corespersocket threadspercore realmemory state gres feature features";

/// What a site's files come to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Imported {
    /// By partition.
    pub queues: BTreeMap<String, QueueChange>,
    /// By node.
    pub nodes: BTreeMap<String, Node>,
    /// What has no counterpart, each with its file and line.
    pub left: Vec<String>,
}

/// What a node's agent has to say.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Node {
    /// Its lowest switch.
    pub rack: String,
    /// Features, higher switches, and partitions that are too large to name their nodes.
    pub labels: BTreeMap<String, String>,
}

/// A line: where it stands, and its pairs with their keys in lower case.
#[derive(Clone, Debug)]
struct Line(String, Vec<(String, String)>);

impl Line {
    fn get(&self, key: &str) -> Option<&str> {
        self.1
            .iter()
            .rev()
            .find(|(own, _)| own == key)
            .map(|(_, value)| value.as_str())
    }

    fn read<T>(
        &self,
        key: &str,
        read: impl FnOnce(&str) -> Option<T>,
    ) -> Result<Option<T>, Refusal> {
        let wrong = |text| Refusal::new(format!("{}: {key}={text} cannot be read", self.0));
        self.get(key)
            .map(|text| read(text).ok_or_else(|| wrong(text)))
            .transpose()
    }
}

/// Gives the text of a file that another names, or that lies beside the first.
pub type Reader<'a> = &'a dyn Fn(&str) -> Result<String, String>;

fn lines(file: &str, read: Reader<'_>, depth: usize) -> Result<Vec<Line>, Refusal> {
    let text = read(file).map_err(|why| Refusal::new(format!("{file}: {why}")))?;
    let (mut all, mut whole) = (Vec::new(), String::new());
    for (number, line) in (1..).zip(text.trim_start_matches('\u{feff}').lines()) {
        let line = line.replace("\\#", "\0");
        let line = line
            .split('#')
            .next()
            .unwrap_or_default()
            .trim()
            .replace('\0', "#");
        whole += line.trim_end_matches('\\');
        if line.ends_with('\\') {
            continue;
        }
        let (place, line) = (
            format!("{file}:{number}"),
            std::mem::take(&mut whole)
                .replace(" =", "=")
                .replace("= ", "="),
        );
        let words =
            shlex::split(&line).ok_or_else(|| Refusal::new(format!("{place}: a quote is open")))?;
        match &words[..] {
            [] => {}
            [word, _] if word.eq_ignore_ascii_case("include") && depth >= MAX_DEPTH => {
                return Err(Refusal::new(format!("{place}: files include each other")));
            }
            [word, other] if word.eq_ignore_ascii_case("include") => {
                all.extend(lines(other, read, depth + 1)?)
            }
            _ if !words[0].contains('=') => {
                return Err(Refusal::new(format!(
                    "{place}: `{}` is no KEY=VALUE",
                    words[0].escape_debug()
                )));
            }
            _ => all.push(Line(
                place,
                words
                    .iter()
                    .filter_map(|word| word.split_once('='))
                    .map(|(key, value)| (key.to_lowercase(), value.to_owned()))
                    .collect(),
            )),
        }
    }
    Ok(all)
}

/// Reads `slurm.conf`, and the `topology.conf` beside it if there is one.
///
/// # Errors
/// For a file or a line that cannot be read.
pub fn import(file: &str, read: Reader<'_>) -> Result<Imported, Refusal> {
    let mut all = lines(file, read, 0)?;
    if read("topology.conf").is_ok() {
        all.extend(lines("topology.conf", read, 0)?);
    }
    let (mut site, mut usual, mut kinds) = (
        Imported::default(),
        BTreeMap::<String, Vec<(String, String)>>::new(),
        BTreeMap::<String, Vec<Line>>::new(),
    );
    for mut line in all {
        let (kind, name) = line.1[0].clone();
        let before = usual.entry(kind.clone()).or_default();
        if name.eq_ignore_ascii_case("default") && kind.ends_with("name") && kind != "clustername" {
            before.extend(line.1.drain(1..));
            continue;
        }
        line.1.splice(1..1, before.iter().cloned());
        kinds.entry(kind).or_default().push(line);
    }
    let mut of = |kind: &str| kinds.remove(kind).unwrap_or_default();
    of("nodename")
        .iter()
        .try_for_each(|line| site.add_nodes(line))?;
    site.add_switches(&of("switchname"))?;
    let (sets, memory) = (of("nodeset"), of("defmempercpu").pop());
    for mut line in of("partitionname") {
        line.1
            .splice(1..1, memory.iter().flat_map(|own| own.1.clone()));
        site.add_partition(&line, &sets)?;
    }
    if site.nodes.is_empty() && site.queues.is_empty() {
        return Err(Refusal::new(format!(
            "{file} has neither NodeName nor PartitionName"
        )));
    }
    for (kind, lines) in kinds.iter().filter(|(kind, _)| {
        !OF_DAEMONS
            .split_whitespace()
            .any(|start| kind.starts_with(start))
    }) {
        let instead = match kind.as_str() {
            "prolog" | "epilog" => ": see `hooks` of the agent",
            "healthcheckprogram" => ": agents check their GPUs themselves",
            own if own.starts_with("priority") || own.starts_with("fairshare") => {
                ": see `berth queue set --fair-share`, `--weight` and `--quota`"
            }
            own if own.starts_with("preempt") => {
                ": queues with a `--quota` take back what others have borrowed"
            }
            own if own.starts_with("suspend") || own.starts_with("resume") => {
                ": see `pools` of the masters"
            }
            _ => "",
        };
        site.left.extend(
            lines
                .iter()
                .map(|line| format!("{}: {kind}={}{instead}", line.0, line.1[0].1)),
        );
    }
    Ok(site)
}

impl Imported {
    fn leave(&mut self, line: &Line, known: &str) {
        let others = line
            .1
            .iter()
            .filter(|(key, _)| !known.split_whitespace().any(|own| own == key));
        self.left.extend(
            others.map(|(key, value)| format!("{}: {key}={value} of {}", line.0, line.1[0].1)),
        );
    }

    fn add_nodes(&mut self, line: &Line) -> Result<(), Refusal> {
        for name in line.read("nodename", values::nodes)?.unwrap_or_default() {
            let features = line.get("features").or(line.get("feature"));
            self.nodes
                .entry(name)
                .or_default()
                .labels
                .extend(features.map(|own| (FEATURES_LABEL.to_owned(), own.to_owned())));
        }
        let others = line
            .get("gres")
            .into_iter()
            .flat_map(|all| all.split(','))
            .filter(|own| !own.starts_with("gpu"));
        self.left.extend(others.map(|own| {
            format!(
                "{}: gres={own}: nodes have GPUs, and no other such resource",
                line.0
            )
        }));
        self.leave(line, OF_HARDWARE);
        Ok(())
    }

    /// The lowest switches are racks, and the next two layers pods and spines.
    fn add_switches(&mut self, lines: &[Line]) -> Result<(), Refusal> {
        let mut above = BTreeMap::new();
        for line in lines {
            for below in line.read("switches", values::nodes)?.unwrap_or_default() {
                above.entry(below).or_insert(&line.1[0].1);
            }
        }
        for line in lines {
            let chain =
                || std::iter::successors(Some(&line.1[0].1), |own| above.get(*own).copied());
            for name in line.read("nodes", values::nodes)?.unwrap_or_default() {
                let node = self.nodes.entry(name).or_default();
                node.rack.clone_from(&line.1[0].1);
                node.labels.extend(
                    ["pod", "spine"]
                        .map(str::to_owned)
                        .into_iter()
                        .zip(chain().skip(1).cloned()),
                );
            }
        }
        Ok(())
    }

    /// The nodes of a list that may also name sets.
    fn members(&self, line: &Line, sets: &[Line]) -> Result<BTreeSet<String>, Refusal> {
        let mut all = BTreeSet::new();
        for name in line.read("nodes", values::nodes)?.unwrap_or_default() {
            match sets.iter().find(|set| set.1[0].1 == name) {
                Some(set) => {
                    let has = |node: &Node| {
                        node.labels.get(FEATURES_LABEL).is_some_and(|all| {
                            all.split(',').any(|own| Some(own) == set.get("feature"))
                        })
                    };
                    all.extend(
                        self.nodes
                            .iter()
                            .filter(|(_, node)| has(node))
                            .map(|(name, _)| name.clone()),
                    );
                    all.extend(self.members(set, &[])?);
                }
                None if name.eq_ignore_ascii_case("all") => all.extend(self.nodes.keys().cloned()),
                None => _ = all.insert(name),
            }
        }
        Ok(all)
    }

    fn add_partition(&mut self, line: &Line, sets: &[Line]) -> Result<(), Refusal> {
        let (name, nodes) = (line.1[0].1.clone(), self.members(line, sets)?);
        if nodes.is_empty()
            || line
                .get("state")
                .is_some_and(|state| !state.eq_ignore_ascii_case("up"))
        {
            self.left.push(format!(
                "{}: partition {name} takes no jobs, so it gets no queue",
                line.0
            ));
            return Ok(());
        }
        let allowed = |key: &str| {
            Some(
                line.get(key)
                    .filter(|own| !own.eq_ignore_ascii_case("all"))
                    .into_iter()
                    .flat_map(|own| own.split(','))
                    .map(str::to_owned)
                    .collect(),
            )
        };
        let mut change = QueueChange {
            nodes: Some(Vec::new()),
            node_labels: Some(BTreeMap::new()),
            is_default: Some(
                line.get("default")
                    .is_some_and(|own| own.eq_ignore_ascii_case("yes")),
            ),
            time_limit_ms: Some(line.read("maxtime", values::time_limit)?.unwrap_or(0)),
            default_time_ms: Some(
                line.read("defaulttime", |own| {
                    if own.eq_ignore_ascii_case("none") {
                        Some(0)
                    } else {
                        values::time_limit(own)
                    }
                })?
                .unwrap_or(0),
            ),
            mem_per_cpu_bytes: Some(line.read("defmempercpu", values::memory)?.unwrap_or(0)),
            accounts: allowed("allowaccounts"),
            qos: allowed("allowqos"),
            ..QueueChange::default()
        };
        if !nodes.iter().eq(self.nodes.keys()) {
            if nodes.len() <= MAX_QUEUE_NODES {
                change.nodes = Some(nodes.into_iter().collect());
            } else {
                let label = BTreeMap::from([(format!("partition-{name}"), "yes".to_owned())]);
                nodes.into_iter().for_each(|node| {
                    self.nodes
                        .entry(node)
                        .or_default()
                        .labels
                        .extend(label.clone())
                });
                change.node_labels = Some(label);
            }
        }
        self.queues.insert(name, change);
        self.leave(line, "partitionname nodes default maxtime defaulttime defmempercpu allowaccounts allowqos state");
        Ok(())
    }
}
