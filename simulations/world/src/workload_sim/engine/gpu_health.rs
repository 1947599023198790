//! Connects simulated GPU failures to the scheduler's health model. The simulator supplies the evidence that agents
//! would, evaluates it with the leader's own code, and answers health tests from the ground truth.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_state::command::Command;
use berth_state::health::{
    self, GpuContext, GpuTelemetry, HealthMonitor, HealthRecords, HealthRules,
};
use berth_types::{
    GpuCondition, GpuDigest, HealthEvidence, HealthFinding, HealthStage, NodeId, TaskPhase,
};

use super::{SimEngine, WorkloadSimError, job_id};
use crate::workload_sim::TelemetryMode;
use crate::workload_sim::behaviour::SimStopReason;
use crate::workload_sim::readings::FULL_MHZ;

const MIN_REVIEW_INTERVAL_MS: u64 = 60_000;
/// Temperature at which a simulated GPU throttles.
const SLOWDOWN_C: u64 = 87;
const NORMAL_C: u64 = 61;
/// `nvmlClocksEventReasonHwThermalSlowdown`.
const THERMAL_SLOWDOWN: u64 = 0x40;
/// Consecutive readings after which a symptom counts as sustained.
const SUSTAINED_READINGS: u64 = 3;
/// XIDs that break a GPU, used in rotation. There is one for each kind of remedy.
const FATAL_XIDS: [u32; 4] = [79, 48, 95, 119];

/// The GPUs' true health, and what the scheduler has observed of it.
#[derive(Debug, Default)]
pub(super) struct SimGpuHealth {
    /// GPUs that are broken and not yet repaired.
    broken: BTreeSet<(NodeId, u16)>,
    pub(super) monitors: BTreeMap<NodeId, HealthMonitor>,
    xid_counts: BTreeMap<(NodeId, u16), u64>,
    pub(super) telemetry: GpuTelemetry,
    /// The health records that `due_ms` was computed from.
    scanned_records: HealthRecords,
    /// When the next health review is due.
    due_ms: Option<u64>,
}

impl SimEngine<'_> {
    pub(super) fn next_health_review_ms(&self) -> Option<u64> {
        self.health.due_ms
    }

    /// Reviews the health records that are due, runs their tests, and schedules the next review.
    pub(super) fn review_health(&mut self, now_ms: u64) -> Result<(), WorkloadSimError> {
        if self.health.due_ms.is_some_and(|due_ms| due_ms <= now_ms) {
            let due = health::due_reviews(&self.log.state, now_ms);
            // A GPU in use, or a node that is away, is reviewed later.
            self.health.due_ms = None;
            for (node, gpu) in due {
                self.commit(now_ms, vec![Command::ReviewHealth { node, gpu }])?;
                self.run_health_test(node, gpu, now_ms)?;
                self.request_round(now_ms);
            }
        } else if self.log.state.health.ptr_eq(&self.health.scanned_records) {
            // No record has changed, so `due_ms` is still right.
            return Ok(());
        }
        self.health.scanned_records = self.log.state.health.clone();
        let next_ms = health::next_due_ms(&self.log.state);
        // The minimum interval keeps an overdue record that cannot be reviewed yet from stopping the clock.
        self.health.due_ms =
            next_ms.map(|at_ms| at_ms.max(now_ms.saturating_add(MIN_REVIEW_INTERVAL_MS)));
        Ok(())
    }

    /// Reports the result of a pending test. `gpu` is `None` for a test of the node itself, which always passes.
    fn run_health_test(
        &mut self,
        node: NodeId,
        gpu: Option<u16>,
        now_ms: u64,
    ) -> Result<(), WorkloadSimError> {
        let health = self.log.state.health.get(&node);
        let record = health.and_then(|health| health.record(gpu));
        let Some(record) = record.filter(|record| record.stage == HealthStage::Testing) else {
            return Ok(());
        };
        let passed = gpu.is_none_or(|gpu| !self.health.broken.contains(&(node, gpu)));
        let text = if passed { "sound" } else { "still broken" };
        let evidence = HealthEvidence::Checked {
            number: record.tests,
            passed,
            text: text.to_owned(),
        };
        self.record_findings(node, vec![HealthFinding { gpu, evidence }], now_ms)
    }

    /// Weighs findings by the health rules, and commits those that count.
    pub(super) fn record_findings(
        &mut self,
        node: NodeId,
        findings: Vec<HealthFinding>,
        now_ms: u64,
    ) -> Result<(), WorkloadSimError> {
        if findings.is_empty() {
            return Ok(());
        }
        let rules = match self.settings.faults.telemetry {
            TelemetryMode::Enforced => HealthRules::strict(),
            TelemetryMode::SlowdownsOnly
            | TelemetryMode::WithoutForecasts
            | TelemetryMode::WithForecasts => HealthRules::default(),
        };
        let findings: Vec<_> = findings
            .into_iter()
            .filter_map(|HealthFinding { gpu, evidence }| {
                let evidence = rules.classify(evidence)?;
                Some(HealthFinding { gpu, evidence })
            })
            .collect();
        let applied = self
            .log
            .commit(now_ms, vec![Command::RecordHealth { node, findings }])?;
        self.schedule_evacuations(node, now_ms);
        self.on_applied(&applied, now_ms, None)
    }

    /// Breaks a GPU: its driver raises a fatal XID, and the attempts on it are lost.
    pub(super) fn break_gpu(
        &mut self,
        node: NodeId,
        gpu: u16,
        now_ms: u64,
    ) -> Result<(), WorkloadSimError> {
        self.health.broken.insert((node, gpu));
        let count = self.health.xid_counts.entry((node, gpu)).or_default();
        *count += 1;
        let xid = FATAL_XIDS[(*count as usize + usize::from(gpu)) % FATAL_XIDS.len()];

        let mut victims = Vec::new();
        for index in self.jobs_on(node) {
            if !self.uses_gpu(index, node, gpu) {
                continue;
            }
            match self.jobs[index].advance(now_ms) {
                Some(ended) => self.end_job(index, ended, now_ms)?,
                None => victims.push(index),
            }
        }
        for &index in &victims {
            // To the job, this is the same as a node failure: it gets no notice.
            self.end_attempt(index, now_ms, now_ms, SimStopReason::NodeLost)?;
        }

        let finding = HealthFinding {
            gpu: Some(gpu),
            evidence: HealthEvidence::Xid { xid, at_ms: now_ms },
        };
        self.record_findings(node, vec![finding], now_ms)?;
        self.report_lost_attempts(&victims, now_ms)
    }

    pub(super) fn repair_gpu(&mut self, node: NodeId, gpu: u16) {
        self.health.broken.remove(&(node, gpu));
    }

    /// Emits the readings that reflect a GPU's new speed, unless full telemetry is simulated anyway.
    pub(super) fn report_gpu_speed(
        &mut self,
        node: NodeId,
        gpu: u16,
        speed: f64,
        now_ms: u64,
    ) -> Result<(), WorkloadSimError> {
        if self.has_full_telemetry() {
            return Ok(());
        }
        let slow = speed < 1.0;
        let monitor = self.health.monitors.entry(node).or_default();
        let mut findings = Vec::new();
        // The monitor only reacts to a sustained symptom, so send several readings 1 ms apart.
        for reading in 0..SUSTAINED_READINGS {
            let digest = GpuDigest {
                gpu,
                at_ms: now_ms.saturating_add(reading),
                condition: GpuCondition::Answering,
                temp_c: Some(if slow { SLOWDOWN_C + 2 } else { NORMAL_C }),
                slowdown_temp_c: Some(SLOWDOWN_C),
                throttle: Some(if slow { THERMAL_SLOWDOWN } else { 0 }),
                sm_mhz: Some((speed.min(1.0) * FULL_MHZ) as u64),
                max_sm_mhz: Some(FULL_MHZ as u64),
                xids: Some(*self.health.xid_counts.get(&(node, gpu)).unwrap_or(&0)),
                ..GpuDigest::default()
            };
            findings.extend(monitor.observe(&[digest], &GpuContext::default()));
        }
        let newest: Vec<GpuDigest> = monitor.newest().cloned().collect();
        self.health.telemetry.insert(node, Arc::new(newest));
        self.record_findings(node, findings, now_ms)
    }

    fn uses_gpu(&self, index: usize, node: NodeId, gpu: u16) -> bool {
        self.log.tasks(job_id(index)).iter().any(|task| {
            !matches!(task.phase, TaskPhase::Ended { .. })
                && task.placement.node == node
                && task.placement.gpus.iter().any(|share| share.gpu == gpu)
        })
    }
}
