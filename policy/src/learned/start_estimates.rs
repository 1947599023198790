//! Estimates when pending jobs will start.
//!
//! A few scenarios are simulated, with runtimes drawn from the forecasts and the GPUs of each node class treated as one
//! pool. This ignores future arrivals, evictions and fragmentation. Each job's first estimate is therefore compared
//! with its actual start, and the errors calibrate later estimates and their intervals.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use berth_placement::OfferKind;
use berth_planner::policy::{ClusterSnapshot, LearnedStateEntry, StartEstimate, StartEstimates};
use berth_planner::{
    CapacityCache, ClusterCapacity, Job, JobEvent, LearnedState, MAX_WAIT_REASONS, Node,
    RequestShape, ShapeTable,
};
use berth_types::{ExpectedStart, JobId, MILLI, NO_LIMIT};

use super::durations::ForecastBasis;
use super::ranking::{GroupHead, PendingRanking};
use super::wait_reasons::{explain_declined, explain_rank, explain_sharing};
use crate::duration;
use crate::learned_state::{LearnedMap, stable_hash};

/// The subject under which the errors are stored in the learned state.
const STATE_SUBJECT: &str = "starts";
const SCENARIOS: usize = 5;
/// Limit on the simulated pools.
const MAX_POOLS: usize = 32;
/// Size and resolution of the log-error histogram, which is centred on zero.
const BINS: usize = 65;
const BINS_PER_E: f64 = 4.0;
/// Errors needed before estimates are calibrated.
const MIN_SAMPLES: f64 = 20.0;
/// Effective number of errors per histogram. Older ones decay.
const SAMPLE_WINDOW: f64 = 500.0;
/// Estimates up to 1, 10, 100 minutes and so on have separate histograms, because short ones err differently from long
/// ones.
const MAGNITUDE_UNIT_S: f64 = 6.0;
const MAX_MAGNITUDE: f64 = 4.0;
/// The runtime of a job whose end is unknown. A start that depends on such a job gets no estimate.
const UNKNOWN_S: f64 = 1e12;
/// Pause between estimations if no event has occurred.
const QUIET_PAUSE_MS: u64 = 30_000;
/// Pause after an event. It grows with the jobs, since estimation costs about a microsecond for each.
const MIN_PAUSE_MS: u64 = 200;
const JOBS_PER_PAUSE_MS: u64 = 10;

#[derive(Clone, Debug, Default)]
pub(super) struct StartEstimator {
    /// A histogram of log errors for each `magnitude` of estimate.
    errors: LearnedMap<Vec<f32>, 64>,
    /// Each pending job's first estimate, which is compared with its actual start.
    first_estimates: BTreeMap<JobId, FirstEstimate>,
    last_run_ms: u64,
    /// Sequence number of the first event after the last estimation.
    next_event: u64,
}

#[derive(Clone, Copy, Debug)]
struct FirstEstimate {
    at_ms: u64,
    wait_s: f64,
}

/// Identifies the capacity for which a set of jobs competes.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct PoolKey<'v> {
    node_classes: Vec<u32>,
    /// True if amounts are in milli-GPUs, and false if they are in milli-CPUs.
    by_gpus: bool,
    /// The jobs' queue, if that has a limit.
    queue: Option<&'v str>,
}

impl<'v> PoolKey<'v> {
    fn new(view: &'v ClusterSnapshot, job: &'v Job, shape: &RequestShape<'_>) -> Self {
        let by_gpus = duration::requested_milligpu(job) > 0;
        let is_limited = |name: &&str| {
            let queue = view.state.queues.get(*name);
            by_gpus && queue.is_some_and(|queue| queue.quota.limit_milligpu != NO_LIMIT)
        };
        let queue = view.state.queue_of(&job.spec).map(|name| &**name);
        Self {
            node_classes: shape.classes().collect(),
            by_gpus,
            queue: queue.filter(is_limited),
        }
    }

    fn demand_of(&self, job: &Job) -> i64 {
        let amount = if self.by_gpus {
            duration::allocated_milligpu(job).max(duration::requested_milligpu(job))
        } else {
            let groups = job.spec.groups.iter();
            groups
                .map(|group| u64::from(group.min_workers) * u64::from(group.resources.millicpu))
                .sum::<u64>()
        };
        amount.cast_signed()
    }

    fn free_on(&self, node: &Node) -> i64 {
        if self.by_gpus {
            let used: i64 = node.gpus.iter().map(|gpu| i64::from(gpu.milligpu)).sum();
            i64::from(MILLI) * node.usable_gpus() as i64 - used
        } else {
            i64::from(node.spec.millicpu) - i64::from(node.used_millicpu)
        }
    }
}

/// A pool's capacity in one scenario.
#[derive(Clone, Default)]
struct SimulatedPool {
    now_s: f64,
    free: i64,
    /// Each running job's end in milliseconds from now, and the amount that it frees.
    ends: BinaryHeap<Reverse<(u64, i64)>>,
}

impl SimulatedPool {
    fn free_at(&mut self, at_s: f64, amount: i64) {
        self.ends.push(Reverse(((at_s * 1000.0) as u64, amount)));
    }

    /// Advances until `amount` is free, takes it for `run_s`, and returns the start time.
    fn start(&mut self, amount: i64, run_s: f64) -> f64 {
        while self.free < amount
            && let Some(Reverse((at_ms, freed))) = self.ends.pop()
        {
            self.now_s = self.now_s.max(at_ms as f64 / 1000.0);
            self.free += freed;
        }
        self.free -= amount;
        self.free_at(self.now_s + run_s, amount);
        self.now_s
    }
}

/// Returns the job's remaining runtime in each scenario: evenly spaced quantiles of its forecast, rotated by a hash of
/// its id.
fn sample_remaining_s(
    ranking: &mut PendingRanking<'_, '_>,
    job: &Job,
    now_ms: u64,
) -> [f64; SCENARIOS] {
    if let Some(remaining_s) = ranking.predictor.families.remaining_s(job) {
        return [remaining_s; SCENARIOS];
    }
    // The top 48 bits of the hash, as a fraction in `[0, 1)`.
    let offset = (stable_hash(0, &job.id.0.to_le_bytes()) >> 16) as f64 / (1u64 << 48) as f64;
    let worked_ms = duration::worked_ms(job, now_ms);
    let forecast = ranking
        .predictor
        .informed_forecast(job, worked_ms, ForecastBasis::Similar);
    let max_s = job
        .deadline_ms()
        .map_or(f64::MAX, |ms| ms.saturating_sub(now_ms) as f64 / 1000.0);
    // A time limit applies to each attempt, and `expected` to the whole job.
    let declared_ms = [
        job.spec.expected_ms.saturating_sub(worked_ms),
        job.spec.time_limit_ms,
    ];
    let declared_ms = declared_ms.into_iter().filter(|ms| *ms > 0).min();
    let declared_s = declared_ms.map_or(UNKNOWN_S, |ms| ms as f64 / 1000.0);
    std::array::from_fn(|scenario| {
        let quantile = (offset + scenario as f64 / SCENARIOS as f64).fract();
        match forecast {
            Some(forecast) => forecast.quantile_s(worked_ms, quantile).min(max_s),
            None => declared_s.min(max_s),
        }
    })
}

/// Returns each scenario's pool for `key`, with the capacity that is free now and the ends of the running jobs.
fn build_pools(
    view: &ClusterSnapshot,
    ranking: &mut PendingRanking<'_, '_>,
    capacity: &ClusterCapacity,
    shape: &RequestShape<'_>,
    key: &PoolKey<'_>,
) -> [SimulatedPool; SCENARIOS] {
    let state = &view.state;
    let nodes = state.nodes.values();
    let suitable = nodes.filter(|node| capacity.can_host(shape, node.id));
    let mut free: i64 = suitable.map(|node| key.free_on(node)).sum();
    let mut is_limited = false;
    if let Some(queue) = key.queue.and_then(|name| state.queues.get(name)) {
        let limit_milligpu = queue.quota.limit_milligpu;
        let headroom = limit_milligpu.saturating_sub(queue.allocated_milligpu());
        is_limited = headroom.cast_signed() < free;
        free = free.min(headroom.cast_signed());
    }

    let mut pools: [SimulatedPool; SCENARIOS] = std::array::from_fn(|_| SimulatedPool {
        free,
        ..SimulatedPool::default()
    });
    for job in state.active_jobs() {
        let first = job
            .attempt
            .as_ref()
            .and_then(|attempt| attempt.tasks.first());
        // If the queue's limit is the bottleneck, only the ends of its own jobs make room.
        let is_relevant = !is_limited || state.queue_of(&job.spec).map(|name| &**name) == key.queue;
        if is_relevant && first.is_some_and(|task| capacity.can_host(shape, task.placement.node)) {
            let samples = sample_remaining_s(ranking, job, view.now_ms);
            for (pool, remaining_s) in pools.iter_mut().zip(samples) {
                pool.free_at(remaining_s, key.demand_of(job));
            }
        }
    }

    // The job is pending, so it cannot use the free capacity before another job has ended.
    for pool in &mut pools {
        if let Some(&Reverse((first_end_ms, _))) = pool.ends.peek() {
            pool.now_s = first_end_ms as f64 / 1000.0;
        }
    }
    pools
}

/// The first waiting jobs, each with its rank if it could start now.
fn in_planner_order<'v>(
    view: &ClusterSnapshot,
    ranking: &mut PendingRanking<'v, '_>,
) -> Vec<(JobId, Option<GroupHead<'v>>)> {
    let mut ranked = Vec::new();
    let mut heads = BTreeMap::new();
    while let Some(head) = ranking.pop() {
        // Fair share can bring the first job of any group to the front.
        if ranked.len() < MAX_WAIT_REASONS {
            ranking.advance(&head);
        }
        ranked.push(head.job.id);
        heads.insert(head.job.id, head);
    }
    berth_planner::order_pending(view, ranked.into_iter())
        .into_iter()
        .map(|id| (id, heads.remove(&id)))
        .collect()
}

/// Returns the key of the error histogram for estimates of this size.
fn magnitude(estimate_s: f64) -> u64 {
    (estimate_s / MAGNITUDE_UNIT_S)
        .log10()
        .clamp(0.0, MAX_MAGNITUDE) as u64
}

impl StartEstimator {
    /// Returns whether new estimates are due, and if so starts the next interval.
    pub(super) fn restart_if_due(&mut self, view: &ClusterSnapshot) -> bool {
        let state = &view.state;
        let pause_ms = if state.next_event == self.next_event {
            QUIET_PAUSE_MS
        } else {
            MIN_PAUSE_MS + state.jobs.len() as u64 / JOBS_PER_PAUSE_MS
        };
        if view.now_ms.abs_diff(self.last_run_ms) < pause_ms {
            return false;
        }
        self.last_run_ms = view.now_ms;
        self.next_event = state.next_event;
        true
    }

    /// Records the estimation errors of the jobs that have started.
    pub(super) fn record_errors(&mut self, view: &ClusterSnapshot) {
        let has_left = |id: &JobId, _: &mut FirstEstimate| {
            !view.state.jobs.get(id).is_some_and(|job| job.is_pending())
        };
        for (id, estimate) in Vec::from_iter(self.first_estimates.extract_if(.., has_left)) {
            let FirstEstimate { at_ms, wait_s } = estimate;
            let newest_first = view.state.events.iter().rev();
            let started = newest_first
                .take_while(|event| event.at_ms >= at_ms)
                .find(|event| event.job == Some(id) && JobEvent::Started.matches(event));
            let Some(started) = started else { continue };
            let actual_s = ((started.at_ms - at_ms) as f64 / 1000.0).max(1.0);
            let bin = (actual_s / wait_s).ln() * BINS_PER_E + BINS as f64 / 2.0;

            let counts = self.errors.entry_mut(magnitude(wait_s));
            counts.resize(BINS, 0.0);
            let decay = SAMPLE_WINDOW / f64::from(counts.iter().sum::<f32>()).max(SAMPLE_WINDOW);
            for count in counts.iter_mut() {
                *count *= decay as f32;
            }
            counts[bin.clamp(0.0, (BINS - 1) as f64) as usize] += 1.0;
        }
    }

    /// Corrects an estimate by the median of past errors and adds an 80 % interval, once there are enough errors.
    fn calibrate(&self, estimate_s: f64, now_ms: u64) -> ExpectedStart {
        let counts = self
            .errors
            .get(magnitude(estimate_s))
            .map_or(&[][..], Vec::as_slice);
        let measured = f64::from(counts.iter().sum::<f32>());
        let quantile_ms = |quantile: f64| {
            let mut below = 0.0;
            let bin = counts.iter().position(|count| {
                below += f64::from(*count);
                below >= quantile * measured
            });
            // Adding `quantile` widens the interval towards the outer edges of its bins.
            let bin = bin.unwrap_or(BINS / 2) as f64 + quantile - BINS as f64 / 2.0;
            now_ms.saturating_add((1000.0 * estimate_s * (bin / BINS_PER_E).exp()) as u64)
        };
        let is_calibrated = measured >= MIN_SAMPLES;
        ExpectedStart {
            at_ms: if is_calibrated {
                quantile_ms(0.5)
            } else {
                now_ms.saturating_add((1000.0 * estimate_s) as u64)
            },
            between_ms: is_calibrated.then(|| (quantile_ms(0.1), quantile_ms(0.9))),
            measured: measured.round() as u64,
        }
    }

    /// Returns the queue position, explanation and expected start of the first pending jobs.
    pub(super) fn estimate_starts<'v>(
        &mut self,
        view: &'v ClusterSnapshot,
        mut ranking: PendingRanking<'v, '_>,
        cache: &mut CapacityCache,
        started: &BTreeSet<JobId>,
        declined_offers: &BTreeMap<JobId, OfferKind>,
    ) -> StartEstimates {
        let capacity = cache.take(&view.state);
        let mut shapes = ShapeTable::new();
        let mut fits_by_shape = BTreeMap::new();
        let mut estimates = StartEstimates::new();
        let mut pools_by_key: BTreeMap<PoolKey<'v>, [SimulatedPool; SCENARIOS]> = BTreeMap::new();
        for (ahead, (id, head)) in (0..).zip(in_planner_order(view, &mut ranking)) {
            let position = estimates.entry(id).or_insert(StartEstimate {
                ahead,
                text: String::new(),
                expected: None,
            });
            let Some(head) = head else { continue };
            position.text = explain_rank(view, &mut ranking, &head);
            position.text += match declined_offers.get(&id) {
                Some(kind) => explain_declined(*kind),
                None => explain_sharing(view, &ranking, head.job),
            };

            let job = head.job;
            let shape_id = shapes.intern(&job.spec, &capacity);
            let shape = shapes.get(shape_id);
            let key = PoolKey::new(view, job, shape);
            let lacks_pool = pools_by_key.len() >= MAX_POOLS && !pools_by_key.contains_key(&key);
            if started.contains(&id) || lacks_pool {
                continue;
            }
            // Enough GPUs in total do not help a job that needs other nodes.
            let fits = fits_by_shape.entry(shape_id);
            if !*fits.or_insert_with(|| cache.fits_when_empty(shape)) {
                continue;
            }
            let needed = key.demand_of(job);
            let pools = pools_by_key
                .entry(key)
                .or_insert_with_key(|key| build_pools(view, &mut ranking, &capacity, shape, key));
            let remaining_s = sample_remaining_s(&mut ranking, job, view.now_ms);
            let estimate_s = median_start_s(pools, needed, &remaining_s);
            let Some(estimate_s) = estimate_s.filter(|wait_s| *wait_s < UNKNOWN_S) else {
                continue;
            };

            // The errors of estimates from time limits alone would distort later predictions.
            let predictor = &mut ranking.predictor;
            let forecast = predictor.informed_forecast(job, 0, ForecastBasis::Comparable);
            if forecast.is_some() {
                self.first_estimates.entry(job.id).or_insert(FirstEstimate {
                    at_ms: view.now_ms,
                    wait_s: estimate_s,
                });
            }
            position.expected = Some(self.calibrate(estimate_s, view.now_ms));
        }
        cache.put_back(capacity);
        estimates
    }

    pub(super) fn export_state(&mut self, updates: &mut Vec<LearnedStateEntry>) {
        self.errors.export_state(STATE_SUBJECT, updates);
    }

    pub(super) fn restore_state(&mut self, state: &LearnedState) {
        self.errors.restore_state(STATE_SUBJECT, state);
    }
}

/// Starts a job in every scenario, and returns its median wait.
fn median_start_s(
    pools: &mut [SimulatedPool; SCENARIOS],
    needed: i64,
    remaining_s: &[f64],
) -> Option<f64> {
    // A job that needs unavailable nodes blocks no other job, and gets no estimate.
    // The total capacity is the same in every scenario.
    let held: i64 = pools[0].ends.iter().map(|&Reverse((_, held))| held).sum();
    if needed > pools[0].free + held {
        return None;
    }
    let mut starts_s: [f64; SCENARIOS] =
        std::array::from_fn(|scenario| pools[scenario].start(needed, remaining_s[scenario]));
    starts_s.sort_unstable_by(f64::total_cmp);
    Some(starts_s[SCENARIOS / 2].max(1.0))
}
