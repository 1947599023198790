//! The condition of each GPU and node: how slow it was under load, and how likely it is to fail. Evidence fades over weeks.
//!
//! The hazards follow the first half of the InfiniteHBD trace (Shou et al., SIGCOMM 2025): of 1,000 nodes that never failed, 2 fail in
//! a day; of those that came back within the last week about 20, and within the last day about 100.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_planner::health::{Records, Surroundings, Telemetry};
use berth_planner::policy::{Note, View};
use berth_planner::{Hardware, Node, NodeEvent, Notes, State, Suspects};
use berth_types::{DegradedHardware, GpuDigest, NodeId};
use imbl::ordmap::DiffItem;
use serde::{Deserialize, Serialize};

use super::clocks::{self, Peers};
use crate::learned_state::{Memory, hash};

/// The subject of its notes.
const CONDITIONS: &str = "conditions";
const DAY_MS: f64 = 86_400_000.0;
/// Faults a day of a node without a record.
pub(super) const BASE_HAZARD: f64 = 0.002;
/// A fault adds so many faults a day, which halve in so many days.
const AFTERMATH: [(f64, f64); 2] = [(0.06, 1.0), (0.012, 14.0)];
/// Faults that follow each other faster are one.
const SAME_FAULT_MS: u64 = 600_000;
/// What a warning sign counts as, in faults: a remapped memory row, a warning of the health model, or a day of work close to the slowdown temperature.
const WARNING: f32 = 0.3;
const HOT_MARGIN_C: i16 = 3;
/// Half-lives of the distance between a GPU's record and its readings: while it is slower, while it is faster, and while it is idle.
const WORSENS_MS: f64 = 10_000.0;
const RECOVERS_MS: f64 = 600_000.0;
const FADES_MS: f64 = 7.0 * DAY_MS;
/// Less than this deficit, or this hazard, is no reason to avoid anything.
const NOTABLE: (f64, f64) = (0.03, 0.000_5);
/// Most suspects that offers avoid.
const MAX_SUSPECTS: usize = 2_048;
/// The summary follows the fading so often.
const SUMMARY_MS: u64 = 600_000;

/// Of a node as a whole, or of one of its GPUs.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Record {
    /// A GPU that is replaced begins with a new record.
    uuid: u64,
    /// Faults, each fading with its half-life of [`AFTERMATH`], as of `faulted_ms`.
    faults: [f32; 2],
    faulted_ms: u64,
    /// The number of the last outage's event, or the time of the last Xid, so that a new leader does not count it again.
    counted: u64,
    /// The share of its speed that it lacked under load, as of `read_ms`.
    deficit: f32,
    read_ms: u64,
    /// NVML's reasons for the lower clock, and degrees below the slowdown temperature, when it was last slow or hot.
    throttle: u64,
    margin_c: Option<i16>,
    /// How often it had an outage or Xid, an uncorrected ECC error, and a warning sign.
    counts: [u32; 3],
}

#[derive(Clone, Copy)]
enum Fault {
    Failure,
    Ecc,
    Warning,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct NodeRecord {
    name: String,
    records: BTreeMap<Option<u16>, Record>,
}

impl Record {
    fn faded(&self, now_ms: u64) -> [f64; 2] {
        let days = now_ms.saturating_sub(self.faulted_ms) as f64 / DAY_MS;
        [0, 1].map(|at| f64::from(self.faults[at]) * (-days / AFTERMATH[at].1).exp2())
    }

    fn hazard(&self, now_ms: u64) -> f64 {
        let faults = self.faded(now_ms).into_iter();
        faults
            .zip(AFTERMATH)
            .map(|(faults, (hazard, _))| faults * hazard)
            .sum()
    }

    fn deficit(&self, now_ms: u64) -> f64 {
        f64::from(self.deficit) * (-(now_ms.saturating_sub(self.read_ms) as f64) / FADES_MS).exp2()
    }

    fn add(&mut self, fault: Fault, now_ms: u64) {
        let (weight, pause_ms) = match fault {
            Fault::Failure | Fault::Ecc => (1.0, SAME_FAULT_MS),
            Fault::Warning => (WARNING, DAY_MS as u64),
        };
        let is_repeated = self.faults[0] >= weight && now_ms.abs_diff(self.faulted_ms) < pause_ms;
        if !is_repeated {
            self.faults = self.faded(now_ms).map(|faults| faults as f32 + weight);
            self.faulted_ms = now_ms;
            self.counts[fault as usize] += 1;
        }
    }

    fn evidence(&self, is_gpu: bool, deficit: f64) -> String {
        let mut parts = Vec::new();
        if deficit >= NOTABLE.0 {
            let reasons = [
                (clocks::HEAT, " (thermal throttling)"),
                (clocks::HARDWARE, " (hardware slowdown)"),
                (clocks::POWER_CAP, " (power cap)"),
            ];
            let reason = reasons
                .iter()
                .find(|(bits, _)| self.throttle & bits != 0)
                .map_or("", |(_, reason)| reason);
            parts.push(format!(
                "clock at {:.0} % of its peers{reason}",
                100.0 * (1.0 - deficit)
            ));
        }
        if let Some(margin) = self.margin_c.filter(|margin| *margin <= HOT_MARGIN_C) {
            parts.push(format!(
                "{} °C below its slowdown temperature",
                margin.max(0)
            ));
        }
        let names = [
            if is_gpu { "Xid error" } else { "outage" },
            "uncorrected ECC error",
            "warning sign",
        ];
        let counts = self
            .counts
            .iter()
            .zip(names)
            .filter(|(count, _)| **count > 0);
        parts.extend(counts.map(|(count, name)| berth_types::units::counted(count, name)));
        parts.join(", ")
    }
}

/// What is notable of one GPU or node now.
#[derive(Clone, Debug)]
pub(super) struct Condition {
    /// The share of its speed that it has.
    pub(super) pace: f64,
    /// Faults a day beyond [`BASE_HAZARD`].
    pub(super) hazard: f64,
    pub(super) evidence: String,
}

/// All that is notable, for the rounds.
#[derive(Clone, Debug, Default)]
pub(super) struct Summary {
    pub(super) suspects: Suspects,
    pub(super) all: BTreeMap<Hardware, Condition>,
    worst: Vec<DegradedHardware>,
}

/// Follows the views.
#[derive(Clone, Debug, Default)]
pub(super) struct Conditions {
    /// By the hash of the node's name.
    nodes: Memory<NodeRecord, 16_384>,
    peers: Peers,
    /// As of the last view.
    telemetry: Telemetry,
    health: Records,
    next_event: u64,
    summary: Arc<Summary>,
    summarised_ms: u64,
    is_stale: bool,
}

impl Conditions {
    pub(super) fn observe(&mut self, view: &View) {
        self.count_outages(&view.state);
        self.count_evidence(&view.state);
        let before = std::mem::replace(&mut self.telemetry, view.telemetry.clone());
        let mut read = Vec::new();
        for change in before.diff(&view.telemetry) {
            match change {
                DiffItem::Add(node, digests) => read.push((*node, &[][..], digests)),
                DiffItem::Update { old, new } => read.push((*new.0, &old.1[..], new.1)),
                DiffItem::Remove(node, _) => self.peers.forget(*node),
            }
        }
        let read = Vec::from_iter(
            read.into_iter()
                .filter_map(|(id, old, new)| Some((view.state.nodes.get(&id)?, old, new))),
        );
        for (node, _, digests) in &read {
            for digest in digests.iter() {
                if let Some(gpu) = node.spec.gpus.get(usize::from(digest.gpu)) {
                    self.peers.read(node.id, &gpu.model, digest);
                }
            }
        }
        for (node, old, new) in read {
            self.read_node(view, node, old, new);
        }
        // Making it costs about a microsecond for each suspect.
        let age_ms = view.now_ms.abs_diff(self.summarised_ms);
        let size = self.summary.all.len() as u64;
        if self.is_stale && age_ms >= size / 4 || age_ms >= SUMMARY_MS && !self.nodes.is_empty() {
            self.summarise(view);
        }
    }

    /// An outage counts when it ends, since the risk is highest right after. A drained node may be rebooted at will, and
    /// one that is back before it counts as lost has only had its agent restarted.
    fn count_outages(&mut self, state: &State) {
        let mut undrained = BTreeSet::new();
        let mut outages = Vec::new();
        for event in state
            .events
            .iter()
            .rev()
            .take_while(|event| event.seq >= self.next_event)
        {
            let Some(node) = event.node.and_then(|id| state.nodes.get(&id)) else {
                continue;
            };
            match NodeEvent::of(event) {
                Some(NodeEvent::Undrained) => drop(undrained.insert(node.id)),
                Some(NodeEvent::Returned)
                    if node.drain.is_none() && !undrained.contains(&node.id) =>
                {
                    outages.push((node, event.seq, event.at_ms));
                }
                Some(NodeEvent::Returned | NodeEvent::Restarted) | None => {}
            }
        }
        self.next_event = state.next_event;
        for (node, seq, at_ms) in outages.into_iter().rev() {
            if self
                .get(node, None)
                .is_none_or(|record| record.counted < seq)
            {
                let record = self.change(node, None);
                record.counted = seq;
                record.add(Fault::Failure, at_ms);
            }
        }
    }

    /// Counts warnings and Xids. The health model has sorted out the Xids that are a program's fault.
    fn count_evidence(&mut self, state: &State) {
        let before = std::mem::replace(&mut self.health, state.health.clone());
        for change in before.diff(&state.health) {
            let (DiffItem::Add(id, health)
            | DiffItem::Update {
                new: (id, health), ..
            }) = change
            else {
                continue;
            };
            let Some(node) = state.nodes.get(id) else {
                continue;
            };
            let gpus = health.gpus.iter().map(|(gpu, own)| (Some(*gpu), own));
            for (gpu, own) in gpus.chain([(None, &health.machine)]) {
                if own.warned_ms > self.get(node, gpu).map_or(0, |record| record.faulted_ms) {
                    self.change(node, gpu).add(Fault::Warning, own.warned_ms);
                }
            }
            for (gpu, health) in health
                .gpus
                .iter()
                .filter(|(_, health)| health.blamed_ms > 0)
            {
                let known = self
                    .nodes
                    .get(key(node))
                    .and_then(|known| known.records.get(&Some(*gpu)));
                if known.is_none_or(|record| record.counted != health.blamed_ms) {
                    let record = self.change(node, Some(*gpu));
                    record.counted = health.blamed_ms;
                    record.add(Fault::Failure, health.blamed_ms);
                }
            }
        }
    }

    fn read_node(&mut self, view: &View, node: &Node, before: &[GpuDigest], digests: &[GpuDigest]) {
        let loaded = || digests.iter().filter_map(clocks::under_load);
        let is_even = loaded()
            .max()
            .zip(loaded().min())
            .is_none_or(|(most, least)| most - least < 3);
        let around = (!is_even).then(|| Surroundings::of(&view.state, node.id));
        let mut median = ("", None);
        for digest in digests {
            let last = before.iter().find(|last| last.gpu == digest.gpu);
            let Some(gpu) = node
                .spec
                .gpus
                .get(usize::from(digest.gpu))
                .filter(|_| last.is_none_or(|last| last.at_ms != digest.at_ms))
            else {
                continue;
            };
            let has_grown = |count: fn(&GpuDigest) -> Option<u64>| {
                last.and_then(count)
                    .zip(count(digest))
                    .is_some_and(|(old, new)| new > old)
            };
            if has_grown(|digest| digest.ecc_uncorrected) {
                self.change(node, Some(digest.gpu))
                    .add(Fault::Ecc, view.now_ms);
            } else if has_grown(|digest| digest.rows_replaced) {
                self.change(node, Some(digest.gpu))
                    .add(Fault::Warning, view.now_ms);
            }
            if clocks::under_load(digest).is_some() {
                if median.0 != gpu.model || median.1.is_none() {
                    median = (&gpu.model, self.peers.median(&gpu.model));
                }
                let in_job = around
                    .as_ref()
                    .and_then(|around| median_in_job(around, digests, digest.gpu));
                let since_ms = last.map(|last| digest.at_ms.abs_diff(last.at_ms));
                self.read_gpu(
                    node,
                    digest,
                    clocks::deficit(
                        digest,
                        median.1,
                        in_job,
                        self.peers.has_usual_cap(&gpu.model, digest),
                    ),
                    since_ms,
                    view.now_ms,
                );
            }
        }
    }

    fn read_gpu(
        &mut self,
        node: &Node,
        digest: &GpuDigest,
        deficit: Option<f64>,
        since_ms: Option<u64>,
        now_ms: u64,
    ) {
        let temperatures = digest.slowdown_temp_c.zip(digest.temp_c);
        let margin_c = temperatures.map(|(limit, now)| limit.min(999) as i16 - now.min(999) as i16);
        let is_hot = margin_c.is_some_and(|margin| margin <= HOT_MARGIN_C);
        let known = self
            .get(node, Some(digest.gpu))
            .map_or(0.0, |record| record.deficit(now_ms));
        let deficit = deficit.unwrap_or(known);
        if !is_hot && deficit.max(known) < NOTABLE.0 / 2.0 {
            return;
        }
        let half_life_ms = if deficit > known {
            WORSENS_MS
        } else {
            RECOVERS_MS
        };
        let kept = (-since_ms.map_or(WORSENS_MS, |ms| ms as f64) / half_life_ms).exp2();
        let record = self.change(node, Some(digest.gpu));
        (record.deficit, record.read_ms) = ((deficit + kept * (known - deficit)) as f32, now_ms);
        if is_hot || deficit > 0.0 {
            (record.throttle, record.margin_c) = (digest.throttle.unwrap_or(0), margin_c);
        }
        if is_hot {
            record.add(Fault::Warning, now_ms);
        }
    }

    fn get(&self, node: &Node, gpu: Option<u16>) -> Option<&Record> {
        let record = self.nodes.get(key(node))?.records.get(&gpu)?;
        (record.uuid == uuid(node, gpu)).then_some(record)
    }

    fn change(&mut self, node: &Node, gpu: Option<u16>) -> &mut Record {
        self.is_stale = true;
        let known = self.nodes.change(key(node));
        known.name.clone_from(&node.spec.name);
        let (record, uuid) = (known.records.entry(gpu).or_default(), uuid(node, gpu));
        if record.uuid != uuid {
            *record = Record {
                uuid,
                counted: record.counted,
                ..Record::default()
            };
        }
        record
    }

    fn summarise(&mut self, view: &View) {
        let (state, now_ms) = (&view.state, view.now_ms);
        let mut all = Vec::new();
        for known in self.nodes.values() {
            let Some(node) = state
                .node_ids
                .get(known.name.as_str())
                .and_then(|id| state.nodes.get(id))
            else {
                continue;
            };
            for (gpu, record) in known
                .records
                .iter()
                .filter(|(gpu, record)| record.uuid == uuid(node, **gpu))
            {
                let (deficit, hazard) = (record.deficit(now_ms), record.hazard(now_ms));
                if deficit >= NOTABLE.0 || hazard >= NOTABLE.1 {
                    let pace = if deficit >= NOTABLE.0 {
                        1.0 - deficit
                    } else {
                        1.0
                    };
                    let evidence = record.evidence(gpu.is_some(), deficit);
                    all.push((
                        (node.id, *gpu),
                        &known.name,
                        Condition {
                            pace,
                            hazard,
                            evidence,
                        },
                    ));
                }
            }
        }
        // A fault costs a day's job half of its work.
        let badness = |condition: &Condition| 1.0 - condition.pace + condition.hazard / 2.0;
        all.sort_by(|a, b| badness(&b.2).total_cmp(&badness(&a.2)).then(a.0.cmp(&b.0)));
        let worst = all.iter().take(super::measurements::MAX_REPORTED).map(
            |((_, gpu), name, condition)| DegradedHardware {
                node: (*name).clone(),
                gpu: *gpu,
                speed: condition.pace,
                faults_per_month: 30.0 * condition.hazard,
                evidence: condition.evidence.clone(),
            },
        );
        self.summary = Arc::new(Summary {
            worst: worst.collect(),
            suspects: Suspects::new(
                all.iter()
                    .take(MAX_SUSPECTS)
                    .map(|(hardware, ..)| *hardware)
                    .collect(),
            ),
            all: all
                .into_iter()
                .map(|(hardware, _, condition)| (hardware, condition))
                .collect(),
        });
        (self.summarised_ms, self.is_stale) = (now_ms, false);
    }

    pub(super) fn summary(&self) -> &Arc<Summary> {
        &self.summary
    }

    pub(super) fn report(&self) -> Vec<DegradedHardware> {
        self.summary.worst.clone()
    }

    pub(super) fn note(&mut self, news: &mut Vec<Note>) {
        self.nodes.note(CONDITIONS, news);
    }

    /// Begins anew with the next view.
    pub(super) fn recall(&mut self, notes: &Notes) {
        let mut nodes = std::mem::take(&mut self.nodes);
        nodes.recall(CONDITIONS, notes);
        *self = Self {
            nodes,
            is_stale: true,
            ..Self::default()
        };
    }
}

impl Summary {
    /// What is notable of these nodes and GPUs.
    pub(super) fn of<'s>(
        &'s self,
        nodes: &'s [NodeId],
        gpus: &'s [(NodeId, u16)],
    ) -> impl Iterator<Item = (&'s Hardware, &'s Condition)> {
        let on_nodes = nodes
            .iter()
            .flat_map(|node| self.all.range((*node, None)..=(*node, Some(u16::MAX))));
        on_nodes.filter(|((node, gpu), _)| {
            gpu.is_none_or(|gpu| gpus.binary_search(&(*node, gpu)).is_ok())
        })
    }
}

fn key(node: &Node) -> u64 {
    hash(0, node.spec.name.as_bytes())
}

fn uuid(node: &Node, gpu: Option<u16>) -> u64 {
    let gpu = gpu.and_then(|gpu| node.spec.gpus.get(usize::from(gpu)));
    gpu.map_or(0, |gpu| hash(0, gpu.uuid.as_bytes()))
}

/// The upper median clock of the other GPUs that a GPU's job has on this node.
fn median_in_job(around: &Surroundings<'_>, digests: &[GpuDigest], gpu: u16) -> Option<u8> {
    let peers = digests
        .iter()
        .filter(|other| around.are_peers(gpu, other.gpu));
    let mut clocks = Vec::from_iter(peers.filter_map(clocks::under_load));
    clocks.sort_unstable();
    clocks.get(clocks.len() / 2).copied()
}
