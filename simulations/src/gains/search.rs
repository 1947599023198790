//! A hyperparameter search like that of examples/sweep: a few workers of one GPU each take trials in turn.

use berth_scaling::random::ScalingRng;

pub(super) const TRIALS: usize = 64;
pub(super) const WORKERS: usize = 8;
/// Duration of a trial that is not stopped early.
const TRIAL_MS: u64 = 3_600_000;
/// The example's settings for asynchronous successive halving: trials are compared after these epochs, and one in
/// `REDUCTION` continues.
pub(super) const RUNGS: [u64; 3] = [4, 16, 64];
pub(super) const EPOCHS: u64 = 150;
pub(super) const REDUCTION: usize = 4;
/// Standard deviation of a trial's score at a rung, where that of its final score is 1.
const NOISE: f64 = 0.5;

pub(super) fn worker_busy_ms(stops_early: bool, seed: u64) -> [u64; WORKERS] {
    let mut rng = ScalingRng::new(seed, 15);
    let mut scores = RUNGS.map(|_| Vec::new());
    let mut workers = [0; WORKERS];
    for _ in 0..TRIALS {
        let quality = rng.normal();
        let stop = RUNGS.iter().zip(&mut scores).find_map(|(epochs, others)| {
            let score = quality + NOISE * rng.normal();
            others.push(score);
            let better = others.iter().filter(|other| **other > score).count();
            (stops_early && better >= (others.len() / REDUCTION).max(1)).then_some(*epochs)
        });
        if let Some(first_free) = workers.iter_mut().min() {
            *first_free += TRIAL_MS * stop.unwrap_or(EPOCHS) / EPOCHS;
        }
    }
    workers
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn early_stopping_saves_most_of_the_work_and_still_finishes_a_trial() {
        assert_eq!(worker_busy_ms(false, 1), [8 * TRIAL_MS; WORKERS]);
        for seed in 0..20 {
            let workers = worker_busy_ms(true, seed);
            assert!(workers.iter().sum::<u64>() < 20 * TRIAL_MS, "{workers:?}");
            assert!(workers.iter().any(|ms| *ms >= TRIAL_MS), "{workers:?}");
        }
    }
}
