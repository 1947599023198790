//! A point-in-time copy of the agent's state, from which metrics are rendered.

use berth_types::TaskKey;
use tokio::time::Instant;

use crate::daemon::agent::Agent;
use crate::daemon::event_loop::TICK;
use crate::gpu::inventory::GpuSlot;

/// Counters that the event loop updates.
#[derive(Clone, Debug)]
pub(crate) struct AgentCounters {
    /// Reports sent, including heartbeats.
    pub(crate) reports: u64,
    /// Event loop timer ticks.
    pub(crate) ticks: u64,
    /// The longest delay of any tick.
    pub(crate) max_delay_s: f64,
    /// The sum of all tick delays.
    pub(crate) total_delay_s: f64,
    last_tick: Instant,
}

impl Default for AgentCounters {
    fn default() -> Self {
        Self {
            reports: 0,
            ticks: 0,
            max_delay_s: 0.0,
            total_delay_s: 0.0,
            last_tick: Instant::now(),
        }
    }
}

impl AgentCounters {
    /// Records a tick and its delay, which shows whether anything is blocking the loop.
    pub(crate) fn record_tick(&mut self) {
        let now = Instant::now();
        let delay = now
            .duration_since(self.last_tick)
            .saturating_sub(TICK)
            .as_secs_f64();
        self.last_tick = now;
        self.ticks += 1;
        if self.ticks > 1 {
            self.total_delay_s += delay;
            self.max_delay_s = self.max_delay_s.max(delay);
        }
    }
}

/// One GPU's state, metric labels and tasks.
#[derive(Clone, Debug)]
pub(crate) struct GpuSnapshot {
    pub(crate) state: GpuSlot,
    /// `gpu UUID device modelName Hostname`, as NVIDIA's exporter names them.
    pub(crate) labels: Vec<(&'static str, String)>,
    /// The live tasks that hold a share of the GPU.
    pub(crate) tasks: Vec<GpuHolder>,
}

/// A task that holds a share of a GPU.
#[derive(Clone, Debug)]
pub(crate) struct GpuHolder {
    pub(crate) key: TaskKey,
    /// The job's name.
    pub(crate) name: String,
    pub(crate) user: String,
}

#[derive(Clone, Debug)]
pub(crate) struct MetricsSnapshot {
    pub(crate) node: String,
    pub(crate) version: String,
    pub(crate) driver_version: Option<String>,
    pub(crate) connected: bool,
    pub(crate) live_tasks: usize,
    pub(crate) held_tasks: usize,
    pub(crate) offered_gpus: usize,
    /// `None` if the configuration declares the GPUs, so that no probe runs.
    pub(crate) probes_started: Option<u64>,
    pub(crate) probe_up: Option<bool>,
    pub(crate) leftovers_killed: Option<u64>,
    pub(crate) counters: AgentCounters,
    pub(crate) gpus: Vec<GpuSnapshot>,
}

impl MetricsSnapshot {
    pub(crate) fn capture(agent: &Agent) -> Self {
        let inventory = agent.gpus.as_ref();
        let slots = inventory.into_iter().flat_map(|gpus| &gpus.slots);
        Self {
            node: agent.node.name.clone(),
            version: agent.node.agent_version.clone(),
            driver_version: inventory.and_then(|gpus| gpus.driver.as_ref()?.version.clone()),
            connected: agent.is_connected(),
            live_tasks: agent.core.live_tasks().count(),
            held_tasks: agent.core.task_count(),
            offered_gpus: agent.node.gpus.len(),
            probes_started: inventory.map(|gpus| gpus.probes_started),
            probe_up: inventory.map(|gpus| gpus.probe_pid.is_some()),
            leftovers_killed: inventory.map(|gpus| gpus.leftovers_killed),
            counters: agent.counters.clone(),
            gpus: slots
                .enumerate()
                .map(|(slot, gpu)| gpu_snapshot(agent, slot, gpu))
                .collect(),
        }
    }
}

fn gpu_snapshot(agent: &Agent, slot: usize, gpu: &GpuSlot) -> GpuSnapshot {
    let index = u16::try_from(slot).unwrap_or(u16::MAX);
    let info = agent.node.gpus.get(slot);
    let identity = gpu.identity.as_ref();
    // NVIDIA's exporter names a device by its file.
    let device = identity
        .and_then(|identity| identity.minor)
        .map_or(slot, |minor| minor as usize);
    let uuid = info.map(|info| info.uuid.clone()).unwrap_or_default();
    let model = match identity {
        Some(identity) => identity.name.clone(),
        None => info.map(|info| info.model.clone()).unwrap_or_default(),
    };
    let holders = agent.core.gpu_holders(index);
    let holders = holders.map(|(key, metadata)| GpuHolder {
        key,
        name: metadata.job_name.clone(),
        user: metadata.user.clone(),
    });
    GpuSnapshot {
        state: gpu.clone(),
        labels: vec![
            ("gpu", slot.to_string()),
            ("UUID", uuid),
            ("device", format!("nvidia{device}")),
            ("modelName", model),
            ("Hostname", agent.node.name.clone()),
        ],
        tasks: holders.collect(),
    }
}
