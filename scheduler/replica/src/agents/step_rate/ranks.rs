//! An attempt's processes by their rank in the training, each with its task, node and GPU.

use std::collections::{BTreeMap, BTreeSet};

use berth_state::health::GpuTelemetry;
use berth_state::{Job, State};
use berth_types::{GpuDigest, HostLoad, NodeId, Rank, RankReport, TaskPlacement, TaskProgress};

use super::lockstep_tasks;
use crate::stragglers::RankHardware;

/// NVML's throttle bits (`nvmlClocksEventReason…`).
pub(super) const THERMAL_THROTTLE: u64 = 0x20 | 0x40; // SwThermalSlowdown, HwThermalSlowdown
pub(super) const HARDWARE_THROTTLE: u64 = 0x8 | 0x80; // HwSlowdown, HwPowerBrakeSlowdown
pub(super) const POWER_THROTTLE: u64 = 0x4; // SwPowerCap

#[derive(Default)]
pub(super) struct RankTable {
    processes: BTreeMap<u32, RankProcess>,
    /// The ranks of each task's processes that have Berth's hooks.
    hooked: BTreeMap<Rank, BTreeSet<u32>>,
    /// How often two tasks have claimed one rank. It happens once if a launcher numbers its workers anew.
    pub(super) renumberings: u32,
}

pub(super) struct RankProcess {
    pub(super) task: Rank,
    pub(super) progress: Option<TaskProgress>,
    /// The last report of its hooks, without the samples.
    pub(super) hooks: Option<RankReport>,
}

impl RankTable {
    /// Returns true if the rank was another task's, in which case all others are forgotten.
    pub(super) fn admit(&mut self, rank: u32, task: Rank) -> bool {
        let is_renumbered = self
            .processes
            .get(&rank)
            .is_some_and(|known| known.task != task);
        if is_renumbered {
            self.processes.clear();
            self.hooked.clear();
            self.renumberings = self.renumberings.saturating_add(1);
        }
        self.processes.entry(rank).or_insert(RankProcess {
            task,
            progress: None,
            hooks: None,
        });
        is_renumbered
    }

    pub(super) fn on_progress(&mut self, rank: u32, progress: &TaskProgress) {
        if let Some(process) = self.processes.get_mut(&rank) {
            process.progress = Some(*progress);
        }
    }

    pub(super) fn on_rank_report(&mut self, rank: u32, report: &RankReport) {
        if let Some(process) = self.processes.get_mut(&rank) {
            self.hooked.entry(process.task).or_default().insert(rank);
            process.hooks = Some(RankReport {
                samples: Vec::new(),
                gpu_uuid: report.gpu_uuid.clone(),
                failure: report.failure.clone(),
                disabled_hooks: Vec::new(),
                ..*report
            });
        }
    }

    /// The process that reports a task's progress, if only one does.
    pub(super) fn first_hooked(&self, task: Rank) -> Option<u32> {
        self.hooked.get(&task)?.first().copied()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (u32, &RankProcess)> + Clone {
        self.processes
            .iter()
            .map(|(rank, process)| (*rank, process))
    }

    /// Whether the ranks are complete as far as can be told, and all of them follow batch shares.
    pub(super) fn all_balance(&self, job: &Job) -> bool {
        let balances = |process: &RankProcess| process.progress.is_some_and(|one| one.balances);
        if !self.processes.values().all(balances) {
            return false;
        }
        let tasks: BTreeSet<Rank> = self.processes.values().map(|one| one.task).collect();
        let count = self.processes.len();
        count > 1
            && self.processes.keys().next_back() == Some(&(count as u32 - 1))
            && tasks.len() == lockstep_tasks(job).count()
    }

    /// Whether every rank has trained with the split of `from_step`. A client that does not say so follows any split of
    /// the right length.
    pub(super) fn all_follow(&self, from_step: u64, parts: usize) -> bool {
        let follows = |progress: TaskProgress| match progress.shares_from_step {
            Some(followed) => followed >= from_step,
            None => progress.balances && progress.step >= from_step,
        };
        let mut processes = self.processes.values();
        processes.len() == parts && processes.all(|one| one.progress.is_some_and(follows))
    }

    fn placement_of<'j>(&self, job: &'j Job, rank: usize) -> Option<&'j TaskPlacement> {
        let process = self.processes.get(&u32::try_from(rank).ok()?)?;
        Some(&job.task_and_group(process.task)?.0.placement)
    }

    pub(super) fn node_of(&self, job: &Job, rank: usize) -> Option<NodeId> {
        Some(self.placement_of(job, rank)?.node)
    }

    pub(super) fn places<'a>(
        &'a self,
        state: &'a State,
        telemetry: &'a GpuTelemetry,
        job: &'a Job,
    ) -> RankPlaces<'a> {
        RankPlaces {
            ranks: self,
            state,
            telemetry,
            job,
        }
    }
}

/// Joins ranks with their nodes and GPUs.
pub(super) struct RankPlaces<'a> {
    ranks: &'a RankTable,
    state: &'a State,
    telemetry: &'a GpuTelemetry,
    job: &'a Job,
}

impl RankPlaces<'_> {
    pub(super) fn node_name(&self, rank: usize) -> Option<&str> {
        let node = self.state.nodes.get(&self.ranks.node_of(self.job, rank)?)?;
        Some(node.name())
    }

    /// The GPU that the process has named. Otherwise, launchers give each of a task's GPUs to one process, in order.
    pub(super) fn gpu(&self, rank: usize) -> Option<u16> {
        let placement = self.ranks.placement_of(self.job, rank)?;
        if let [only] = &placement.gpus[..] {
            return Some(only.gpu);
        }
        let process = self.ranks.processes.get(&(rank as u32))?;
        let hooks = process.hooks.as_ref()?;
        if !hooks.gpu_uuid.is_empty() {
            let gpus = &self.state.nodes.get(&placement.node)?.spec.gpus;
            let index = gpus
                .iter()
                .position(|gpu| gpu.uuid.ends_with(&hooks.gpu_uuid))?;
            return u16::try_from(index).ok();
        }
        let siblings = self.ranks.hooked.get(&process.task)?;
        let share = placement.gpus.get(siblings.range(..rank as u32).count())?;
        (siblings.len() == placement.gpus.len()).then_some(share.gpu)
    }

    pub(super) fn digest(&self, rank: usize) -> Option<&GpuDigest> {
        let digests = self.telemetry.get(&self.ranks.node_of(self.job, rank)?)?;
        let gpu = self.gpu(rank)?;
        digests.iter().find(|digest| digest.gpu == gpu)
    }

    pub(super) fn hardware(
        &self,
        rank: usize,
        host_loads: &BTreeMap<NodeId, HostLoad>,
    ) -> RankHardware {
        let node = self.ranks.node_of(self.job, rank).unwrap_or_default();
        let digest = self.digest(rank);
        let throttle = digest.and_then(|digest| digest.throttle).unwrap_or(0);
        RankHardware {
            node: node.0,
            host: host_loads.get(&node).copied(),
            gpu_mhz: digest.and_then(|digest| digest.sm_mhz),
            is_gpu_throttled: throttle & (THERMAL_THROTTLE | HARDWARE_THROTTLE) != 0,
        }
    }

    /// Such as `rank 3 on node n7 (GPU 1)`.
    pub(super) fn describe(&self, rank: usize) -> String {
        let node = self.node_name(rank).map(|name| format!(" on node {name}"));
        let gpu = self.gpu(rank).map(|gpu| format!(" (GPU {gpu})"));
        format!(
            "rank {rank}{}{}",
            node.unwrap_or_default(),
            gpu.unwrap_or_default()
        )
    }
}
