//! What a placement costs other jobs: the GPU time that it takes, valued at what the average job gets out of those GPUs.

use berth_planner::{GpuModel, Job, Supply};
use berth_types::{AttemptEnd, MILLI};

use super::rule::{FILLED, Outlook, WORTH_WAITING};
use super::speeds::{self, Speed};
use super::{Agent, Placement};
use crate::{duration, priors};

/// The price of an average GPU on a full cluster.
const FULL_PRICE: f64 = 0.3;
/// A speedup counts as lower than its estimate by so many standard deviations.
const DOUBT: f64 = 0.5;
/// A gang that spans models holds the faster GPUs at the speed of the slower. On a full cluster, that costs others this multiple of its
/// own loss.
const GANG_WASTE: f64 = 30.0;

/// The seconds by which others are delayed for each second that a job holds one GPU of a model.
pub(super) fn gpu_price(agent: &Agent, supply: &Supply, speed: Speed) -> f64 {
    let busy = 1.0 - f64::from(supply.free) / f64::from(supply.gpus.max(1));
    FULL_PRICE * agent.load.allocated * busy * speed.usual_log.exp()
}

impl Agent {
    /// The models on which a job would lose more than it has to wait for faster ones.
    pub(in crate::learned) fn slow_models(
        &self,
        job: &Job,
        outlook: &Outlook,
        supply: &[Supply],
        release_rates: &[f64],
        ahead_gpus: f64,
        spans_nodes: bool,
    ) -> Vec<GpuModel> {
        let has_failed = job
            .past
            .iter()
            .any(|past| !matches!(past.end, AttemptEnd::Evicted { .. }));
        if self.mode != Placement::Learned || !outlook.has_evidence || has_failed {
            return Vec::new();
        }
        let family = speeds::key(&priors::family(job));
        if job.spec.restart.change_gpu_type && self.speeds.saves(family) && job.tolerates_restarts()
        {
            return Vec::new();
        }
        let speeds = self.speeds.of(family);
        let usable = supply.iter().filter(|supply| supply.gpus > 0);
        let mut models = Vec::from_iter(
            usable.filter_map(|supply| Some((supply, self.model_index(&supply.model.name)?))),
        );
        models.sort_by(|(_, a), (_, b)| speeds[*b].log.total_cmp(&speeds[*a].log));
        let gpus = duration::asked_milligpu(job) as f64 / f64::from(MILLI);
        let weight = 1.0
            + if spans_nodes {
                GANG_WASTE * self.load.allocated.powi(2)
            } else {
                0.0
            };
        let pays = |kept: &usize| {
            let (fast, slow) = models.split_at(*kept);
            let sum = |of: &dyn Fn(&Supply, usize) -> f64| {
                fast.iter()
                    .map(|(supply, index)| of(supply, *index))
                    .sum::<f64>()
            };
            let most_bytes = |models: &[(&Supply, usize)]| {
                models
                    .iter()
                    .map(|(supply, _)| supply.model.mem_bytes)
                    .max()
                    .unwrap_or(0) as f64
            };
            let has_memory = most_bytes(fast) >= FILLED * most_bytes(slow)
                || outlook
                    .peak_bytes
                    .is_some_and(|peak| peak <= FILLED * most_bytes(fast));
            let (faster, slower) = (speeds[fast[kept - 1].1], speeds[slow[0].1]);
            let log_speedup = faster.log - slower.log - DOUBT * faster.log_sd.hypot(slower.log_sd);
            let loss_s = outlook.mean_left_s * (-faster.log).exp() * log_speedup.exp_m1();
            let ends_per_s = sum(&|_, index| release_rates[index]);
            let wait_s = outlook.wait_s(gpus, ahead_gpus, ends_per_s);
            has_memory
                && sum(&|supply, _| supply.gpus.into()) >= gpus
                && log_speedup >= WORTH_WAITING.0.ln()
                && weight * loss_s > wait_s
                && loss_s >= WORTH_WAITING.1
        };
        let kept = (1..models.len()).find(pays).unwrap_or(models.len());
        models[kept..]
            .iter()
            .map(|(supply, _)| supply.model.clone())
            .collect()
    }
}
