//! Simulates the agents' GPU usage reports, for jobs that may share GPUs or whose speed depends on the GPU model. No
//! policy needs them for other jobs, and omitting them is faster.

use berth_state::command::Command;
use berth_types::{Epoch, GpuSharing, JobId, MeasuredUsage, UsageReport};

use super::{SimEngine, WorkloadSimError, job_id};
use crate::workload_sim::GpuNeed;

/// Bounds on the reporting interval, which otherwise equals the time since the last change.
const MIN_REPORT_INTERVAL_MS: u64 = 60_000;
const MAX_REPORT_INTERVAL_MS: u64 = 1_800_000;

/// Tracks a running job's GPU usage between reports.
#[derive(Clone, Copy, Debug)]
pub(super) struct UsageGauge {
    need: GpuNeed,
    /// The need of the job that shares these GPUs, if any.
    colocated: Option<GpuNeed>,
    /// When the attempt started, or `colocated` last changed.
    changed_ms: u64,
    reported_ms: u64,
}

impl SimEngine<'_> {
    pub(super) fn start_gauge(&mut self, index: usize, now_ms: u64) {
        let Some(job) = self.log.state.job(job_id(index)) else {
            return;
        };
        if !self.settings.speeds.is_empty() || self.log.state.sharing_mode(job) != GpuSharing::Off {
            let gauge = UsageGauge::new(self.settings.gpu_needs.for_job(&job.spec), None, now_ms);
            self.gauges.insert(index, gauge);
            self.faults.speeds_vary = true;
        }
    }

    /// Starts a new reporting period if the job has gained or lost a co-located job.
    pub(super) fn update_gauge(
        &mut self,
        index: usize,
        now_ms: u64,
    ) -> Result<(), WorkloadSimError> {
        let Some(&gauge) = self.gauges.get(&index) else {
            return Ok(());
        };
        let state = &self.log.state;
        let neighbour = state
            .job(job_id(index))
            .and_then(|job| state.sharing_partner(job));
        let colocated = neighbour.map(|other| self.settings.gpu_needs.for_job(&other.spec));
        if colocated != gauge.colocated {
            self.report_usage(&[index], now_ms)?;
            self.gauges
                .insert(index, UsageGauge::new(gauge.need, colocated, now_ms));
        }
        Ok(())
    }

    /// Reports the usage of the jobs that are due, and makes their progress reports due too.
    pub(super) fn report_due_usage(&mut self, now_ms: u64) -> Result<(), WorkloadSimError> {
        let due: Vec<_> = self
            .gauges
            .iter()
            .filter(|(_, gauge)| gauge.due_ms() <= now_ms)
            .map(|(index, _)| *index)
            .collect();
        for index in &due {
            self.next_report_ms
                .entry(*index)
                .and_modify(|next_ms| *next_ms = now_ms);
        }
        self.report_usage(&due, now_ms)
    }

    pub(super) fn report_usage(
        &mut self,
        jobs: &[usize],
        now_ms: u64,
    ) -> Result<(), WorkloadSimError> {
        let reports: Vec<_> = jobs
            .iter()
            .filter_map(|&index| self.take_usage_report(index, now_ms))
            .collect();
        if !reports.is_empty() {
            self.log
                .commit(now_ms, vec![Command::RecordUsage(reports)])?;
        }
        Ok(())
    }

    /// A job's usage since its previous report. `None` if it has no gauge or GPU, or no time has passed.
    fn take_usage_report(
        &mut self,
        index: usize,
        now_ms: u64,
    ) -> Option<(JobId, Epoch, UsageReport)> {
        let gauge = self.gauges.get_mut(&index)?;
        if gauge.reported_ms >= now_ms {
            return None;
        }
        let job = self.log.state.job(job_id(index))?;
        let tasks = self.log.tasks(job.id);
        let first = &tasks.first()?.placement;
        let node = self.log.state.nodes.get(&first.node)?;
        let gpu = node.spec.gpus.get(usize::from(first.gpus.first()?.gpu))?;
        let reference_bytes = self.smallest_gpu_bytes.unwrap_or(gpu.mem_bytes);

        let gpus = tasks.len() * first.gpus.len();
        let read_ms = (now_ms - gauge.reported_ms) * gpus as u64;
        gauge.reported_ms = now_ms;
        let usage = MeasuredUsage {
            busy_gpus: gpus as u32,
            ..gauge.usage(read_ms, reference_bytes, gpu.mem_bytes)
        };
        let report = UsageReport {
            usage,
            ..UsageReport::default()
        };
        Some((job.id, job.epoch, report))
    }
}

impl UsageGauge {
    fn new(need: GpuNeed, colocated: Option<GpuNeed>, now_ms: u64) -> Self {
        Self {
            need,
            colocated,
            changed_ms: now_ms,
            reported_ms: now_ms,
        }
    }

    fn due_ms(&self) -> u64 {
        let stable_ms = self.reported_ms - self.changed_ms;
        self.reported_ms + stable_ms.clamp(MIN_REPORT_INTERVAL_MS, MAX_REPORT_INTERVAL_MS)
    }

    /// The usage over `read_ms` of observation, summed over GPUs. The job needs its fraction of `reference_bytes`, on
    /// GPUs that have `total_bytes`.
    fn usage(&self, read_ms: u64, reference_bytes: u64, total_bytes: u64) -> MeasuredUsage {
        let busy = (self.need.utilisation + self.colocated.map_or(0.0, |other| other.utilisation))
            .min(1.0);
        let busy_ms = (read_ms as f64 * busy) as u64;
        let bytes = (reference_bytes as f64 * self.need.memory) as u64;
        let memory = MeasuredUsage {
            gpu_mem_sampled_ms: read_ms,
            gpu_mem_mib_ms: (bytes >> 20) * read_ms,
            gpu_mem_peak_bytes: bytes,
            gpu_mem_total_bytes: total_bytes,
            ..MeasuredUsage::default()
        };
        match self.colocated {
            None => MeasuredUsage {
                sampled_ms: read_ms,
                busy_ms,
                peak_pct: (100.0 * busy) as u32,
                ..memory
            },
            // On a shared GPU, utilisation covers both jobs, so it is reported separately.
            Some(_) => MeasuredUsage {
                shared_sampled_ms: read_ms,
                shared_busy_ms: busy_ms,
                ..memory
            },
        }
    }
}
