//! Fits the throughput model to measured step times.
//!
//! The loss, priors and starting point are those of the Pollux and Sia artifacts (OSDI 2021, section 4.1; SOSP 2023,
//! section 3.3): the root mean squared logarithmic errors of compute time and step time, regularised towards no overlap
//! and towards networks that do not degrade. Unobserved costs are assumed to be zero, so that such configurations get
//! explored.

use super::lbfgsb::{BoxBounds, ValueAndGradient, minimise};
use super::throughput::{EPSILON_S, ThroughputModel};

/// Regularisation weight that pulls the overlap towards 1.
const OVERLAP_PENALTY: f64 = 1e-3;
/// Regularisation weight that pulls the per-worker synchronisation cost towards 0.
const DEGRADATION_PENALTY: f64 = 1e-2;
/// The relative improvement per iteration at which the optimiser stops.
const TOLERANCE: f64 = 1e-5;
/// Until inter-node synchronisation is observed, it is assumed to cost at least this multiple of the intra-node one.
const MIN_INTER_NODE_FACTOR: f64 = 1.1;

/// The step time measured in one configuration.
#[derive(Clone, Copy, Debug, PartialEq, serde::Serialize, serde::Deserialize)]
pub struct StepObservation {
    pub nodes: u32,
    pub workers: u32,
    /// Micro-batch size per worker.
    pub samples: u32,
    /// Duration of a step with one micro-batch, including synchronisation.
    pub step_s: f64,
    /// Duration of the synchronisation alone.
    pub synchronise_s: f64,
}

/// Length of the parameter vector, which is ordered like the fields of [`ThroughputModel`]. The constants below index
/// it. Each fixed cost is followed by its cost per sample or per worker.
const PARAM_COUNT: usize = 7;
const COMPUTE: usize = 0;
const INTER_NODE: usize = 2;
const INTRA_NODE: usize = 4;
const OVERLAP: usize = 6;
const INITIAL_PARAMS: [f64; PARAM_COUNT] = [0.1, 0.01, 0.1, 0.01, 0.1, 0.01, 1.001];

/// Returns the best-fitting model, or `None` if there are no observations or one has no positive, finite compute time.
pub fn fit_throughput(observations: &[StepObservation]) -> Option<ThroughputModel> {
    let points: Vec<FitPoint> = observations
        .iter()
        .map(FitPoint::from_observation)
        .collect::<Option<_>>()?;
    let first = observations.first()?;

    let mut start = INITIAL_PARAMS;
    let mut bounds = BoxBounds {
        low: [EPSILON_S; PARAM_COUNT],
        high: [f64::INFINITY; PARAM_COUNT],
    };
    bounds.low[OVERLAP] = 1.0;
    bounds.high[OVERLAP] = 10.0;
    let mut pin = |index: usize, value: f64| {
        start[index] = value;
        bounds.low[index] = value;
        bounds.high[index] = value;
    };
    // One batch size cannot separate fixed from per-sample cost, so assume that half is fixed.
    if observations.iter().all(|o| o.samples == first.samples) {
        let total_s: f64 = observations
            .iter()
            .map(|o| o.step_s - o.synchronise_s)
            .sum();
        pin(COMPUTE, total_s / observations.len() as f64 / 2.0);
    }
    let has_inter_node = observations.iter().any(|o| o.nodes > 1);
    let has_intra_node = observations.iter().any(|o| o.nodes == 1 && o.workers > 1);
    // The per-worker cost applies only from the third worker on.
    let has_extra_workers = observations.iter().any(|o| o.workers > 2);
    for (fixed, is_observed) in [(INTER_NODE, has_inter_node), (INTRA_NODE, has_intra_node)] {
        if !is_observed {
            pin(fixed, EPSILON_S);
        }
        if !is_observed || !has_extra_workers {
            pin(fixed + 1, EPSILON_S);
        }
    }

    let mut x = minimise(|x| loss(x, &points), start, &bounds, TOLERANCE);
    if !has_inter_node {
        x[INTER_NODE] = x[INTER_NODE].max(MIN_INTER_NODE_FACTOR * x[INTRA_NODE]);
        x[INTER_NODE + 1] = x[INTER_NODE + 1].max(MIN_INTER_NODE_FACTOR * x[INTRA_NODE + 1]);
    }
    let [
        compute_fixed_s,
        compute_per_sample_s,
        across_fixed_s,
        across_per_worker_s,
        within_fixed_s,
        within_per_worker_s,
        overlap,
    ] = x;
    Some(ThroughputModel {
        compute_fixed_s,
        compute_per_sample_s,
        across_fixed_s,
        across_per_worker_s,
        within_fixed_s,
        within_per_worker_s,
        overlap,
    })
}

/// An observation, preprocessed for the loss function.
struct FitPoint {
    samples: f64,
    /// Parameter index of the fixed synchronisation cost that applies, or `None` for a single worker.
    network: Option<usize>,
    /// Workers beyond the second.
    extra_workers: f64,
    log_compute: f64,
    log_step: f64,
}

impl FitPoint {
    fn from_observation(observation: &StepObservation) -> Option<Self> {
        let compute_s = observation.step_s - observation.synchronise_s;
        let is_valid = compute_s > 0.0 && observation.step_s.is_finite() && compute_s.is_finite();
        is_valid.then(|| Self {
            samples: f64::from(observation.samples),
            network: match (observation.nodes, observation.workers) {
                (2.., _) => Some(INTER_NODE),
                (_, 2..) => Some(INTRA_NODE),
                _ => None,
            },
            extra_workers: (f64::from(observation.workers) - 2.0).max(EPSILON_S),
            log_compute: compute_s.ln(),
            log_step: observation.step_s.ln(),
        })
    }
}

/// The loss and its gradient.
fn loss(x: &[f64; PARAM_COUNT], points: &[FitPoint]) -> ValueAndGradient<PARAM_COUNT> {
    let overlap = x[OVERLAP];
    let mut squared_compute = 0.0;
    let mut squared_step = 0.0;
    let mut compute_grad = [0.0; PARAM_COUNT];
    let mut step_grad = [0.0; PARAM_COUNT];
    for point in points {
        let compute = x[COMPUTE] + x[COMPUTE + 1] * point.samples;
        let log_compute = compute.ln();
        let error = log_compute - point.log_compute;
        squared_compute += error * error;
        compute_grad[COMPUTE] += error / compute;
        compute_grad[COMPUTE + 1] += error * point.samples / compute;

        let network = match point.network {
            Some(fixed) => x[fixed] + x[fixed + 1] * point.extra_workers,
            None => EPSILON_S + EPSILON_S * point.extra_workers,
        };
        let log_network = network.ln();
        // The step time is (compute^overlap + network^overlap)^(1/overlap), evaluated here as a log-sum-exp.
        let (log_min, log_max) = if log_network < log_compute {
            (log_network, log_compute)
        } else {
            (log_compute, log_network)
        };
        let ratio = (overlap * (log_min - log_max)).exp();
        let log_sum = overlap * log_max + ratio.ln_1p();
        // Each weight is the derivative of the log step time by the log of that part.
        let max_weight = 1.0 / (1.0 + ratio);
        let compute_weight = if log_network < log_compute {
            max_weight
        } else {
            1.0 - max_weight
        };
        let network_weight = 1.0 - compute_weight;
        let error = log_sum / overlap - point.log_step;
        squared_step += error * error;
        step_grad[COMPUTE] += error * compute_weight / compute;
        step_grad[COMPUTE + 1] += error * compute_weight / compute * point.samples;
        if let Some(fixed) = point.network {
            step_grad[fixed] += error * network_weight / network;
            step_grad[fixed + 1] += error * network_weight / network * point.extra_workers;
        }
        let mean = compute_weight * log_compute + network_weight * log_network;
        step_grad[OVERLAP] += error * (mean - log_sum / overlap) / overlap;
    }

    // Turn the sums into root mean squared errors. The root has no derivative at 0.
    let count = points.len() as f64;
    let compute_error = (squared_compute / count).sqrt();
    let step_error = (squared_step / count).sqrt();
    let mut gradient = [0.0; PARAM_COUNT];
    for (error, grad) in [(compute_error, compute_grad), (step_error, step_grad)] {
        if error > 0.0 {
            for (sum, part) in gradient.iter_mut().zip(grad) {
                *sum += part / (count * error);
            }
        }
    }
    regularised(x, compute_error + step_error, gradient)
}

/// Adds the regularisation terms to an error and its gradient.
fn regularised(
    x: &[f64; PARAM_COUNT],
    error: f64,
    mut gradient: [f64; PARAM_COUNT],
) -> ValueAndGradient<PARAM_COUNT> {
    let overlap = x[OVERLAP];
    let mut value = error + OVERLAP_PENALTY * (overlap - 1.0).powi(2);
    gradient[OVERLAP] += 2.0 * OVERLAP_PENALTY * (overlap - 1.0);
    for fixed in [INTER_NODE, INTRA_NODE] {
        let ratio = x[fixed + 1] / x[fixed];
        value += DEGRADATION_PENALTY * ratio * ratio;
        gradient[fixed + 1] += 2.0 * DEGRADATION_PENALTY * ratio / x[fixed];
        gradient[fixed] -= 2.0 * DEGRADATION_PENALTY * ratio * ratio / x[fixed];
    }
    ValueAndGradient { value, gradient }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::goodput::LocalBatch;

    const TRUE_MODEL: ThroughputModel = ThroughputModel {
        compute_fixed_s: 0.03,
        compute_per_sample_s: 0.002,
        across_fixed_s: 0.2,
        across_per_worker_s: 0.0003,
        within_fixed_s: 0.04,
        within_per_worker_s: 0.0001,
        overlap: 1.0,
    };

    fn observe(nodes: u32, workers: u32, samples: u32) -> StepObservation {
        let compute_s = TRUE_MODEL.compute_s(f64::from(samples));
        let batch = LocalBatch {
            samples,
            accumulated: 0,
        };
        let step_s = TRUE_MODEL.iteration_s(nodes, workers, batch);
        StepObservation {
            nodes,
            workers,
            samples,
            step_s,
            synchronise_s: step_s - compute_s,
        }
    }

    /// The expected values are from SciPy 1.11 (`minimize(method="L-BFGS-B", tol=1e-5)`), which stops early on this
    /// data.
    #[test]
    fn fit_matches_scipy_l_bfgs_b() {
        let shapes = [(1, 1), (1, 2), (1, 4), (2, 8), (4, 16)];
        let observations: Vec<StepObservation> = shapes
            .iter()
            .flat_map(|&(nodes, workers)| [32, 64, 128].map(|b| observe(nodes, workers, b)))
            .collect();
        let model = fit_throughput(&observations).expect("there are observations");
        let pairs = [
            (model.compute_fixed_s, 0.029_998_96),
            (model.compute_per_sample_s, 0.002_000_011),
            (model.across_fixed_s, 0.035_535_40),
            (model.across_per_worker_s, 0.020_230_70),
            (model.within_fixed_s, 0.033_145_92),
            (model.within_per_worker_s, 0.002_758_813),
            (model.overlap, 1.208_132_9),
        ];
        for (actual, expected) in pairs {
            assert!(
                (actual / expected - 1.0f64).abs() < 1e-4,
                "{actual} is not {expected}"
            );
        }
    }

    #[test]
    fn unobserved_costs_are_zero() {
        let model = fit_throughput(&[observe(1, 1, 64)]).expect("one observation");
        assert_eq!(model.within_fixed_s, EPSILON_S);
        assert!(model.across_fixed_s < 1e-7);
        let half = TRUE_MODEL.compute_s(64.0) / 2.0;
        assert!((model.compute_fixed_s - half).abs() < 1e-9);
        assert!((model.compute_s(64.0) / TRUE_MODEL.compute_s(64.0) - 1.0).abs() < 0.02);
    }

    #[test]
    fn inter_node_cost_is_at_least_intra_node_cost() {
        let model =
            fit_throughput(&[observe(1, 1, 64), observe(1, 4, 64)]).expect("two observations");
        assert!(model.across_fixed_s >= 1.1 * model.within_fixed_s);
    }

    #[test]
    fn gradient_matches_finite_differences() {
        let points: Vec<FitPoint> = [observe(1, 1, 32), observe(1, 4, 64), observe(2, 16, 128)]
            .iter()
            .filter_map(FitPoint::from_observation)
            .collect();
        let x = [0.1, 0.01, 0.15, 0.02, 0.05, 0.01, 1.7];
        let gradient = loss(&x, &points).gradient;
        for i in 0..PARAM_COUNT {
            let mut above = x;
            let mut below = x;
            above[i] += 1e-6;
            below[i] -= 1e-6;
            let slope = (loss(&above, &points).value - loss(&below, &points).value) / 2e-6;
            let error = (slope - gradient[i]).abs();
            assert!(
                error < 1e-4 * slope.abs().max(1e-2),
                "{i}: {slope} {gradient:?}"
            );
        }
    }

    #[test]
    fn invalid_observations_are_rejected() {
        assert_eq!(fit_throughput(&[]), None);
        let mut bad = observe(1, 1, 64);
        bad.synchronise_s = bad.step_s;
        assert_eq!(fit_throughput(&[bad]), None);
        bad.step_s = f64::NAN;
        assert_eq!(fit_throughput(&[bad]), None);
    }
}
