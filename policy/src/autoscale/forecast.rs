//! Describes jobs to `berth-rental`, from the inner policy's predictions and the masters' measurements.

use std::cell::OnceCell;
use std::collections::BTreeMap;

use berth_planner::estimate::WorkerConfiguration;
use berth_planner::policy::ClusterSnapshot;
use berth_planner::{
    Job, Node, RuntimePredictions, changeover_ms, deadline_slack_ms, live_placements,
};
use berth_rental::{CandidateKind, ReclaimLoss, RentalCandidate, RentalJob, RentalState};
use berth_types::{JobId, NodeId};

use super::offerings::{OfferingFit, PricedOffering};
use crate::duration;
use crate::learned::placement::speeds::{FamilySpeedModel, family_key_of};
use crate::learned::placement::stored_speeds;
use crate::learned::runtimes::OVERSHOOT;

/// A job without a prediction is taken to run as long again as it has, and at least this long.
const UNKNOWN_WORK_MS: u64 = 3_600_000;
const ASSUMED_CHECKPOINT_INTERVAL_MS: u64 = 600_000;
/// Each search visits all owned GPUs. The jobs after these do not wait for one.
const MAX_OWNED_SEARCHES: usize = 64;

pub(super) struct JobForecasts<'v> {
    view: &'v ClusterSnapshot,
    runtimes: Option<&'v RuntimePredictions>,
    ends_ms: OnceCell<BTreeMap<JobId, u64>>,
    speeds: OnceCell<FamilySpeedModel>,
}

impl<'v> JobForecasts<'v> {
    pub(super) fn new(view: &'v ClusterSnapshot, runtimes: Option<&'v RuntimePredictions>) -> Self {
        Self {
            view,
            runtimes,
            ends_ms: OnceCell::new(),
            speeds: OnceCell::new(),
        }
    }

    fn predicted_ms(&self, job: &Job) -> Option<u64> {
        let runtimes = self.runtimes?;
        if let Some(&gap_ms) = runtimes.pending_ms.get(&job.id) {
            // The prediction for a job with a time limit was shortened for backfill.
            let factor = if job.spec.time_limit_ms > 0 {
                OVERSHOOT
            } else {
                1.0
            };
            return Some((gap_ms as f64 * factor) as u64);
        }
        let ends_ms = self.ends_ms.get_or_init(|| {
            runtimes
                .ends
                .iter()
                .map(|&(at_ms, job)| (job, at_ms))
                .collect()
        });
        let end_ms = *ends_ms.get(&job.id)?;
        (end_ms != RuntimePredictions::UNKNOWN).then_some(end_ms.saturating_sub(self.view.now_ms))
    }

    fn remaining_ms(&self, job: &Job) -> Option<u64> {
        self.predicted_ms(job).or_else(|| {
            duration::total_ms(job, self.view)?
                .checked_sub(duration::worked_ms(job, self.view.now_ms))
        })
    }

    /// Describes a job that needs a place.
    pub(super) fn rental_job(&self, job: &Job, fits: &[OfferingFit]) -> RentalJob {
        let view = self.view;
        let ended_ms = job.past.last().map_or(0, |past| past.ended_ms);
        let since_ms = job
            .submitted_ms
            .max(job.unblocked_ms)
            .max(job.not_before_ms)
            .max(ended_ms);
        // Neither a service's clients nor a drain should wait for a bargain.
        let waited_ms = if job.is_pending() && job.kind().runs_to_completion() {
            view.now_ms.saturating_sub(since_ms)
        } else {
            u64::MAX
        };
        let guess_ms = duration::worked_ms(job, view.now_ms).max(UNKNOWN_WORK_MS);
        let cheapest = fits.iter().min_by(|a, b| a.price.total_cmp(&b.price));
        RentalJob {
            work_ms: self.remaining_ms(job).unwrap_or(guess_ms),
            slack_ms: deadline_slack_ms(view, job),
            restart_ms: changeover_ms(view, job),
            reclaim_loss: self.reclaim_loss(job),
            nodes: cheapest.map_or(1, |fit| fit.nodes),
            state: RentalState::Waiting { waited_ms },
        }
    }

    fn reclaim_loss(&self, job: &Job) -> ReclaimLoss {
        let estimate = self.view.estimates.get(&job.id);
        if job.kind().is_stateless()
            || estimate.is_some_and(|estimate| estimate.checkpoints_on_stop)
        {
            return ReclaimLoss::Work { lost_ms: 0 };
        }
        let spec = &job.spec.checkpoint;
        let has_checkpoints =
            !job.checkpoints.is_empty() || spec.every_ms.is_some() || spec.watch.is_some();
        if !has_checkpoints || job.resumes_badly() {
            return ReclaimLoss::Everything;
        }
        let lost_ms = match job.checkpoints.first() {
            Some(saved) if !job.ignores_checkpoint_requests() => saved.save_ms,
            _ => spec.every_ms.unwrap_or(ASSUMED_CHECKPOINT_INTERVAL_MS) / 2,
        };
        ReclaimLoss::Work { lost_ms }
    }

    /// The measured speed of the job's family on each fit. Neither a data sheet nor a guessed price is a reason to rent
    /// faster GPUs.
    fn family_speeds(
        &self,
        job: &Job,
        fits: &[OfferingFit],
        offerings: &[PricedOffering<'_>],
    ) -> Vec<Option<f64>> {
        if job.spec.min_milligpu() == 0 || !job.kind().runs_to_completion() {
            return Vec::new();
        }
        let model = self.speeds.get_or_init(|| stored_speeds(self.view));
        let speeds = model.for_family(family_key_of(job));
        let speed_on = |fit: &OfferingFit| {
            let offering = offerings[fit.offering].offering;
            let speed = &speeds[model.index_of(&offering.template.gpus.first()?.model)?];
            (speed.is_measured && offering.price_per_hour.is_some()).then(|| speed.log.exp())
        };
        fits.iter().map(speed_on).collect()
    }

    /// Returns one candidate for each fit. The slowest has speed 1, since the time limit must hold on all of them.
    pub(super) fn candidates<'o>(
        &self,
        job: &Job,
        fits: &[OfferingFit],
        offerings: &'o [PricedOffering<'_>],
    ) -> Vec<RentalCandidate<'o>> {
        let goodput = |fit: &OfferingFit| {
            let speed = self.view.estimates.get(&job.id)?.speed.as_ref()?;
            let configuration = WorkerConfiguration {
                gpu_model: &offerings[fit.offering]
                    .offering
                    .template
                    .gpus
                    .first()?
                    .model,
                nodes: fit.nodes,
                workers: job.spec.min_workers(),
            };
            speed
                .goodput(&configuration)
                .filter(|goodput| *goodput > 0.0)
        };
        let mut goodputs: Vec<Option<f64>> = fits.iter().map(goodput).collect();
        let by_family = self.family_speeds(job, fits, offerings);
        if by_family.iter().flatten().count() > goodputs.iter().flatten().count() {
            goodputs = by_family;
        }
        let slowest = goodputs
            .iter()
            .flatten()
            .copied()
            .fold(f64::INFINITY, f64::min);
        let mut candidates = Vec::new();
        for (fit, goodput) in fits.iter().zip(goodputs) {
            let priced = &offerings[fit.offering];
            let kind = if priced.is_spot() {
                CandidateKind::Spot {
                    offering: &priced.key,
                }
            } else {
                CandidateKind::OnDemand
            };
            candidates.push(RentalCandidate {
                kind,
                price: fit.price,
                speed: goodput.map_or(1.0, |goodput| goodput / slowest),
                available_at_ms: priced.available_at_ms(fit.nodes),
            });
        }
        candidates
    }
}

/// When the GPUs outside pools are expected to be free.
pub(super) struct OwnedGpus<'v> {
    view: &'v ClusterSnapshot,
    /// For each node, ascending.
    free_ms: BTreeMap<NodeId, Vec<u64>>,
    searches: usize,
}

pub(super) struct OwnedSlot {
    pub(super) at_ms: u64,
    gpus: BTreeMap<NodeId, usize>,
}

impl<'v> OwnedGpus<'v> {
    /// `after_starts` also has the jobs that are about to start.
    pub(super) fn new(forecasts: &JobForecasts<'v>, after_starts: &ClusterSnapshot) -> Self {
        let view = forecasts.view;
        let is_owned = |node: &Node| {
            node.is_schedulable() && !view.pools.iter().any(|pool| pool.owns(&node.spec))
        };
        let mut free_ms: BTreeMap<NodeId, Vec<u64>> = BTreeMap::new();
        for node in view.state.nodes.values().filter(|node| is_owned(node)) {
            let is_taken = node.gpus.iter().map(|gpu| gpu.blocked || gpu.reserved > 0);
            let times = is_taken.map(|is_taken| if is_taken { u64::MAX } else { 0 });
            free_ms.insert(node.id, times.collect());
        }
        let state = &after_starts.state;
        for job in state.active.iter().filter_map(|id| state.job(*id)) {
            for task in live_placements(job) {
                let Some(times) = free_ms.get_mut(&task.node) else {
                    continue;
                };
                let end_ms = view
                    .now_ms
                    .saturating_add(forecasts.remaining_ms(job).unwrap_or(u64::MAX));
                for share in &task.gpus {
                    if let Some(at_ms) = times.get_mut(usize::from(share.gpu)) {
                        *at_ms = end_ms.max(*at_ms);
                    }
                }
            }
        }
        for times in free_ms.values_mut() {
            times.sort_unstable();
        }
        Self {
            view,
            free_ms,
            searches: 0,
        }
    }

    /// Returns the earliest start of a job with one group that lacks only GPUs.
    pub(super) fn find(&mut self, job: &Job) -> Option<OwnedSlot> {
        let [group] = job.spec.groups.as_slice() else {
            return None;
        };
        let devices = group.resources.devices() as usize;
        if devices == 0 || self.searches == MAX_OWNED_SEARCHES {
            return None;
        }
        self.searches += 1;
        let mut places = Vec::new();
        for (id, times) in &self.free_ms {
            let node = &*self.view.state.nodes[id].spec;
            let workers = group.max_workers_on(node, node.millicpu, node.mem_bytes) as usize;
            places.extend(
                times
                    .chunks_exact(devices)
                    .take(workers)
                    .map(|gpus| (gpus[devices - 1], *id)),
            );
        }
        places.sort_unstable();
        let mut slot = OwnedSlot {
            at_ms: 0,
            gpus: BTreeMap::new(),
        };
        for &(at_ms, node) in places.get(..group.min_workers as usize)? {
            slot.at_ms = at_ms;
            *slot.gpus.entry(node).or_default() += devices;
        }
        (self.view.now_ms < slot.at_ms && slot.at_ms < u64::MAX).then_some(slot)
    }

    /// Makes later jobs queue behind the one that waits for `slot`.
    pub(super) fn take(&mut self, slot: &OwnedSlot, work_ms: u64) {
        for (node, &gpus) in &slot.gpus {
            if let Some(times) = self.free_ms.get_mut(node) {
                times[..gpus].fill(slot.at_ms.saturating_add(work_ms));
                times.sort_unstable();
            }
        }
    }
}
