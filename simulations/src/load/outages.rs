//! `--outages`: when nodes failed, and when they were back.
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

use berth_scaling::random::Random;
use berth_world::workload_sim::Setting;
use serde::Deserialize;

use crate::input::{Dialect, InputError, Place, Source, Table};

/// Longest JSON file.
const MAX_BYTES: u64 = 64 << 20;
/// InfiniteHBD had so many nodes, and lists only those that failed.
const INFINITE_HBD_NODES: usize = 400;
/// Its classes of faults that interrupt no job.
const PLANNED: [&str; 3] = ["Stress Test Failure", "Test", "Change"];
const DAY_MS: f64 = 86_400_000.0;

/// Outages by node, each from and until a time in milliseconds.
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
    /// Reads either form.
    ///
    /// # Errors
    /// With file, line and column, for anything that is not as described above.
    pub fn read(path: &Path) -> Result<Self, InputError> {
        let mut source = Source::open(path)?;
        match source.begins_with(b'[')? {
            true => Self::infinite_hbd(source),
            false => Self::csv(source),
        }
    }

    fn csv(source: Source) -> Result<Self, InputError> {
        let mut table = Table::open(source, Dialect::CSV)?;
        let (node, start, end) = (
            table.column("node")?,
            table.column("start_s")?,
            table.column("end_s")?,
        );
        let mut trace = Self::default();
        while let Some(row) = table.next_row()? {
            let (from_ms, until_ms) = (row.seconds(&start)?, row.seconds(&end)?);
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

    fn infinite_hbd(source: Source) -> Result<Self, InputError> {
        let file = Arc::clone(source.name());
        let events: Vec<Event> =
            serde_json::from_str(&source.text(MAX_BYTES)?).map_err(|error| {
                Place::line(&file, error.line() as u64).error(
                    error.to_string(),
                    "events as in InfiniteHBD's fault_trace.json",
                )
            })?;
        let last_ms = events
            .iter()
            .map(|event| (event.event_time * DAY_MS) as u64)
            .max()
            .unwrap_or(0);
        let (mut trace, mut open) = (Self::default(), BTreeMap::<&str, Vec<usize>>::new());
        for event in &events {
            let (outages, at_ms) = (
                trace.0.entry(event.node_id.clone()).or_default(),
                (event.event_time * DAY_MS) as u64,
            );
            let open = open.entry(&event.node_id).or_default();
            if PLANNED.contains(&event.fault_type.class.as_str()) {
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

    /// Nodes of the cluster that the trace names get their own outages. The trace's other nodes are dealt out at random to the rest.
    /// Returns a note if some were.
    pub fn apply(&self, setting: &mut Setting) -> Option<String> {
        let names = std::collections::BTreeSet::from_iter(
            setting.cluster.nodes.iter().map(|node| &node.name),
        );
        let mut free = Vec::from_iter(
            names
                .iter()
                .copied()
                .filter(|name| !self.0.contains_key(*name)),
        );
        let mut others = Vec::from_iter(self.0.keys().filter(|name| !names.contains(name)));
        let (mut random, mut by_node, unknown) =
            (Random::new(setting.seed, 12), self.0.clone(), others.len());
        by_node.retain(|name, _| names.contains(name));
        while !free.is_empty() && !others.is_empty() {
            let (own, other) = (
                free.swap_remove(random.index(free.len())),
                others.swap_remove(random.index(others.len())),
            );
            by_node.insert(own.clone(), self.0[other].clone());
        }
        by_node.retain(|_, outages| !outages.is_empty());
        setting.faults.outages = by_node;
        let dealt = unknown - others.len();
        (unknown > 0).then(|| format!("{unknown} nodes of the outage trace are not in the cluster; {dealt} of them are assigned to its nodes at random"))
    }
}
