//! Estimates when pending jobs will start.
//!
//! A few scenarios are simulated, with runtimes drawn from the forecasts and the GPUs of each node class treated as one
//! pool. This ignores future arrivals, evictions and fragmentation. Each job's first estimate is therefore compared
//! with its actual start, and the errors calibrate later estimates and their intervals.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use berth_planner::policy::{ClusterSnapshot, LearnedStateEntry, StartEstimate, StartEstimates};
use berth_planner::{
    ClusterCapacity, Job, LearnedState, MAX_WAIT_REASONS, RequestShape, ShapeTable,
};
use berth_types::units::approx_duration as words;
use berth_types::{ExpectedStart, GpuSharing, JobId, NO_LIMIT};

use super::durations::ForecastBasis;
use super::ranking::{GroupHead, PendingRanking, RankTier};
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
/// The runtime of a job whose end is unknown. A start that depends on such a job gets no estimate.
const UNKNOWN_S: f64 = 1e12;

#[derive(Clone, Debug, Default)]
pub(super) struct StartEstimator {
    /// A histogram of log errors for each `magnitude` of estimate.
    errors: LearnedMap<Vec<f32>, 64>,
    /// For each pending job, the time of its first estimate and the estimated wait in seconds.
    outstanding: BTreeMap<JobId, (u64, f64)>,
    /// The time and the next event number at the last estimation.
    last_run: (u64, u64),
}

/// The node classes that suit a request, whether it is counted in GPUs, and its queue if that has a limit.
type PoolKey<'v> = (Vec<u32>, bool, Option<&'v str>);

/// A pool's capacity in one scenario.
#[derive(Clone, Default)]
struct SimulatedPool {
    now_s: f64,
    free: i64,
    /// Each running job's end in milliseconds from now, and the amount that it frees.
    ends: BinaryHeap<Reverse<(u64, i64)>>,
}

impl SimulatedPool {
    fn start(&mut self, amount: i64, run_s: f64) -> f64 {
        while self.free < amount
            && let Some(Reverse((at_ms, freed))) = self.ends.pop()
        {
            self.now_s = self.now_s.max(at_ms as f64 / 1000.0);
            self.free += freed;
        }
        self.free -= amount;
        self.ends
            .push(Reverse((((self.now_s + run_s) * 1000.0) as u64, amount)));
        self.now_s
    }
}

/// Returns the job's size in milli-GPUs if `by_gpus`, otherwise in milli-CPUs.
fn demand(job: &Job, by_gpus: bool) -> i64 {
    let cpus = job
        .spec
        .groups
        .iter()
        .map(|group| u64::from(group.min_workers) * u64::from(group.resources.millicpu));
    let gpus = duration::allocated_milligpu(job).max(duration::requested_milligpu(job));
    (if by_gpus { gpus } else { cpus.sum() }).cast_signed()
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
        forecast
            .map_or(declared_s, |forecast| {
                forecast.quantile_s(worked_ms, quantile)
            })
            .min(max_s)
    })
}

fn build_pools(
    view: &ClusterSnapshot,
    ranking: &mut PendingRanking<'_, '_>,
    (capacity, shape): (&ClusterCapacity, &RequestShape<'_>),
    key: &PoolKey<'_>,
) -> [SimulatedPool; SCENARIOS] {
    let state = &view.state;
    let &(_, by_gpus, queue) = key;
    let nodes = state
        .nodes
        .values()
        .filter(|node| capacity.can_host(shape, node.id));
    let free = nodes.map(|node| {
        if by_gpus {
            1_000 * node.usable_gpus() as i64
                - node
                    .gpus
                    .iter()
                    .map(|gpu| i64::from(gpu.milligpu))
                    .sum::<i64>()
        } else {
            i64::from(node.spec.millicpu) - i64::from(node.used_millicpu)
        }
    });
    let headroom = queue.and_then(|name| state.queues.get(name)).map(|queue| {
        queue
            .quota
            .limit_milligpu
            .saturating_sub(queue.allocated_milligpu())
    });
    let free = free.sum::<i64>();
    let is_limited = headroom.is_some_and(|headroom| headroom.cast_signed() < free);
    let free = headroom.map_or(free, |headroom| free.min(headroom.cast_signed()));
    let mut pools: [SimulatedPool; SCENARIOS] = std::array::from_fn(|_| SimulatedPool {
        free,
        ..SimulatedPool::default()
    });
    for job in state.active_jobs() {
        let first = job
            .attempt
            .as_ref()
            .and_then(|attempt| attempt.tasks.first());
        let is_relevant = !is_limited || state.queue_of(&job.spec).map(|name| &**name) == queue;
        if is_relevant && first.is_some_and(|task| capacity.can_host(shape, task.placement.node)) {
            for (pool, remaining_s) in
                pools
                    .iter_mut()
                    .zip(sample_remaining_s(ranking, job, view.now_ms))
            {
                pool.ends.push(Reverse((
                    (remaining_s * 1000.0) as u64,
                    demand(job, by_gpus),
                )));
            }
        }
    }
    // The job is pending, so it cannot use the free capacity before another job has ended.
    for pool in &mut pools {
        pool.now_s = pool
            .ends
            .peek()
            .map_or(0.0, |first| first.0.0 as f64 / 1000.0);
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
    let order = berth_planner::order_pending(view, ranked.into_iter());
    order
        .into_iter()
        .map(|id| (id, heads.remove(&id)))
        .collect()
}

fn explain_rank(
    view: &ClusterSnapshot,
    ranking: &mut PendingRanking<'_, '_>,
    head: &GroupHead<'_>,
) -> String {
    let state = &view.state;
    let now_ms = view.now_ms;
    let rule = match head.tier {
        RankTier::Normal | RankTier::Short
            if state.has_fair_share(state.queue_name(&head.job.spec)) =>
        {
            "ordered by fair share between users, then by least remaining GPU time, with ageing"
        }
        RankTier::Overdue => {
            "it has waited far longer than it would under FIFO, so only short jobs may overtake it"
        }
        RankTier::Starving => {
            "it has waited far longer than it would under FIFO, so it goes first within its priority"
        }
        RankTier::Replica => return "a replica goes first within its priority".to_owned(),
        RankTier::Gathering => {
            "nodes are being reserved for it, and only new single-node jobs may overtake it"
        }
        RankTier::BehindGang => "nodes are first reserved for a gang that has waited long",
        RankTier::Normal | RankTier::Short => {
            "ordered by priority, then by least remaining GPU time, with ageing"
        }
    };
    let worked_ms = duration::worked_ms(head.job, now_ms);
    let basis = ranking.predictor.basis(head.job);
    let Some((forecast, (population, count))) = ranking.predictor.forecast(head.job).zip(basis)
    else {
        return format!("{rule}; no runtime prediction yet: too few jobs have finished");
    };
    let [low, median, high] = [0.1, 0.5, 0.9]
        .map(|quantile| words((1000.0 * forecast.quantile_s(worked_ms, quantile).max(1.0)) as u64));
    let source = match (head.job.spec.expected_ms, count) {
        (0, 1) => format!("1 job {population}"),
        (0, _) => format!("{count} jobs {population}"),
        _ => "its `expected` and the accuracy of its user's past estimates".to_owned(),
    };
    let remaining = if worked_ms > 0 { "remaining " } else { "" };
    let text = format!("{rule}; predicted {remaining}runtime: {median}");
    if low == high {
        format!("{text} (from {source})")
    } else {
        format!("{text} (80 % interval {low} to {high}, from {source})")
    }
}

fn explain_sharing(
    view: &ClusterSnapshot,
    ranking: &PendingRanking<'_, '_>,
    job: &Job,
) -> &'static str {
    match view.state.sharing_mode(job) {
        GpuSharing::Off => "",
        _ if ranking.predictor.families.footprint(job).is_some() => {
            "; it may share GPUs, but no running job of its shape has a low enough measured utilisation"
        }
        _ => {
            "; it may share GPUs once a job of its family and size has finished, or was measured for three minutes"
        }
    }
}

fn magnitude(estimate_s: f64) -> u64 {
    (estimate_s / MAGNITUDE_UNIT_S).log10().clamp(0.0, 4.0) as u64
}

impl StartEstimator {
    /// Returns whether new estimates are due, and if so starts the next interval.
    pub(super) fn restart_if_due(&mut self, view: &ClusterSnapshot) -> bool {
        let state = &view.state;
        let elapsed_ms = view.now_ms.abs_diff(self.last_run.0);
        // Estimation costs about a microsecond per job.
        let pause_ms = if state.next_event == self.last_run.1 {
            30_000
        } else {
            200 + state.jobs.len() as u64 / 10
        };
        if elapsed_ms < pause_ms {
            return false;
        }
        self.last_run = (view.now_ms, state.next_event);
        true
    }

    /// Records the estimation errors of the jobs that have started.
    pub(super) fn record_errors(&mut self, view: &ClusterSnapshot) {
        let has_left = |id: &JobId, _: &mut (u64, f64)| {
            !view.state.jobs.get(id).is_some_and(|job| job.is_pending())
        };
        for (id, (at_ms, estimate_s)) in Vec::from_iter(self.outstanding.extract_if(.., has_left)) {
            let mut events = view
                .state
                .events
                .iter()
                .rev()
                .take_while(|event| event.at_ms >= at_ms);
            let Some(started) = events.find(|event| {
                event.job == Some(id) && berth_planner::JobEvent::Started.matches(event)
            }) else {
                continue;
            };
            let log_error = (((started.at_ms - at_ms) as f64 / 1000.0).max(1.0) / estimate_s).ln();
            let counts = self.errors.entry_mut(magnitude(estimate_s));
            counts.resize(BINS, 0.0);
            let decay = SAMPLE_WINDOW / f64::from(counts.iter().sum::<f32>()).max(SAMPLE_WINDOW);
            counts.iter_mut().for_each(|count| *count *= decay as f32);
            counts[(log_error * BINS_PER_E + BINS as f64 / 2.0).clamp(0.0, (BINS - 1) as f64)
                as usize] += 1.0;
        }
    }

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
        capacity: &ClusterCapacity,
        started: &BTreeSet<JobId>,
    ) -> StartEstimates {
        let state = &view.state;
        let mut shapes = ShapeTable::new();
        let mut estimates = StartEstimates::new();
        let mut pools_by_key: BTreeMap<PoolKey<'v>, [SimulatedPool; SCENARIOS]> = BTreeMap::new();
        for (ahead, (id, head)) in (0..).zip(in_planner_order(view, &mut ranking)) {
            let position = estimates.entry(id).or_insert(StartEstimate {
                ahead,
                text: String::new(),
                expected: None,
            });
            let Some(head) = head else { continue };
            position.text =
                explain_rank(view, &mut ranking, &head) + explain_sharing(view, &ranking, head.job);
            let job = head.job;
            let by_gpus = duration::requested_milligpu(head.job) > 0;
            let shape = shapes.intern(&job.spec, capacity);
            let shape = shapes.get(shape);
            let queue = state.queue_of(&job.spec).map(|name| &**name);
            let is_limited = |name: &&str| {
                by_gpus
                    && state
                        .queues
                        .get(*name)
                        .is_some_and(|queue| queue.quota.limit_milligpu != NO_LIMIT)
            };
            let key = (shape.classes().collect(), by_gpus, queue.filter(is_limited));
            if started.contains(&id)
                || pools_by_key.len() >= MAX_POOLS && !pools_by_key.contains_key(&key)
            {
                continue;
            }
            let pools = pools_by_key
                .entry(key)
                .or_insert_with_key(|key| build_pools(view, &mut ranking, (capacity, shape), key));
            let needed = demand(job, by_gpus);
            let remaining_s = sample_remaining_s(&mut ranking, job, view.now_ms);
            let estimate_s = median_start_s(pools, needed, &remaining_s);
            let Some(estimate_s) = estimate_s.filter(|wait_s| *wait_s < UNKNOWN_S) else {
                continue;
            };
            // The errors of estimates from time limits alone would distort later predictions.
            if ranking
                .predictor
                .informed_forecast(job, 0, ForecastBasis::Comparable)
                .is_some()
            {
                self.outstanding
                    .entry(job.id)
                    .or_insert((view.now_ms, estimate_s));
            }
            position.expected = Some(self.calibrate(estimate_s, view.now_ms));
        }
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
    let fits = needed <= pools[0].free + pools[0].ends.iter().map(|end| end.0.1).sum::<i64>();
    fits.then(|| {
        let mut starts_s: [f64; SCENARIOS] =
            std::array::from_fn(|scenario| pools[scenario].start(needed, remaining_s[scenario]));
        starts_s
            .select_nth_unstable_by(SCENARIOS / 2, f64::total_cmp)
            .1
            .max(1.0)
    })
}
