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
        // The first tick has no predecessor: its delay would be the agent's start-up time.
        if self.ticks > 1 {
            self.total_delay_s += delay;
            self.max_delay_s = self.max_delay_s.max(delay);
        }
    }
}

/// One GPU's state, metric labels and tasks.
#[derive(Clone, Debug)]
pub(crate) struct GpuSnapshot {
    pub(crate) slot: GpuSlot,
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
    /// Whether the agent is connected to a master.
    pub(crate) connected: bool,
    /// Tasks that may have a process.
    pub(crate) live_tasks: usize,
    /// Live tasks, and ended ones whose records are still kept.
    pub(crate) known_tasks: usize,
    pub(crate) offered_gpus: usize,
    /// Starts of the GPU probe process. This and the next two are `None` if the GPUs are simulated, so no probe runs.
    pub(crate) probes_started: Option<u64>,
    /// Whether a probe is running.
    pub(crate) probe_up: Option<bool>,
    /// Processes killed for holding a GPU after their task had ended.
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
            known_tasks: agent.core.task_count(),
            offered_gpus: agent.node.gpus.len(),
            probes_started: inventory.map(|gpus| gpus.probes_started),
            probe_up: inventory.map(|gpus| gpus.probe_pid.is_some()),
            leftovers_killed: inventory.map(|gpus| gpus.leftovers_killed),
            counters: agent.counters.clone(),
            gpus: slots
                .enumerate()
                .map(|(index, slot)| gpu_snapshot(agent, index, slot))
                .collect(),
        }
    }
}

fn gpu_snapshot(agent: &Agent, index: usize, slot: &GpuSlot) -> GpuSnapshot {
    let info = agent.node.gpus.get(index);
    let identity = slot.identity.as_ref();
    // NVIDIA's exporter names a device by its file.
    let device = identity
        .and_then(|identity| identity.minor)
        .map_or(index, |minor| minor as usize);
    let uuid = info.map(|info| info.uuid.clone()).unwrap_or_default();
    let model = match identity {
        Some(identity) => identity.name.clone(),
        None => info.map(|info| info.model.clone()).unwrap_or_default(),
    };
    let holders = agent
        .core
        .gpu_holders(u16::try_from(index).unwrap_or(u16::MAX));
    let holders = holders.map(|(key, metadata)| GpuHolder {
        key,
        name: metadata.job_name.clone(),
        user: metadata.user.clone(),
    });
    GpuSnapshot {
        slot: slot.clone(),
        labels: vec![
            ("gpu", index.to_string()),
            ("UUID", uuid),
            ("device", format!("nvidia{device}")),
            ("modelName", model),
            ("Hostname", agent.node.name.clone()),
        ],
        tasks: holders.collect(),
    }
}
