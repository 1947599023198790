//! Boots the cluster and applies faults: node failures and repairs, GPU slowdowns and failures, and interference
//! between co-located jobs.

use std::collections::{BTreeMap, BTreeSet};

use berth_state::command::{Command, PolicyCommand};
use berth_types::{JobId, MILLI, NodeId, PolicyChange, QueueChange};

use super::pools::PowerState;
use super::{SimEngine, WorkloadEvent, WorkloadSimError, job_id};
use crate::workload_sim::behaviour::SimStopReason;
use crate::workload_sim::direct_log::{self, EXIT_STOPPED};
use crate::workload_sim::faults::NodeFaultSchedule;
use crate::workload_sim::job_family;
use crate::workload_sim::site::for_replay;
use crate::workload_sim::warnings::GpuIncident;

/// After this many consecutive fault events without a job starting or ending, and with nothing else scheduled, the run
/// ends: the pending jobs would wait for ever.
const MAX_IDLE_FAULTS: u32 = 1_000;

/// A change in a node's or GPU's condition. `node` is an index into the cluster.
#[derive(Clone, Copy, Debug)]
pub(super) enum FaultEvent {
    /// A node enters or returns to service.
    NodeBoots {
        node: usize,
        version: u32,
    },
    NodeFails {
        node: usize,
        version: u32,
    },
    GpuSlows {
        node: usize,
        gpu: u16,
        duration_ms: u64,
    },
    GpuRecovers {
        node: usize,
        gpu: u16,
    },
    GpuFails {
        node: usize,
        gpu: u16,
        duration_ms: u64,
    },
    GpuRepaired {
        node: usize,
        gpu: u16,
    },
}

#[derive(Debug, Default)]
pub(super) struct FaultState {
    /// Each node's fault generator, by index in the cluster.
    schedules: Vec<NodeFaultSchedule>,
    /// Each node's number of registrations, which serves as its incarnation.
    incarnations: Vec<u64>,
    /// The speed factor of each degraded GPU.
    slow_gpus: BTreeMap<(NodeId, u16), f64>,
    /// Jobs whose speed must be recomputed.
    stale_speeds: BTreeSet<usize>,
    /// Whether anything in this run can change a job's speed.
    pub(super) speeds_vary: bool,
    /// Fault events since a job last started or ended.
    pub(super) idle_faults: u32,
}

impl FaultState {
    /// The fraction of its full speed at which a GPU runs.
    pub(super) fn speed(&self, node: NodeId, gpu: u16) -> f64 {
        self.slow_gpus.get(&(node, gpu)).copied().unwrap_or(1.0)
    }

    /// Whether nothing but faults has happened for a long time.
    pub(super) fn is_stalled(&self) -> bool {
        self.idle_faults > MAX_IDLE_FAULTS
    }
}

impl SimEngine<'_> {
    /// Registers the initial nodes, schedules their first faults and applies the configuration.
    pub(super) fn power_on(&mut self) -> Result<(), WorkloadSimError> {
        let settings = self.settings;
        self.faults.speeds_vary = settings.faults.affects_speed();
        for (index, node) in settings.cluster.all_nodes().enumerate() {
            let mut schedule =
                NodeFaultSchedule::new(settings.faults.for_node(&node.name), settings.seed, index)
                    .with_outages(settings.faults.outages.get(&node.name));
            let is_cold = schedule.faults.cold;
            let boots_ms = if is_cold { schedule.boots_in_ms(0) } else { 0 };
            self.faults.schedules.push(schedule);
            self.faults.incarnations.push(0);
            if index >= settings.cluster.nodes.len() {
                continue;
            }
            if is_cold {
                self.pools.set_power(index, PowerState::Booting);
                self.schedule_boot(index, boots_ms);
            } else {
                self.boot(index, 0)?;
            }
        }
        if self.has_full_telemetry() {
            self.events.schedule_at(0, WorkloadEvent::ReadTelemetry);
        }
        self.set_queues()?;
        // A warm start defers the site's limits, because its running jobs may exceed them.
        if self.pending_warm_start().is_none() {
            self.set_site(0)?;
        }
        self.set_rollout()
    }

    pub(super) fn has_site(&self) -> bool {
        self.settings.cluster.site.is_some() && self.log.state.keeps_requests()
    }

    /// Applies the site configuration. Existing queues keep their quota and GPU sharing mode.
    pub(super) fn set_site(&mut self, now_ms: u64) -> Result<(), WorkloadSimError> {
        let mut site = match &self.settings.cluster.site {
            Some(site) if self.has_site() => for_replay(site, &self.settings.trace),
            _ => return Ok(()),
        };
        for (name, existing) in berth_state::query::site_config(&self.log.state).queues {
            let queue = site.queues.entry(name).or_insert_with(|| existing.clone());
            queue.quota = existing.quota;
            queue.limits.share_gpus = existing.limits.share_gpus;
        }
        self.log
            .commit(now_ms, vec![Command::ApplyConfig(site.into(), None)])
            .map(drop)
    }

    fn set_rollout(&mut self) -> Result<(), WorkloadSimError> {
        let command = |change: &PolicyChange| {
            Command::ChangePolicy(PolicyCommand {
                change: change.clone(),
                reason: String::new(),
                user: String::new(),
            })
        };
        let commands: Vec<Command> = self.settings.rollout.iter().map(command).collect();
        if !commands.is_empty() {
            self.log.commit(0, commands)?;
        }
        Ok(())
    }

    fn set_queues(&mut self) -> Result<(), WorkloadSimError> {
        let set_queue = |name: &str, change| Command::SetQueue {
            name: name.to_owned(),
            change,
        };
        let mut commands = Vec::new();
        for (name, quota) in &self.settings.cluster.queues {
            commands.push(set_queue(name, QueueChange::from(*quota)));
        }
        for (name, change) in &self.settings.queue_settings {
            commands.push(set_queue(name, change.clone()));
        }
        for (name, mode) in &self.settings.share_gpus {
            let change = QueueChange {
                share_gpus: Some(*mode),
                ..QueueChange::default()
            };
            commands.push(set_queue(name, change));
        }
        if !commands.is_empty() {
            self.log.commit(0, commands)?;
        }
        Ok(())
    }

    pub(super) fn on_fault(
        &mut self,
        event: FaultEvent,
        now_ms: u64,
    ) -> Result<(), WorkloadSimError> {
        self.faults.idle_faults += 1;
        match event {
            // The node has been released since this event was scheduled.
            FaultEvent::NodeBoots { node, version } | FaultEvent::NodeFails { node, version }
                if !self.pools.is_current(node, version) => {}
            FaultEvent::NodeBoots { node, .. } => {
                self.boot(node, now_ms)?;
                self.request_round(now_ms);
            }
            FaultEvent::NodeFails { node, .. } => self.fail_node(node, now_ms)?,
            FaultEvent::GpuSlows {
                node,
                gpu,
                duration_ms,
            } => {
                let per_mille = self.faults.schedules[node].faults.degraded_per_mille;
                self.set_gpu_speed(node, gpu, f64::from(per_mille) / 1_000.0, now_ms)?;
                let until_ms = now_ms.saturating_add(duration_ms);
                self.schedule_fault(until_ms, FaultEvent::GpuRecovers { node, gpu });
                self.outcome.warnings.slowdowns.push(GpuIncident {
                    node,
                    gpu,
                    from_ms: now_ms,
                    until_ms,
                });
                self.schedule_slowdown(node, gpu, until_ms);
            }
            FaultEvent::GpuRecovers { node, gpu } => self.set_gpu_speed(node, gpu, 1.0, now_ms)?,
            FaultEvent::GpuFails {
                node,
                gpu,
                duration_ms,
            } => {
                let repaired_ms = now_ms.saturating_add(duration_ms);
                self.schedule_fault(repaired_ms, FaultEvent::GpuRepaired { node, gpu });
                self.schedule_gpu_failure(node, gpu, repaired_ms);
                self.outcome.warnings.failures.push(GpuIncident {
                    node,
                    gpu,
                    from_ms: now_ms,
                    until_ms: repaired_ms,
                });
                if let Some(id) = self.nodes.id(node) {
                    self.break_gpu(id, gpu, now_ms)?;
                }
            }
            FaultEvent::GpuRepaired { node, gpu } => {
                if let Some(id) = self.nodes.id(node) {
                    self.repair_gpu(id, gpu);
                }
            }
        }
        Ok(())
    }

    fn schedule_fault(&mut self, at_ms: u64, fault: FaultEvent) {
        self.events.schedule_at(at_ms, WorkloadEvent::Fault(fault));
    }

    pub(super) fn schedule_boot(&mut self, node: usize, at_ms: u64) {
        let version = self.pools.version(node);
        self.schedule_fault(at_ms, FaultEvent::NodeBoots { node, version });
    }

    fn boot(&mut self, index: usize, now_ms: u64) -> Result<(), WorkloadSimError> {
        self.faults.incarnations[index] += 1;
        let incarnation = self.faults.incarnations[index];
        let cluster = &self.settings.cluster;
        let touched = self
            .nodes
            .register(cluster, index, incarnation, now_ms, &mut self.log)?;
        self.meter.update(&self.log.state, &touched);
        self.pools.set_power(index, PowerState::On);
        if let Some(in_ms) = self.faults.schedules[index].fails_in_ms(now_ms) {
            let failure = FaultEvent::NodeFails {
                node: index,
                version: self.pools.version(index),
            };
            self.schedule_fault(now_ms.saturating_add(in_ms), failure);
        }
        if incarnation == 1 {
            let gpus = cluster.node(index).map_or(0, |node| node.gpus.len());
            for gpu in 0..u16::try_from(gpus).unwrap_or(u16::MAX) {
                self.schedule_slowdown(index, gpu, now_ms);
                self.schedule_gpu_failure(index, gpu, now_ms);
            }
        }
        Ok(())
    }

    fn schedule_slowdown(&mut self, node: usize, gpu: u16, from_ms: u64) {
        if let Some((in_ms, duration_ms)) = self.faults.schedules[node].next_slowdown() {
            let slowdown = FaultEvent::GpuSlows {
                node,
                gpu,
                duration_ms,
            };
            self.schedule_fault(from_ms.saturating_add(in_ms), slowdown);
        }
    }

    fn schedule_gpu_failure(&mut self, node: usize, gpu: u16, from_ms: u64) {
        if let Some((in_ms, duration_ms)) = self.faults.schedules[node].next_gpu_failure() {
            let failure = FaultEvent::GpuFails {
                node,
                gpu,
                duration_ms,
            };
            let at_ms = from_ms.saturating_add(in_ms);
            self.schedule_fault(at_ms, failure);
            self.sensors.set_next_failure(node, gpu, at_ms);
        }
    }

    /// Cuts a node's power. Every job with a task on it loses its whole attempt at once and without notice, even if it
    /// is not a gang.
    fn fail_node(&mut self, index: usize, now_ms: u64) -> Result<(), WorkloadSimError> {
        let schedule = &mut self.faults.schedules[index];
        let repair_ms = schedule.repair_ms(now_ms);
        let boots_ms = now_ms.saturating_add(schedule.boots_in_ms(repair_ms));
        self.pools.set_power(index, PowerState::Broken);
        self.schedule_boot(index, boots_ms);
        let Some(node) = self.nodes.id(index) else {
            return Ok(());
        };

        for job in self.jobs_on(node) {
            if let Some(ended) = self.jobs[job].advance(now_ms) {
                self.end_job(job, ended, now_ms)?;
            }
        }
        let victims = self.jobs_on(node);
        for &job in &victims {
            self.end_attempt(job, now_ms, now_ms, SimStopReason::NodeLost)?;
        }
        self.fence_node(node, "power failure", now_ms)?;
        self.report_lost_attempts(&victims, now_ms)
    }

    /// Marks a node as lost, and fences it at once.
    pub(super) fn fence_node(
        &mut self,
        node: NodeId,
        reason: &str,
        now_ms: u64,
    ) -> Result<(), WorkloadSimError> {
        let lost = Command::MarkNodeLost {
            node,
            reason: reason.to_owned(),
        };
        let fence = Command::FenceNode {
            node,
            by_operator: true,
        };
        self.commit(now_ms, vec![lost, fence])
    }

    /// Reports the exits of the remaining tasks of jobs that a failure has hit, and requests a round.
    pub(super) fn report_lost_attempts(
        &mut self,
        victims: &[usize],
        now_ms: u64,
    ) -> Result<(), WorkloadSimError> {
        let exit = direct_log::exit_report(EXIT_STOPPED, now_ms);
        let mut commands = Vec::new();
        for &job in victims {
            self.log.report_tasks(job_id(job), &exit, &mut commands);
        }
        self.commit_if_any(now_ms, commands)?;
        for &job in victims {
            self.update_estimate(job);
        }
        self.request_round(now_ms);
        Ok(())
    }

    pub(super) fn jobs_on(&self, node: NodeId) -> Vec<usize> {
        let node = self.log.state.nodes.get(&node);
        let jobs = node.iter().flat_map(|node| node.jobs.keys());
        jobs.map(|job| direct_log::job_index(*job)).collect()
    }

    fn set_gpu_speed(
        &mut self,
        index: usize,
        gpu: u16,
        factor: f64,
        now_ms: u64,
    ) -> Result<(), WorkloadSimError> {
        let Some(node) = self.nodes.id(index) else {
            return Ok(());
        };
        if factor == 1.0 {
            self.faults.slow_gpus.remove(&(node, gpu));
        } else {
            self.faults.slow_gpus.insert((node, gpu), factor);
        }
        let jobs = self.jobs_on(node);
        self.faults.stale_speeds.extend(jobs);
        self.report_gpu_speed(node, gpu, factor, now_ms)
    }

    /// Marks the jobs on `nodes`, whose co-located jobs may have changed, for a speed update.
    pub(super) fn invalidate_speeds(&mut self, nodes: &BTreeSet<NodeId>) {
        let can_interfere = self.faults.speeds_vary && !self.settings.faults.interference.is_off();
        if self.gauges.is_empty() && !can_interfere {
            return;
        }
        for &node in nodes {
            let jobs = self.jobs_on(node);
            self.faults.stale_speeds.extend(jobs);
        }
    }

    /// Resets the stall counter and marks the new attempt for a speed update.
    pub(super) fn on_attempt_start(&mut self, index: usize) {
        self.faults.idle_faults = 0;
        if self.faults.speeds_vary {
            self.faults.stale_speeds.insert(index);
        }
    }

    /// Recomputes the speed of the marked jobs, and reschedules those whose speed changed.
    pub(super) fn update_speeds(&mut self, now_ms: u64) -> Result<(), WorkloadSimError> {
        while let Some(index) = self.faults.stale_speeds.pop_first() {
            self.update_gauge(index, now_ms)?;
            let factor = self.speed_factor(index);
            let entry = &mut self.jobs[index];
            let (Some(attempt), Some(behaviour)) = (&mut entry.attempt, &mut entry.behaviour)
            else {
                continue;
            };
            if attempt.speed_factor == factor {
                continue;
            }
            attempt.speed_factor = factor;
            if let Some(ended) = behaviour.advance(now_ms) {
                self.end_job(index, ended, now_ms)?;
                continue;
            }
            behaviour.on_speed(factor, now_ms);
            entry.version += 1;
            self.update_estimate(index);
            self.schedule_due(index, now_ms)?;
        }
        Ok(())
    }

    /// The fraction of full speed at which a job runs, given stragglers, degraded GPUs and interference.
    fn speed_factor(&self, index: usize) -> f64 {
        let faults = &self.settings.faults;
        let starts = self.jobs[index].starts;
        let mut factor = faults.straggler_factor(self.settings.seed, index, starts);
        let Some(job) = self.log.state.job(job_id(index)) else {
            return factor;
        };
        let tasks = self.log.tasks(job.id);

        // Each co-located job, with the model of the first GPU that is shared with it.
        let mut neighbours: BTreeMap<JobId, &str> = BTreeMap::new();
        for task in tasks {
            let node = task.placement.node;
            for share in &task.placement.gpus {
                if let Some(gpu_speed) = self.faults.slow_gpus.get(&(node, share.gpu)) {
                    factor = factor.min(*gpu_speed);
                }
                if share.milligpu < MILLI && !faults.interference.is_off() {
                    let model = self.nodes.model(node, share.gpu);
                    let model = model.map_or("", |(model, _)| model);
                    for other in self.other_jobs_on_gpu(node, share.gpu, job.id) {
                        neighbours.entry(other).or_insert(model);
                    }
                }
            }
        }
        if let Some(other) = self.log.state.sharing_partner(job) {
            let first_model = tasks.first().and_then(|task| {
                self.nodes
                    .model(task.placement.node, task.placement.gpus.first()?.gpu)
            });
            neighbours.insert(other.id, first_model.map_or("", |(model, _)| model));
            if faults.interference.is_off() {
                let needs = &self.settings.gpu_needs;
                factor *= needs
                    .for_job(&job.spec)
                    .speed_beside(needs.for_job(&other.spec));
            }
        }

        let family = job_family(&job.spec);
        for (id, gpu_model) in neighbours {
            if let Some(neighbour) = self.log.state.job(id) {
                let other = job_family(&neighbour.spec);
                factor *= faults.interference.speed_factor(gpu_model, family, other);
            }
        }
        factor
    }

    fn other_jobs_on_gpu(&self, node: NodeId, gpu: u16, except: JobId) -> Vec<JobId> {
        let record = self.log.state.nodes.get(&node);
        let jobs = record.iter().flat_map(|record| record.jobs.keys().copied());
        let uses_gpu = |job: &JobId| {
            self.log.tasks(*job).iter().any(|task| {
                task.placement.node == node
                    && task.placement.gpus.iter().any(|share| share.gpu == gpu)
            })
        };
        jobs.filter(|job| *job != except && uses_gpu(job)).collect()
    }
}
