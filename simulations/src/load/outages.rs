//! `--outages`: recorded node failures and recoveries.
//!
//! ```text
//! node,start_s,end_s
//! gpu-07,86400,97200
//! ```
//!
//! Times count from the start of the workload. InfiniteHBD's `fault_trace.json` is read as well.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use berth_scaling::random::ScalingRng;
use berth_world::workload_sim::SimSettings;
use serde::Deserialize;

use crate::input::{InputError, InputLocation, InputSource, TableDialect, TableReader};

const MAX_BYTES: u64 = 64 << 20;
/// The size of InfiniteHBD's cluster. Its trace lists only the nodes that failed.
const INFINITE_HBD_NODES: usize = 400;
/// InfiniteHBD's fault classes that interrupt no job.
const PLANNED_CLASSES: [&str; 3] = ["Stress Test Failure", "Test", "Change"];
const DAY_MS: f64 = 86_400_000.0;

/// Each node's outages, as (start, end) in milliseconds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OutageTrace(pub BTreeMap<String, Vec<(u64, u64)>>);

#[derive(Deserialize)]
struct Event {
    node_id: String,
    /// In days.
    event_time: f64,
    event_type: EventType,
    fault_type: FaultType,
}

#[derive(Deserialize, PartialEq, Eq)]
#[serde(rename_all = "snake_case")]
enum EventType {
    FaultStart,
    FaultEnd,
}

#[derive(Deserialize)]
struct FaultType {
    #[serde(rename = "Class")]
    class: String,
}

impl OutageTrace {
    /// Reads a CSV file or InfiniteHBD's JSON.
    pub fn read(path: &Path) -> Result<Self, InputError> {
        let mut source = InputSource::open(path)?;
        if source.begins_with(b'[')? {
            Self::read_infinite_hbd(source)
        } else {
            Self::read_csv(source)
        }
    }

    fn read_csv(source: InputSource) -> Result<Self, InputError> {
        let mut table = TableReader::open(source, TableDialect::CSV)?;
        let node = table.column("node")?;
        let start = table.column("start_s")?;
        let end = table.column("end_s")?;
        let mut trace = Self::default();
        while let Some(row) = table.next_row()? {
            let from_ms = row.seconds_as_ms(&start)?;
            let until_ms = row.seconds_as_ms(&end)?;
            if until_ms < from_ms {
                return Err(row.error(
                    &end,
                    "the outage ends before it starts".to_owned(),
                    "seconds from the start of the workload",
                ));
            }
            trace
                .0
                .entry(row.text(&node)?.to_owned())
                .or_default()
                .push((from_ms, until_ms));
        }
        Ok(trace)
    }

    fn read_infinite_hbd(source: InputSource) -> Result<Self, InputError> {
        let file = Arc::clone(source.name());
        let events: Vec<Event> =
            serde_json::from_str(&source.read_text(MAX_BYTES)?).map_err(|error| {
                InputLocation::line(&file, error.line() as u64).error(
                    error.to_string(),
                    "events as in InfiniteHBD's fault_trace.json",
                )
            })?;
        let last_ms = events
            .iter()
            .map(|event| (event.event_time * DAY_MS) as u64)
            .max()
            .unwrap_or(0);
        let mut trace = Self::default();
        let mut open = BTreeMap::<&str, Vec<usize>>::new();
        for event in &events {
            let outages = trace.0.entry(event.node_id.clone()).or_default();
            let at_ms = (event.event_time * DAY_MS) as u64;
            let open = open.entry(&event.node_id).or_default();
            if PLANNED_CLASSES.contains(&event.fault_type.class.as_str()) {
                continue;
            }
            if event.event_type == EventType::FaultStart {
                open.push(outages.len());
                outages.push((at_ms, last_ms));
            } else if let Some(outage) = open.pop() {
                outages[outage].1 = at_ms.max(outages[outage].0);
            }
        }
        for spare in trace.0.len()..INFINITE_HBD_NODES {
            trace.0.insert(format!("never-failed-{spare}"), Vec::new());
        }
        Ok(trace)
    }

    /// The outages from this time on, which becomes time 0.
    #[must_use]
    pub fn since(&self, origin_ms: u64) -> Self {
        let shifted = |outages: &Vec<(u64, u64)>| {
            let later = outages.iter().filter(|(from_ms, _)| *from_ms >= origin_ms);
            later
                .map(|(from_ms, until_ms)| (from_ms - origin_ms, until_ms - origin_ms))
                .collect()
        };
        Self(
            self.0
                .iter()
                .map(|(node, outages)| (node.clone(), shifted(outages)))
                .collect(),
        )
    }

    /// Applies the outages to the nodes of the same name, and assigns the trace's other nodes to the rest at random.
    /// Returns a note if the trace has such other nodes.
    pub fn apply(&self, config: &mut SimSettings) -> Option<String> {
        let names = std::collections::BTreeSet::from_iter(
            config.cluster.nodes.iter().map(|node| &node.name),
        );
        let mut unassigned: Vec<_> = names
            .iter()
            .copied()
            .filter(|name| !self.0.contains_key(*name))
            .collect();
        let mut others: Vec<_> = self.0.keys().filter(|name| !names.contains(name)).collect();
        let mut rng = ScalingRng::new(config.seed, 12);
        let mut by_node = self.0.clone();
        let unknown = others.len();
        by_node.retain(|name, _| names.contains(name));
        while !unassigned.is_empty() && !others.is_empty() {
            let node = unassigned.swap_remove(rng.index(unassigned.len()));
            let other = others.swap_remove(rng.index(others.len()));
            by_node.insert(node.clone(), self.0[other].clone());
        }
        by_node.retain(|_, outages| !outages.is_empty());
        config.faults.outages = by_node;
        let assigned = unknown - others.len();
        (unknown > 0).then(|| format!("{unknown} nodes of the outage trace are not in the cluster; {assigned} of them are assigned to its nodes at random"))
    }
}
