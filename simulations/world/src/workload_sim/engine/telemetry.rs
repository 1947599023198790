//! GPUs that show how they are: the leader's own code reads them, warns of some, and their jobs move at their next save.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_state::command::Command;
use berth_state::health::Surroundings;
use berth_types::{
    AttemptPhase, CheckpointRecord, Evidence, Finding, GpuDigest, NodeId, TaskPlacement,
};

use super::{Event, Run, TwinError, job_id};
use crate::workload_sim::GpuNeed;
use crate::workload_sim::faults::Readings;
use crate::workload_sim::readings::{Fitful, Lot, Nature, READ_MS};
use crate::workload_sim::warnings::Warning;

/// What nodes show, by their index in the cluster.
#[derive(Debug, Default)]
pub(super) struct Wards {
    natures: BTreeMap<usize, Fitful>,
    /// When each GPU of a node breaks next.
    fates: BTreeMap<(usize, u16), u64>,
}

impl Wards {
    /// This GPU of a node breaks then.
    pub(super) fn learn(&mut self, node: usize, gpu: u16, fails_ms: u64) {
        self.fates.insert((node, gpu), fails_ms);
    }
}

impl Run<'_> {
    /// True if GPUs show everything, and not only what slows them down.
    pub(super) fn shows_all(&self) -> bool {
        self.setting.faults.readings != Readings::Sparse
    }

    /// Every node in service is read.
    pub(super) fn read_nodes(&mut self, now_ms: u64) -> Result<(), TwinError> {
        self.calendar.at(now_ms + READ_MS, Event::Reading);
        if self.placed.is_empty() {
            self.trouble.idle_faults += 1;
        }
        for index in 0..self.setting.cluster.all_nodes().count() {
            let id = self.machines.id(index);
            let known = id.and_then(|id| self.lane.state.nodes.get(&id));
            if let Some(node) = known.filter(|node| !node.lost).map(|node| node.id) {
                self.read_node(index, node, now_ms)?;
            }
        }
        Ok(())
    }

    fn read_node(&mut self, index: usize, node: NodeId, now_ms: u64) -> Result<(), TwinError> {
        let around = Surroundings::of(&self.lane.state, node);
        let lots = (0..).zip(around.gpus).map(|(gpu, _)| Lot {
            fails_ms: self.wards.fates.get(&(index, gpu)).copied(),
            job: around
                .jobs
                .get(&gpu)
                .and_then(|jobs| jobs.first())
                .map(|job| job.0),
            speed: self.trouble.speed(node, gpu),
        });
        let lots: Vec<Lot> = lots.collect();
        let nature = self
            .wards
            .natures
            .entry(index)
            .or_insert_with(|| Fitful::new(self.setting.seed, index as u64, lots.len()));
        let mut shown = nature.read(now_ms, &lots);
        self.show_usage(node, &around, &mut shown.digests);
        let xids = shown.xids.into_iter().map(|(gpu, xid)| Finding {
            gpu: Some(gpu),
            evidence: Evidence::Xid { xid, at_ms: now_ms },
        });
        let mut findings: Vec<Finding> = xids.collect();
        let watch = self.ailing.watches.entry(node).or_default();
        findings.extend(watch.take(&shown.digests, &around));
        let newest = watch.newest().cloned().collect();
        self.ailing.telemetry.insert(node, Arc::new(newest));
        if self.setting.faults.readings == Readings::Unheeded {
            findings.retain(|finding| !finding.evidence.is_trend());
        }
        for finding in &findings {
            if let (Some(gpu), true) = (finding.gpu, finding.evidence.is_trend()) {
                self.outcome.warnings.given.push(Warning {
                    node: index,
                    gpu,
                    at_ms: now_ms,
                    is_slow: matches!(finding.evidence, Evidence::Sign { .. }),
                });
            }
        }
        self.find(node, findings, now_ms)
    }

    /// GPUs are as busy and as full as their jobs make them.
    fn show_usage(&self, node: NodeId, around: &Surroundings, digests: &mut [GpuDigest]) {
        let state = &self.lane.state;
        for digest in digests {
            let jobs = around.jobs.get(&digest.gpu).into_iter().flatten();
            let needs = Vec::from_iter(
                jobs.filter_map(|job| Some(self.setting.gpu_needs.of(&state.job(*job)?.spec))),
            );
            let sum = |part: fn(&GpuNeed) -> f64| needs.iter().map(part).sum::<f64>().min(1.0);
            let gpu = state
                .nodes
                .get(&node)
                .and_then(|node| node.spec.gpus.get(usize::from(digest.gpu)));
            digest.util_pct = Some((100.0 * sum(|need| need.utilisation)) as u64);
            digest.mem_total_bytes = gpu.map(|gpu| gpu.mem_bytes);
            digest.mem_used_bytes =
                gpu.map(|gpu| (gpu.mem_bytes as f64 * sum(|need| need.memory)) as u64);
        }
    }

    /// Jobs that use what is out of service move at their next save, as soon as the log has it.
    pub(super) fn await_saves(&mut self, node: NodeId, now_ms: u64) {
        let Some(health) = self.lane.state.health.get(&node) else {
            return;
        };
        let is_bad = |task: &TaskPlacement| {
            task.node == node && task.gpus.iter().any(|share| health.is_blocked(share.gpu))
        };
        for index in self.jobs_on(node) {
            let job = self.lane.state.job(job_id(index));
            let mut tasks = job
                .iter()
                .flat_map(|job| &job.attempt)
                .flat_map(|a| &a.tasks);
            let entry = &self.entries[index];
            let saves_ms = entry
                .behaviour
                .as_ref()
                .and_then(|behaviour| behaviour.saves_ms());
            if let Some(saves_ms) = saves_ms
                && tasks.any(|task| is_bad(&task.placement))
            {
                let starts = entry.starts;
                let saves = Event::Saves { job: index, starts };
                self.calendar.at(saves_ms.max(now_ms), saves);
            }
        }
    }

    /// A job has saved, and the log learns of it.
    pub(super) fn save(&mut self, index: usize, now_ms: u64) -> Result<(), TwinError> {
        let behaviour = &mut self.entries[index].behaviour;
        if let Some(ended) = behaviour.as_mut().and_then(|b| b.advance(now_ms)) {
            return self.end(index, ended, now_ms);
        }
        let job = job_id(index);
        let Some(epoch) = self.lane.state.job(job).map(|job| job.epoch) else {
            return Ok(());
        };
        let record = CheckpointRecord {
            epoch,
            step: now_ms,
            path: "/checkpoint".to_owned(),
            bytes: 0,
            manifest_sha256: String::new(),
            save_ms: 0,
        };
        let saved = vec![Command::RecordCheckpoint {
            job,
            record,
            trains_on: false,
        }];
        let applied = self.lane.commit(now_ms, saved)?;
        self.follow(&applied, now_ms, None)?;
        let attempt = self
            .lane
            .state
            .job(job)
            .and_then(|job| job.attempt.as_ref());
        if !attempt.is_some_and(|a| matches!(a.phase, AttemptPhase::Stopping(_))) {
            return Ok(());
        }
        let mut gone = Vec::new();
        self.vacate(job, now_ms, &mut gone)?;
        let applied = self.lane.commit(now_ms, gone)?;
        self.follow(&applied, now_ms, None)?;
        self.want_round(now_ms);
        Ok(())
    }
}
