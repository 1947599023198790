//! The critic's inputs: the GPU time that is committed, the queue, the errors of the speed estimates, and the
//! submissions to come. GPU models are grouped into three tiers by their true mean speed, so that any cluster fits.

use crate::episode::EpisodeJob;
use crate::{DAY_S, Episode, HOUR_S, LeanCluster, Objective};

const TIERS: usize = 3;
/// The bounds of the periods over which committed GPU time is summed, in hours from now.
const PERIOD_BOUNDS: [f32; PERIODS + 1] = [0.0, 1.0, 4.0, 12.0, 30.0, 72.0, 220.0];
const PERIODS: usize = 6;
/// Time constants over which future submissions are averaged.
const LOOKAHEADS_S: [f64; 4] = [2.0 * HOUR_S, 8.0 * HOUR_S, DAY_S, 3.0 * DAY_S];

const COMMITMENT_INPUTS: usize = 2 * TIERS * PERIODS;
const QUEUE_INPUTS: usize = 32;
const BELIEF_INPUTS: usize = 2 * TIERS + 2;
const FUTURE_INPUTS: usize = 4 * LOOKAHEADS_S.len();
const CONSTANT_INPUTS: usize = 2 * TIERS + 4;
pub const INPUTS: usize =
    COMMITMENT_INPUTS + QUEUE_INPUTS + BELIEF_INPUTS + FUTURE_INPUTS + CONSTANT_INPUTS;

pub type CriticInput = [f32; INPUTS];

/// Jobs from this size on need whole nodes to drain.
fn is_wide(job: &EpisodeJob) -> bool {
    job.gpus >= 8.0
}

/// What the critic knows about an episode in advance.
pub(crate) struct CriticFeatures<'e> {
    episode: &'e Episode,
    /// The tier of each model, 0 for the fastest.
    tiers: Vec<usize>,
    constants: [f32; CONSTANT_INPUTS],
    /// For each of the times given to `new`.
    future: Vec<[f32; FUTURE_INPUTS]>,
    families: Vec<FamilyFuture>,
    /// The number of jobs that `families` no longer count.
    past_jobs: usize,
    total_work_s: f64,
    total_gpu_s: f64,
}

#[derive(Clone, Default)]
struct FamilyFuture {
    /// The family's true log speeds.
    log_speeds: Vec<f64>,
    /// All of its jobs, past and future.
    jobs: f64,
    work_s: f64,
    gpu_s: f64,
}

impl<'e> CriticFeatures<'e> {
    pub(crate) fn new(
        episode: &'e Episode,
        objective: Objective,
        times: &[f64],
        unit_s: f64,
    ) -> Self {
        let jobs = &episode.jobs;
        let mean = |value: &dyn Fn(&EpisodeJob) -> f64| {
            jobs.iter().map(value).sum::<f64>() / jobs.len() as f64
        };
        let speeds = Vec::from_iter(
            (0..episode.models.len()).map(|model| mean(&|job| job.speeds[model] / job.best_speed)),
        );
        let tiers = Vec::from_iter(speeds.iter().map(|speed| {
            match speeds.iter().filter(|other| *other > speed).count() {
                0 => 0,
                faster if faster + 1 == speeds.len() => TIERS - 1,
                _ => 1,
            }
        }));
        let mut constants = [0.0; CONSTANT_INPUTS];
        for ((model, tier), speed) in episode.models.iter().zip(&tiers).zip(speeds) {
            constants[*tier] += 2.0 * model.gpus / episode.gpus;
            constants[TIERS + tier] = 2.0 * speed - 1.0;
        }
        let preemptible = mean(&|job| f64::from(job.is_preemptible));
        constants[2 * TIERS..].copy_from_slice(&[
            1.0,
            (unit_s / 4e5).ln(),
            (episode.gpus / 100.0).ln(),
            preemptible,
        ]);
        let mut families = vec![FamilyFuture::default(); episode.families.len()];
        for job in jobs {
            let family = &mut families[job.family];
            if family.log_speeds.is_empty() {
                family.log_speeds = job.speeds.iter().map(|speed| speed.ln()).collect();
            }
            family.jobs += 1.0;
            family.work_s += job.work_s;
            family.gpu_s += job.gpus * job.work_s;
        }
        Self {
            episode,
            tiers,
            constants: constants.map(|value| value as f32),
            future: future_submissions(episode, objective, times),
            total_work_s: families.iter().map(|family| family.work_s).sum(),
            total_gpu_s: families.iter().map(|family| family.gpu_s).sum(),
            families,
            past_jobs: 0,
        }
    }

    /// Describes a cluster at the time with the index `slot`. Times must not go back.
    pub(crate) fn describe(
        &mut self,
        cluster: &LeanCluster<'_>,
        slot: usize,
        at_s: f64,
    ) -> CriticInput {
        while let Some(job) = self.episode.jobs.get(self.past_jobs)
            && job.submit_s < at_s
        {
            self.families[job.family].work_s -= job.work_s;
            self.families[job.family].gpu_s -= job.gpus * job.work_s;
            self.past_jobs += 1;
        }
        let commitments = self.commitments(cluster, at_s);
        let parts = [
            commitments.as_flattened(),
            &self.queue(cluster, at_s),
            &self.belief_errors(cluster),
            &self.future[slot],
            &self.constants,
        ];
        let mut input = [0.0; INPUTS];
        input.copy_from_slice(&parts.concat());
        input
    }

    /// Returns the variance of a log speed estimate, averaged over all jobs of the episode and all models.
    pub(crate) fn speed_uncertainty(&self, cluster: &LeanCluster<'_>) -> f64 {
        let by_family =
            self.families
                .iter()
                .zip(&cluster.speeds.estimates)
                .map(|(family, estimates)| {
                    family.jobs
                        * estimates
                            .iter()
                            .map(|speed| speed.log_sd.powi(2))
                            .sum::<f64>()
                });
        by_family.sum::<f64>() / (self.episode.jobs.len() * self.tiers.len()) as f64
    }

    /// Returns, for each tier and period, the share of the cluster's GPUs that is taken, and then that on busy nodes.
    fn commitments(&self, cluster: &LeanCluster<'_>, at_s: f64) -> [[f32; PERIODS]; 2 * TIERS] {
        let episode = self.episode;
        let scale = (3.0 * TIERS as f64 / episode.gpus) as f32;
        let mut rows = [[0.0; PERIODS]; 2 * TIERS];
        let mut add = |row: usize, hours: f32, gpus: f32| {
            for (sum, bounds) in rows[row].iter_mut().zip(PERIOD_BOUNDS.windows(2)) {
                *sum +=
                    scale * gpus * ((hours - bounds[0]) / (bounds[1] - bounds[0])).clamp(0.0, 1.0);
            }
        };
        let mut busy_hours = vec![0.0_f32; episode.nodes.len()];
        for run in &cluster.running {
            let hours = ((run.end_s - at_s) / HOUR_S) as f32;
            // GPUs that are shared, or can be had by preemption, are less firmly taken.
            let firmness = if run.partner.is_some() {
                0.6
            } else if episode.jobs[run.id].is_preemptible {
                0.8
            } else {
                1.0
            };
            for part in &run.placement {
                add(
                    self.tiers[episode.nodes[part.node].model],
                    hours,
                    firmness * part.mask.count_ones() as f32,
                );
                busy_hours[part.node] = busy_hours[part.node].max(hours);
            }
        }
        for (node, hours) in episode.nodes.iter().zip(busy_hours) {
            add(TIERS + self.tiers[node.model], hours, node.gpus as f32);
        }
        for (row, sums) in rows.iter_mut().enumerate() {
            for (period, sum) in sums.iter_mut().enumerate() {
                *sum -= 1.5 * self.constants[row % TIERS] * (2.0 - 0.4 * period as f32);
            }
        }
        rows
    }

    fn queue(&self, cluster: &LeanCluster<'_>, at_s: f64) -> [f32; QUEUE_INPUTS] {
        let per_gpu = 120.0 / self.episode.gpus;
        // By width and predicted length: the weighted number of jobs, and their work.
        let mut by_kind = [[0.0; 2]; 6];
        // By width: runtime, overtaken GPUs and overdue GPUs.
        let mut by_width = [[0.0; 3]; 2];
        // By tier: the GPU time and the time that the jobs would lose there.
        let mut by_tier = [[0.0; 2]; TIERS];
        let mut totals = [0.0; 8];
        for pending in &cluster.pending {
            let job = &self.episode.jobs[pending.id];
            let width = usize::from(is_wide(job));
            let days = pending.work_s / DAY_S;
            let gpus = job.gpus * per_gpu;
            let work = days * gpus / (30.0 * job.best_speed);
            let weight = cluster.config.objective.weight(job.work_s);
            let overtaken = f64::from(pending.fifo_start_s.is_some());
            let kind = 3 * width
                + usize::from(pending.prediction.mean_s > 2e3)
                + usize::from(pending.prediction.mean_s > 2e4);
            accumulate(&mut by_kind[kind], [weight * [0.03, 0.1][width], work]);
            accumulate(
                &mut by_width[width],
                [
                    days / 5.0,
                    overtaken * gpus / 32.0,
                    f64::from(pending.overdue_s <= at_s) * gpus / 16.0,
                ],
            );
            for (speed, tier) in job.speeds.iter().zip(&self.tiers) {
                let lost_days = (days / speed - days / job.best_speed).max(0.0);
                accumulate(
                    &mut by_tier[*tier],
                    [lost_days * gpus / 60.0, lost_days / 10.0],
                );
            }
            let waited_days = (at_s - job.submit_s) / DAY_S;
            accumulate(
                &mut totals,
                [
                    weight / 100.0,
                    work / 3.0,
                    overtaken * work,
                    f64::from(job.spans_nodes) * work,
                    0.2 * f64::from(waited_days + days / job.best_speed > 2.0),
                    0.3 * waited_days.min(1.5).powi(2),
                    gpus * pending.prediction.mean_s / (200.0 * DAY_S),
                    0.1 * f64::from(pending.history.first_start_s.is_some()),
                ],
            );
        }
        let sums = [
            by_kind.as_flattened(),
            by_width.as_flattened(),
            by_tier.as_flattened(),
            &totals,
        ]
        .concat();
        std::array::from_fn(|index| (4.0 * (1.0 + sums[index] / 2.0).sqrt() - 4.0) as f32)
    }

    /// Returns the share of the future work whose speed is unmeasured on each tier, and the squared error of the
    /// estimates, each weighted by runtime and by GPU time. These let a probe be credited at once.
    fn belief_errors(&self, cluster: &LeanCluster<'_>) -> [f32; BELIEF_INPUTS] {
        let mut sums = [[0.0; 2]; TIERS + 1];
        let models = self.tiers.len() as f64;
        for (family, estimates) in self.families.iter().zip(&cluster.speeds.estimates) {
            if family.work_s < 1.0 {
                continue;
            }
            let shares = [
                family.work_s / self.total_work_s,
                family.gpu_s / self.total_gpu_s,
            ];
            let mut moments = [0.0; 2];
            for ((estimate, truth), tier) in
                estimates.iter().zip(&family.log_speeds).zip(&self.tiers)
            {
                let error = estimate.log - truth;
                accumulate(&mut moments, [error, error * error]);
                if !estimate.is_measured {
                    accumulate(&mut sums[*tier], shares);
                }
            }
            let variance = moments[1] / models - (moments[0] / models).powi(2);
            accumulate(
                &mut sums[TIERS],
                shares.map(|share| 10.0 * share * variance),
            );
        }
        std::array::from_fn(|index| 2.0 * sums.as_flattened()[index] as f32)
    }
}

fn accumulate<const N: usize>(sums: &mut [f64; N], values: [f64; N]) {
    for (sum, value) in sums.iter_mut().zip(values) {
        *sum += value;
    }
}

/// Returns, for each time and lookahead, the rates at which narrow and wide jobs and their work will arrive.
fn future_submissions(
    episode: &Episode,
    objective: Objective,
    times: &[f64],
) -> Vec<[f32; FUTURE_INPUTS]> {
    let mut inputs = vec![[0.0; FUTURE_INPUTS]; times.len()];
    let mut rates = [[0.0; 4]; LOOKAHEADS_S.len()];
    let mut jobs = episode.jobs.iter().rev().peekable();
    let mut later_s = f64::INFINITY;
    for (input, &at_s) in inputs.iter_mut().zip(times).rev() {
        let mut arriving = [0.0; 4];
        while let Some(job) = jobs.next_if(|job| job.submit_s >= at_s) {
            let width = usize::from(is_wide(job));
            arriving[width] += [400.0, 1_500.0][width] * objective.weight(job.work_s);
            arriving[2 + width] += 3.0 * job.gpus * job.work_s / episode.gpus;
        }
        for (rates, lookahead_s) in rates.iter_mut().zip(LOOKAHEADS_S) {
            for (rate, amount) in rates.iter_mut().zip(arriving) {
                *rate = *rate / (1.0 + (later_s - at_s) / lookahead_s) + amount / lookahead_s;
            }
        }
        *input = std::array::from_fn(|index| (rates.as_flattened()[index].sqrt() - 0.8) as f32);
        later_s = at_s;
    }
    inputs
}
