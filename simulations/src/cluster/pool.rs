//! The keys of a pool: nodes of one kind, how they come and go, and what goes wrong with them.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use berth_config::{Section, suggest};
use berth_planner::policy::POOL_LABEL;
use berth_types::{GpuInfo, MILLI, NodeSpec};
use berth_world::workload_sim::NodeFaults;

use super::file::Model;

/// Most nodes of one pool.
const MAX_NODES: u64 = 1_000_000;
/// Most GPUs of a node, as Berth accepts them.
const MAX_GPUS: u64 = 256;
/// A node that was denied is asked for again after so long.
pub(super) const DENIED_RETRY_MS: u64 = 60_000;
/// Share of its speed that a slow GPU has left if the file does not say.
const USUAL_SLOWDOWN_SPEED: f64 = 0.5;
/// Most CPUs of a node.
const MAX_CPUS: f64 = 100_000.0;

/// Nodes of one kind.
#[derive(Clone, Debug, PartialEq)]
pub struct Pool {
    /// Name, unique in the file.
    pub name: String,
    /// Its nodes among those of the [`Cluster`](berth_world::workload_sim::Cluster).
    pub nodes: Range<usize>,
    /// Fewest nodes that it can be shrunk to; as many as there are if it cannot.
    pub min_nodes: u64,
    /// Most nodes that it can be grown to; as many as there are if it cannot.
    pub max_nodes: u64,
    /// Most nodes that the provider grants; as many as are asked for if nothing is said.
    pub quota_nodes: Option<u64>,
    /// A node of it, without a name.
    pub node: NodeSpec,
    /// From asking for a node to its registration, in milliseconds.
    pub boot_delay_ms: u64,
    /// Share of the requests for a node that are denied for lack of quota or stock.
    pub boot_denied: f64,
    /// What a node costs for an hour, in whatever currency.
    pub price_per_hour: f64,
    /// Mean time between failures of one node, in milliseconds; 0 if they never fail.
    pub mtbf_ms: u64,
    /// From a node's failure to its return, in milliseconds.
    pub repair_ms: u64,
    /// What goes wrong with its GPUs.
    pub gpus: GpuFaults,
}

/// What goes wrong with the GPUs of a pool, each by itself. Times are in milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct GpuFaults {
    /// Mean time between failures of one GPU, which end what runs on it; 0 if they never fail.
    pub mtbf_ms: u64,
    /// From a failure until the GPU is mended.
    pub repair_ms: u64,
    /// Mean time between two slow-downs of one GPU; 0 if there are none.
    pub slows_every_ms: u64,
    /// How long one lasts.
    pub slow_ms: u64,
    /// Share of its speed that is left then.
    pub slow_speed: f64,
}

impl Pool {
    /// Reads it; its nodes are still to be made, so many of them. `None` only together with a fault.
    pub(super) fn read(
        section: &mut Section<'_>,
        models: &BTreeMap<String, Model>,
    ) -> Option<(Self, u64)> {
        let name = section.required("name", "give the pool a name", Section::text);
        let count = section.required("nodes", "how many nodes the pool has", |section, key| {
            section.count(key, 0..=MAX_NODES)
        });
        let least = count.unwrap_or(0);
        let most = count.unwrap_or(MAX_NODES);
        let each = section.count("gpus_per_node", 0..=MAX_GPUS).unwrap_or(0);
        let joined = section.count("nvlink_gpus", 1..=MAX_GPUS).unwrap_or(1);
        let (model, gpu_bytes) = read_model(section, each, models);
        let cpus = section.number("cpus", 0.0..=MAX_CPUS).unwrap_or(0.0);
        let mem_bytes = section.bytes("memory").unwrap_or(0);
        let mut labels = section.named_texts("labels");
        let partition = section.text("partition");
        labels.extend(partition.map(|partition| ("partition".into(), partition)));
        labels.extend(name.iter().map(|name| (POOL_LABEL.into(), name.clone())));
        let pool = Self {
            nodes: 0..0,
            min_nodes: section.count("min_nodes", 0..=most).unwrap_or(most),
            max_nodes: section
                .count("max_nodes", least..=MAX_NODES)
                .unwrap_or(least),
            quota_nodes: section.count("quota_nodes", 0..=MAX_NODES),
            node: NodeSpec {
                labels,
                millicpu: (cpus * f64::from(MILLI)).round() as u32,
                mem_bytes,
                gpus: gpus(&model, gpu_bytes, each, joined),
                simulated_gpus: true,
                ..NodeSpec::default()
            },
            boot_delay_ms: duration_ms(section, "boot_delay"),
            boot_denied: section.number("boot_denied", 0.0..=1.0).unwrap_or(0.0),
            price_per_hour: section.number("price_per_hour", 0.0..=1e9).unwrap_or(0.0),
            mtbf_ms: duration_ms(section, "mean_time_between_failures"),
            repair_ms: duration_ms(section, "repair_time"),
            gpus: GpuFaults::read(section),
            // Every key has been asked for.
            name: name?,
        };
        Some((pool, count?))
    }

    /// What goes wrong with a node of it.
    pub(super) fn faults(&self) -> NodeFaults {
        NodeFaults {
            fails_every_ms: self.mtbf_ms,
            repair_ms: self.repair_ms,
            boot_ms: self.boot_delay_ms,
            denied_per_mille: self.denied_per_mille(),
            retry_ms: DENIED_RETRY_MS,
            gpu_fails_every_ms: self.gpus.mtbf_ms,
            gpu_repair_ms: self.gpus.repair_ms,
            degrades_every_ms: self.gpus.slows_every_ms,
            degraded_ms: self.gpus.slow_ms,
            degraded_per_mille: (self.gpus.slow_speed * 1_000.0).round() as u32,
            ..NodeFaults::default()
        }
    }

    pub(super) fn denied_per_mille(&self) -> u32 {
        (self.boot_denied * 1_000.0).round() as u32
    }
}

/// How often something happens to a GPU, and how long it lasts: neither says anything by itself.
const FAILS: [&str; 2] = ["gpu_mean_time_between_failures", "gpu_repair_time"];
const SLOWS: [&str; 2] = ["gpu_mean_time_between_slowdowns", "gpu_slowdown_time"];

impl GpuFaults {
    fn read(section: &mut Section<'_>) -> Self {
        let times = [FAILS, SLOWS].map(|keys| {
            let times = keys.map(|key| duration_ms(section, key));
            let (missing, other) = match times.map(|ms| ms > 0) {
                [true, false] => (keys[1], keys[0]),
                [false, true] => (keys[0], keys[1]),
                _ => return times,
            };
            section.missing(missing, &format!("it belongs to {other}"));
            times
        });
        let [[mtbf_ms, repair_ms], [slows_every_ms, slow_ms]] = times;
        Self {
            mtbf_ms,
            repair_ms,
            slows_every_ms,
            slow_ms,
            slow_speed: (section.number("gpu_slowdown_speed", 0.01..=1.0))
                .unwrap_or(USUAL_SLOWDOWN_SPEED),
        }
    }
}

/// A duration in milliseconds; 0 if there is none.
fn duration_ms(section: &mut Section<'_>, key: &'static str) -> u64 {
    let duration = section.duration_within(key, Duration::ZERO..=Duration::from_millis(u64::MAX));
    duration.map_or(0, |duration| duration.as_millis() as u64)
}

/// The model of the GPUs and their memory.
fn read_model(
    section: &mut Section<'_>,
    each: u64,
    models: &BTreeMap<String, Model>,
) -> (String, u64) {
    let Some(name) = section.text("gpu") else {
        if each > 0 {
            section.missing("gpu", "the model of the GPUs, as in [gpu_models]");
        }
        return (String::new(), 0);
    };
    let known = models.get(&name);
    if known.is_none() && each > 0 {
        let hint = match nearest(&name, models.keys().map(String::as_str)) {
            Some(near) => format!("did you mean `{near}`?"),
            None => format!("add [gpu_models.{name}]"),
        };
        section.fault("gpu", format!("no GPU model is called `{name}`"), hint);
    }
    (name, known.map_or(0, |model| model.mem_bytes))
}

/// So many GPUs, each `joined` of them in one NVLink group.
pub(super) fn gpus(model: &str, mem_bytes: u64, count: u64, joined: u64) -> Vec<GpuInfo> {
    let gpu = |number: u64| GpuInfo {
        uuid: String::new(),
        model: model.to_owned(),
        mem_bytes,
        nvlink_group: u16::try_from(number / joined.max(1)).unwrap_or(u16::MAX),
        numa: 0,
    };
    (0..count).map(gpu).collect()
}
