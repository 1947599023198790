//! Every metric that an agent serves, declared once.
//!
//! `DCGM_FI_` metrics have the names, units and labels of NVIDIA's exporter, so that its dashboards work unchanged.
//! Berth's own metrics use base units and unabbreviated words. A value that a GPU does not support has no series.

use std::collections::BTreeMap;

use berth_agent_core::telemetry::{GpuMemory, GpuReading};
use berth_types::{GpuCondition, TaskKey};
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;

use super::snapshot::{GpuHolder, GpuSnapshot, MetricsSnapshot};

/// A label and its value.
type Label = (&'static str, String);
/// Receives the labels and value of one series.
type SeriesSink<'a> = &'a mut dyn FnMut(Vec<Label>, f64);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MetricKind {
    /// Also used for NVIDIA's counters, whose names must not gain a `_total` suffix.
    Gauge,
    /// Only grows; the served name ends in `_total`.
    Counter,
}

/// How a metric's series are computed.
#[derive(Clone, Copy)]
enum MetricSource {
    /// One series for the node.
    Node(fn(&MetricsSnapshot) -> Option<f64>),
    /// One series per GPU.
    Gpu(fn(&GpuSnapshot) -> Option<f64>),
    /// One series per GPU that has a reading.
    Reading(fn(&GpuReading) -> Option<f64>),
    /// Any number of series per GPU, with these extra labels.
    GpuMulti(&'static [&'static str], fn(&GpuSnapshot, SeriesSink)),
    /// Any number of series for the node, with these extra labels.
    NodeMulti(&'static [&'static str], fn(&MetricsSnapshot, SeriesSink)),
}

pub struct AgentMetric {
    /// The name, without a counter's `_total` suffix.
    pub name: &'static str,
    /// The description, including the unit.
    pub help: &'static str,
    pub kind: MetricKind,
    source: MetricSource,
}

impl AgentMetric {
    /// The name as Prometheus sees it.
    pub fn served_name(&self) -> String {
        match self.kind {
            MetricKind::Gauge => self.name.into(),
            MetricKind::Counter => format!("{}_total", self.name),
        }
    }

    /// The metric's labels, besides those that identify the node and the GPU.
    pub fn labels(&self) -> &'static [&'static str] {
        match self.source {
            MetricSource::GpuMulti(labels, _) | MetricSource::NodeMulti(labels, _) => labels,
            MetricSource::Node(_) | MetricSource::Gpu(_) | MetricSource::Reading(_) => &[],
        }
    }

    pub(super) fn encode(
        &self,
        snapshot: &MetricsSnapshot,
        encoder: &mut DescriptorEncoder,
    ) -> Result<(), std::fmt::Error> {
        let mut series: Vec<(Vec<Label>, f64)> = Vec::new();
        self.collect(snapshot, &mut |labels, value| series.push((labels, value)));
        if series.is_empty() {
            return Ok(());
        }
        let kind = match self.kind {
            MetricKind::Gauge => MetricType::Gauge,
            MetricKind::Counter => MetricType::Counter,
        };
        let mut metric = encoder.encode_descriptor(self.name, self.help, None, kind)?;
        for (labels, value) in series {
            let mut sample = metric.encode_family(&labels)?;
            match self.kind {
                MetricKind::Gauge => sample.encode_gauge(&value)?,
                MetricKind::Counter => sample.encode_counter::<NoLabelSet, _, u64>(&value, None)?,
            }
        }
        Ok(())
    }

    fn collect(&self, snapshot: &MetricsSnapshot, sink: SeriesSink) {
        let node = || vec![("Hostname", snapshot.node.clone())];
        match self.source {
            MetricSource::Node(value) => {
                if let Some(value) = value(snapshot) {
                    sink(node(), value);
                }
            }
            MetricSource::NodeMulti(_, emit) => emit(snapshot, &mut |mut labels, value| {
                labels.splice(0..0, node());
                sink(labels, value);
            }),
            MetricSource::Gpu(value) => {
                for gpu in &snapshot.gpus {
                    if let Some(value) = value(gpu) {
                        sink(gpu.labels.clone(), value);
                    }
                }
            }
            MetricSource::Reading(value) => {
                for gpu in &snapshot.gpus {
                    if let Some(value) = gpu.slot.reading.as_ref().and_then(value) {
                        sink(gpu.labels.clone(), value);
                    }
                }
            }
            MetricSource::GpuMulti(_, emit) => {
                for gpu in &snapshot.gpus {
                    emit(gpu, &mut |mut labels, value| {
                        labels.splice(0..0, gpu.labels.iter().cloned());
                        sink(labels, value);
                    });
                }
            }
        }
    }
}

const fn gauge(name: &'static str, help: &'static str, source: MetricSource) -> AgentMetric {
    AgentMetric {
        name,
        help,
        kind: MetricKind::Gauge,
        source,
    }
}

const fn counter(name: &'static str, help: &'static str, source: MetricSource) -> AgentMetric {
    AgentMetric {
        name,
        help,
        kind: MetricKind::Counter,
        source,
    }
}

/// A gauge taken from each GPU's latest reading.
const fn gpu_gauge(
    name: &'static str,
    help: &'static str,
    value: fn(&GpuReading) -> Option<f64>,
) -> AgentMetric {
    gauge(name, help, MetricSource::Reading(value))
}

/// Exact up to 2^53, which no counter here reaches in a machine's life.
fn from_u64(value: Option<u64>) -> Option<f64> {
    value.map(|n| n as f64)
}

fn from_u32(value: Option<u32>) -> Option<f64> {
    value.map(f64::from)
}

fn from_bool(value: Option<bool>) -> Option<f64> {
    value.map(f64::from)
}

fn mib(reading: &GpuReading, field: fn(&GpuMemory) -> u64) -> Option<f64> {
    Some((field(reading.memory.as_ref()?) >> 20) as f64)
}

fn bytes(reading: &GpuReading, field: fn(&GpuMemory) -> u64) -> Option<f64> {
    reading.memory.as_ref().map(|memory| field(memory) as f64)
}

/// The bits of NVML's clock throttle mask, with their label values.
const THROTTLE_REASONS: &[(u64, &str)] = &[
    (0x1, "idle"),
    (0x2, "applications_clocks"),
    (0x4, "software_power_cap"),
    (0x8, "hardware_slowdown"),
    (0x10, "sync_boost"),
    (0x20, "software_thermal"),
    (0x40, "hardware_thermal"),
    (0x80, "hardware_power_brake"),
    (0x100, "display_clocks"),
];

const CONDITIONS: &[(GpuCondition, &str)] = &[
    (GpuCondition::Unknown, "unknown"),
    (GpuCondition::Answering, "answering"),
    (GpuCondition::Unresponsive, "unresponsive"),
    (GpuCondition::Lost, "lost"),
    (GpuCondition::ResetRequired, "reset_required"),
];

pub const METRICS: &[AgentMetric] = &[
    gpu_gauge("DCGM_FI_DEV_SM_CLOCK", "SM clock frequency (in MHz)", |r| {
        from_u32(r.sm_mhz)
    }),
    gpu_gauge(
        "DCGM_FI_DEV_MEM_CLOCK",
        "Memory clock frequency (in MHz)",
        |r| from_u32(r.mem_mhz),
    ),
    gpu_gauge("DCGM_FI_DEV_GPU_TEMP", "GPU temperature (in C)", |r| {
        from_u32(r.temp_c)
    }),
    gpu_gauge(
        "DCGM_FI_DEV_MEMORY_TEMP",
        "Memory temperature (in C)",
        |r| from_u32(r.mem_temp_c),
    ),
    gpu_gauge("DCGM_FI_DEV_POWER_USAGE", "Power draw (in W)", |r| {
        from_u32(r.power_mw).map(|mw| mw / 1e3)
    }),
    gpu_gauge(
        "DCGM_FI_DEV_ENFORCED_POWER_LIMIT",
        "Power limit in force (in W)",
        |r| from_u32(r.power_limit_mw).map(|mw| mw / 1e3),
    ),
    gpu_gauge(
        "DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION",
        "Energy since the driver was loaded (in mJ)",
        |r| from_u64(r.energy_mj),
    ),
    gpu_gauge(
        "DCGM_FI_DEV_PCIE_TX_THROUGHPUT",
        "Sent over PCIe (in KB/s)",
        |r| from_u32(r.pcie.tx_kb_per_s),
    ),
    gpu_gauge(
        "DCGM_FI_DEV_PCIE_RX_THROUGHPUT",
        "Received over PCIe (in KB/s)",
        |r| from_u32(r.pcie.rx_kb_per_s),
    ),
    gpu_gauge("DCGM_FI_DEV_PCIE_REPLAY_COUNTER", "PCIe replays", |r| {
        from_u64(r.pcie.replays)
    }),
    gpu_gauge("DCGM_FI_DEV_PCIE_LINK_GEN", "PCIe generation now", |r| {
        from_u32(r.pcie.generation)
    }),
    gpu_gauge("DCGM_FI_DEV_PCIE_LINK_WIDTH", "PCIe lanes now", |r| {
        from_u32(r.pcie.width)
    }),
    gpu_gauge("DCGM_FI_DEV_GPU_UTIL", "GPU utilization (in %)", |r| {
        from_u32(r.gpu_util_pct)
    }),
    gpu_gauge(
        "DCGM_FI_DEV_MEM_COPY_UTIL",
        "Memory utilization (in %)",
        |r| from_u32(r.mem_util_pct),
    ),
    gpu_gauge("DCGM_FI_DEV_ENC_UTIL", "Encoder utilization (in %)", |r| {
        from_u32(r.encoder_util_pct)
    }),
    gpu_gauge("DCGM_FI_DEV_DEC_UTIL", "Decoder utilization (in %)", |r| {
        from_u32(r.decoder_util_pct)
    }),
    gauge(
        "DCGM_FI_DEV_XID_ERRORS",
        "Newest XID since the agent started; 0 if there was none",
        MetricSource::Gpu(|gpu| Some(gpu.slot.last_xid.unwrap_or(0) as f64)),
    ),
    gpu_gauge(
        "DCGM_FI_DEV_POWER_VIOLATION",
        "Power throttling duration (in ns)",
        |r| from_u64(r.power_violation_ns),
    ),
    gpu_gauge(
        "DCGM_FI_DEV_THERMAL_VIOLATION",
        "Thermal throttling duration (in ns)",
        |r| from_u64(r.thermal_violation_ns),
    ),
    gpu_gauge(
        "DCGM_FI_DEV_CLOCK_THROTTLE_REASONS",
        "Clock throttle reasons (NVML bitmask)",
        |r| from_u64(r.throttle),
    ),
    gpu_gauge(
        "DCGM_FI_DEV_PSTATE",
        "Performance state (0 is the fastest)",
        |r| from_u32(r.pstate),
    ),
    gpu_gauge("DCGM_FI_DEV_FB_TOTAL", "Framebuffer memory (in MiB)", |r| {
        mib(r, |m| m.total_bytes)
    }),
    gpu_gauge(
        "DCGM_FI_DEV_FB_FREE",
        "Framebuffer memory free (in MiB)",
        |r| mib(r, |m| m.free_bytes),
    ),
    gpu_gauge(
        "DCGM_FI_DEV_FB_USED",
        "Framebuffer memory used (in MiB)",
        |r| mib(r, |m| m.used_bytes),
    ),
    gpu_gauge(
        "DCGM_FI_DEV_FB_RESERVED",
        "Framebuffer memory reserved (in MiB)",
        |r| mib(r, |m| m.reserved_bytes),
    ),
    gpu_gauge(
        "DCGM_FI_DEV_ECC_SBE_VOL_TOTAL",
        "Correctable ECC errors since the driver was loaded",
        |r| from_u64(r.ecc.corrected_volatile),
    ),
    gpu_gauge(
        "DCGM_FI_DEV_ECC_DBE_VOL_TOTAL",
        "Uncorrectable ECC errors since the driver was loaded",
        |r| from_u64(r.ecc.uncorrected_volatile),
    ),
    gpu_gauge(
        "DCGM_FI_DEV_ECC_SBE_AGG_TOTAL",
        "Correctable ECC errors over the GPU's lifetime",
        |r| from_u64(r.ecc.corrected_aggregate),
    ),
    gpu_gauge(
        "DCGM_FI_DEV_ECC_DBE_AGG_TOTAL",
        "Uncorrectable ECC errors over the GPU's lifetime",
        |r| from_u64(r.ecc.uncorrected_aggregate),
    ),
    gpu_gauge(
        "DCGM_FI_DEV_CORRECTABLE_REMAPPED_ROWS",
        "Rows remapped for correctable errors",
        |r| from_u64(r.rows.corrected),
    ),
    gpu_gauge(
        "DCGM_FI_DEV_UNCORRECTABLE_REMAPPED_ROWS",
        "Rows remapped for uncorrectable errors",
        |r| from_u64(r.rows.uncorrected),
    ),
    gpu_gauge(
        "DCGM_FI_DEV_ROW_REMAP_PENDING",
        "Whether a row remapping is pending",
        |r| from_bool(r.rows.pending),
    ),
    gpu_gauge(
        "DCGM_FI_DEV_ROW_REMAP_FAILURE",
        "Whether a row remapping has failed",
        |r| from_bool(r.rows.failed),
    ),
    gpu_gauge(
        "DCGM_FI_DEV_NVLINK_CRC_FLIT_ERROR_COUNT_TOTAL",
        "NVLink CRC errors in flow control",
        |r| from_u64(r.nvlink.and_then(|n| n.crc_flit)),
    ),
    gpu_gauge(
        "DCGM_FI_DEV_NVLINK_CRC_DATA_ERROR_COUNT_TOTAL",
        "NVLink CRC errors in data",
        |r| from_u64(r.nvlink.and_then(|n| n.crc_data)),
    ),
    gpu_gauge(
        "DCGM_FI_DEV_NVLINK_REPLAY_ERROR_COUNT_TOTAL",
        "NVLink replays",
        |r| from_u64(r.nvlink.and_then(|n| n.replays)),
    ),
    gpu_gauge(
        "DCGM_FI_DEV_NVLINK_RECOVERY_ERROR_COUNT_TOTAL",
        "NVLink recoveries",
        |r| from_u64(r.nvlink.and_then(|n| n.recoveries)),
    ),
    gauge(
        "berth_gpu_condition",
        "1 for the condition that the GPU is in: `answering`, `unresponsive`, `lost`, `reset_required` or `unknown`",
        MetricSource::GpuMulti(&["condition"], |gpu, sink| {
            for (condition, name) in CONDITIONS {
                let is_current = *condition == gpu.slot.condition;
                sink(vec![("condition", (*name).into())], f64::from(is_current));
            }
        }),
    ),
    gauge(
        "berth_gpu_task_info",
        "1 for each live task that holds a share of the GPU",
        MetricSource::GpuMulti(&["job", "attempt", "rank", "name", "user"], |gpu, sink| {
            for GpuHolder { key, name, user } in &gpu.tasks {
                let mut labels = task_labels(*key);
                labels.extend([("name", name.clone()), ("user", user.clone())]);
                sink(labels, 1.0);
            }
        }),
    ),
    gauge(
        "berth_gpu_reading_age_seconds",
        "Time since the GPU was last read",
        MetricSource::Gpu(|gpu| gpu.slot.read_at.map(|at| at.elapsed().as_secs_f64())),
    ),
    gpu_gauge(
        "berth_gpu_reading_seconds",
        "Time that the last reading took",
        |r| Some(r.took_us as f64 / 1e6),
    ),
    counter(
        "berth_gpu_hangs",
        "Times that calls to the GPU's driver were found hanging",
        MetricSource::Gpu(|gpu| Some(gpu.slot.hangs as f64)),
    ),
    counter(
        "berth_gpu_xid",
        "XIDs since the agent started",
        MetricSource::GpuMulti(&["xid"], |gpu, sink| {
            for (xid, count) in &gpu.slot.xids {
                sink(vec![("xid", xid.to_string())], *count as f64);
            }
        }),
    ),
    gauge(
        "berth_gpu_throttled",
        "1 for each active clock throttle reason",
        MetricSource::GpuMulti(&["reason"], |gpu, sink| {
            let Some(bits) = gpu.slot.reading.as_ref().and_then(|r| r.throttle) else {
                return;
            };
            for (bit, name) in THROTTLE_REASONS {
                sink(vec![("reason", (*name).into())], f64::from(bits & bit != 0));
            }
        }),
    ),
    gauge(
        "berth_gpu_processes",
        "Processes with a context on the GPU",
        MetricSource::GpuMulti(&["of"], process_counts),
    ),
    gauge(
        "berth_gpu_process_memory_bytes",
        "Memory of the GPU that a task's processes hold",
        MetricSource::GpuMulti(&["job", "attempt", "rank"], process_memory),
    ),
    gpu_gauge("berth_gpu_memory_used_bytes", "Memory in use", |r| {
        bytes(r, |m| m.used_bytes)
    }),
    gpu_gauge("berth_gpu_nvlinks", "Number of NVLinks", |r| {
        r.nvlink.map(|n| f64::from(n.links))
    }),
    gpu_gauge("berth_gpu_nvlinks_up", "NVLinks that are up", |r| {
        r.nvlink.map(|n| f64::from(n.up))
    }),
    gpu_gauge(
        "berth_gpu_recovery_action",
        "What the driver advises to do about the GPU (NVML's number; 0: nothing)",
        |r| from_u64(r.recovery_action),
    ),
    gpu_gauge("berth_gpu_mig_enabled", "Whether MIG is enabled", |r| {
        from_bool(r.mig.as_ref().map(|m| m.enabled))
    }),
    gpu_gauge("berth_gpu_mig_devices", "MIG instances of the GPU", |r| {
        r.mig.as_ref().map(|m| m.devices.len() as f64)
    }),
    counter(
        "berth_gpu_leftovers_ended",
        "Processes killed because they held a GPU after their task was over",
        MetricSource::Node(|s| from_u64(s.leftovers_killed)),
    ),
    counter(
        "berth_gpu_probes_started",
        "NVML probe processes started; a probe restarts after a failure, or to release a GPU",
        MetricSource::Node(|s| from_u64(s.probes_started)),
    ),
    gauge(
        "berth_gpu_probe_up",
        "Whether the NVML probe responds",
        MetricSource::Node(|s| from_bool(s.probe_up)),
    ),
    gauge(
        "berth_agent_info",
        "The agent, and the driver that it reads GPUs from",
        MetricSource::NodeMulti(&["version", "driver_version"], |s, sink| {
            let driver = s.driver_version.clone().unwrap_or_default();
            let labels = vec![("version", s.version.clone()), ("driver_version", driver)];
            sink(labels, 1.0);
        }),
    ),
    gauge(
        "berth_agent_connected",
        "Whether the agent is connected to a master",
        MetricSource::Node(|s| from_bool(Some(s.connected))),
    ),
    gauge(
        "berth_agent_tasks",
        "Tasks that may have a process",
        MetricSource::Node(|s| Some(s.live_tasks as f64)),
    ),
    gauge(
        "berth_agent_tasks_held",
        "Tasks and records of ended ones",
        MetricSource::Node(|s| Some(s.known_tasks as f64)),
    ),
    gauge(
        "berth_agent_gpus",
        "GPUs that the node offers",
        MetricSource::Node(|s| Some(s.offered_gpus as f64)),
    ),
    counter(
        "berth_agent_reports",
        "Reports and heartbeats sent",
        MetricSource::Node(|s| Some(s.counters.reports as f64)),
    ),
    counter(
        "berth_agent_loop_ticks",
        "Event loop ticks",
        MetricSource::Node(|s| Some(s.counters.ticks as f64)),
    ),
    counter(
        "berth_agent_loop_late_seconds",
        "Total delay of event loop ticks",
        MetricSource::Node(|s| Some(s.counters.total_delay_s)),
    ),
    gauge(
        "berth_agent_loop_worst_late_seconds",
        "Longest delay of an event loop tick",
        MetricSource::Node(|s| Some(s.counters.max_delay_s)),
    ),
];

fn task_labels(key: TaskKey) -> Vec<Label> {
    vec![
        ("job", key.job.to_string()),
        ("attempt", key.epoch.to_string()),
        ("rank", key.rank.to_string()),
    ]
}

fn process_counts(gpu: &GpuSnapshot, sink: SeriesSink) {
    if let Some(reading) = &gpu.slot.reading
        && let Some(processes) = &reading.processes
    {
        let in_tasks = processes.iter().filter(|p| p.task.is_some()).count();
        let others = processes.len() - in_tasks;
        sink(vec![("of", "tasks".into())], in_tasks as f64);
        sink(vec![("of", "others".into())], others as f64);
    }
}

fn process_memory(gpu: &GpuSnapshot, sink: SeriesSink) {
    let Some(reading) = &gpu.slot.reading else {
        return;
    };
    let mut by_task = BTreeMap::new();
    for process in reading.processes.iter().flatten() {
        if let (Some(key), Some(bytes)) = (process.task, process.mem_bytes) {
            *by_task.entry(key).or_insert(0u64) += bytes;
        }
    }
    for (key, bytes) in by_task {
        sink(task_labels(key), bytes as f64);
    }
}
