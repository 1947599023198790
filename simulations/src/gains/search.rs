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
/// Standard deviation of the noise in a trial's score at a rung. The true quality has a standard deviation of 1.
const NOISE: f64 = 0.5;
const RNG_STREAM: u64 = 15;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum EarlyStopping {
    Off,
    On,
}

/// Simulates a search, and returns for how long each worker runs trials.
pub(super) fn worker_busy_ms(stopping: EarlyStopping, seed: u64) -> [u64; WORKERS] {
    let mut rng = ScalingRng::new(seed, RNG_STREAM);
    let mut scores_by_rung = RUNGS.map(|_| Vec::new());
    let mut workers = [0; WORKERS];
    for _ in 0..TRIALS {
        let quality = rng.normal();
        let mut epochs = EPOCHS;
        for (rung, scores) in RUNGS.into_iter().zip(&mut scores_by_rung) {
            let score = quality + NOISE * rng.normal();
            scores.push(score);
            // The search is asynchronous, so a trial competes only with those that reached the rung before it.
            let rank = scores.iter().filter(|other| **other > score).count();
            let survivors = (scores.len() / REDUCTION).max(1);
            if stopping == EarlyStopping::On && rank >= survivors {
                epochs = rung;
                break;
            }
        }
        if let Some(first_free) = workers.iter_mut().min() {
            *first_free += TRIAL_MS * epochs / EPOCHS;
        }
    }
    workers
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn early_stopping_saves_most_of_the_work_and_still_finishes_a_trial() {
        let exhaustive = worker_busy_ms(EarlyStopping::Off, 1);
        assert_eq!(exhaustive, [(TRIALS / WORKERS) as u64 * TRIAL_MS; WORKERS]);
        for seed in 0..20 {
            let workers = worker_busy_ms(EarlyStopping::On, seed);
            // Less than a third of the work of 64 full trials.
            assert!(workers.iter().sum::<u64>() < 20 * TRIAL_MS, "{workers:?}");
            assert!(workers.iter().any(|ms| *ms >= TRIAL_MS), "{workers:?}");
        }
    }
}
