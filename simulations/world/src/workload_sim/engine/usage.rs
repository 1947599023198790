//! What agents would tell of the GPUs of jobs that may share them, or whose speed depends on the model. No policy asks about the others,
//! and a run is faster without.

use std::sync::Arc;

use berth_state::Job;
use berth_state::command::Command;
use berth_types::{Sharing, Usage, UsageReport};

use super::{Run, TwinError, job_id};
use crate::workload_sim::GpuNeed;

/// Readings are told again after as long as nothing has changed, within these bounds.
const EVERY_MS: (u64, u64) = (60_000, 1_800_000);

/// Of a job that runs.
#[derive(Clone, Copy, Debug)]
pub(super) struct Gauge {
    need: GpuNeed,
    beside: Option<GpuNeed>,
    changed_ms: u64,
    told_ms: u64,
}

impl Run<'_> {
    pub(super) fn start_gauge(&mut self, index: usize, now_ms: u64) {
        let job = self.lane.state.job(job_id(index));
        let is_read = |job: &&Arc<Job>| {
            !self.setting.speeds.is_empty() || self.lane.state.sharing(job) != Sharing::Off
        };
        if let Some(job) = job.filter(is_read) {
            let need = self.setting.gpu_needs.of(&job.spec);
            self.gauges.insert(
                index,
                Gauge {
                    need,
                    beside: None,
                    changed_ms: now_ms,
                    told_ms: now_ms,
                },
            );
            self.trouble.disturbs = true;
        }
    }

    /// It may have got a neighbour, or lost one.
    pub(super) fn regauge(&mut self, index: usize, now_ms: u64) -> Result<(), TwinError> {
        let (state, Some(gauge)) = (&self.lane.state, self.gauges.get(&index).copied()) else {
            return Ok(());
        };
        let neighbour = state
            .job(job_id(index))
            .and_then(|job| state.neighbour(job));
        let beside = neighbour.map(|other| self.setting.gpu_needs.of(&other.spec));
        if beside != gauge.beside {
            self.tell_usage(&[index], now_ms)?;
            self.gauges.insert(
                index,
                Gauge {
                    beside,
                    changed_ms: now_ms,
                    told_ms: now_ms,
                    ..gauge
                },
            );
        }
        Ok(())
    }

    /// Of those that are due, which tell of their progress, too.
    pub(super) fn read_gauges(&mut self, now_ms: u64) -> Result<(), TwinError> {
        let is_due = |gauge: &Gauge| {
            now_ms
                >= gauge.told_ms + (gauge.told_ms - gauge.changed_ms).clamp(EVERY_MS.0, EVERY_MS.1)
        };
        let due = Vec::from_iter(
            self.gauges
                .iter()
                .filter(|(_, gauge)| is_due(gauge))
                .map(|(index, _)| *index),
        );
        for index in &due {
            self.telling
                .entry(*index)
                .and_modify(|next_ms| *next_ms = now_ms);
        }
        self.tell_usage(&due, now_ms)
    }

    pub(super) fn tell_usage(&mut self, jobs: &[usize], now_ms: u64) -> Result<(), TwinError> {
        let state = &self.lane.state;
        let report = |index: &usize| {
            let gauge = self
                .gauges
                .get_mut(index)
                .filter(|gauge| gauge.told_ms < now_ms)?;
            let job = state.job(job_id(*index))?;
            let attempt = job.attempt.as_ref()?;
            let first = &attempt.tasks.first()?.placement;
            let mem_bytes = state
                .nodes
                .get(&first.node)?
                .spec
                .gpus
                .get(usize::from(first.gpus.first()?.gpu))?
                .mem_bytes;
            let needed_of = self.smallest_gpu_bytes.unwrap_or(mem_bytes);
            let gpus = attempt.tasks.len() * first.gpus.len();
            let read_ms = (now_ms - std::mem::replace(&mut gauge.told_ms, now_ms)) * gpus as u64;
            let usage = Usage {
                busy_gpus: gpus as u32,
                ..gauge.usage(read_ms, needed_of, mem_bytes)
            };
            Some((job.id, job.epoch, UsageReport { usage, idle_ms: 0 }))
        };
        let reports = Vec::from_iter(jobs.iter().filter_map(report));
        if !reports.is_empty() {
            self.lane
                .commit(now_ms, vec![Command::RecordUsage(reports)])?;
        }
        Ok(())
    }
}

impl Gauge {
    /// The job needs its share of `needed_of` bytes, and has GPUs of `total_bytes`.
    fn usage(&self, read_ms: u64, needed_of: u64, total_bytes: u64) -> Usage {
        let busy =
            (self.need.utilisation + self.beside.map_or(0.0, |other| other.utilisation)).min(1.0);
        let (busy_ms, bytes) = (
            (read_ms as f64 * busy) as u64,
            (needed_of as f64 * self.need.memory) as u64,
        );
        let memory = Usage {
            gpu_mem_read_ms: read_ms,
            gpu_mem_mib_ms: (bytes >> 20) * read_ms,
            gpu_mem_peak_bytes: bytes,
            gpu_mem_total_bytes: total_bytes,
            ..Usage::default()
        };
        match self.beside {
            None => Usage {
                read_ms,
                busy_ms,
                peak_pct: (100.0 * busy) as u32,
                ..memory
            },
            Some(_) => Usage {
                shared_read_ms: read_ms,
                shared_busy_ms: busy_ms,
                ..memory
            },
        }
    }
}
