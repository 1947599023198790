//! A line search that meets the strong Wolfe conditions.
//!
//! Source: Moré and Thuente, "Line search algorithms with guaranteed sufficient decrease", ACM Transactions on
//! Mathematical Software 20 (1994), sections 2 to 4, with the constants that L-BFGS-B 3.0 uses.

/// The constant of the sufficient decrease (Armijo) condition.
const DECREASE_TOLERANCE: f64 = 1e-3;
/// The constant of the curvature condition: the slope must shrink to this fraction.
const CURVATURE_TOLERANCE: f64 = 0.9;
/// The relative interval width at which the search stops.
const MIN_RELATIVE_WIDTH: f64 = 0.1;
/// Bounds on the extrapolation factor while no minimum is bracketed.
const MIN_EXTRAPOLATION: f64 = 1.1;
const MAX_EXTRAPOLATION: f64 = 4.0;
/// A bracketing interval must shrink to this fraction within two steps. One step may cover at most this fraction of it.
const SHRINK_FACTOR: f64 = 0.66;

/// The function's value and slope at one step length.
#[derive(Clone, Copy, Debug)]
pub(super) struct LineSample {
    pub(super) step: f64,
    pub(super) value: f64,
    pub(super) slope: f64,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum LineSearchAction {
    /// Evaluate the function at this step length.
    Try(f64),
    /// The last step meets the conditions or cannot be improved.
    Accept,
}

#[derive(Debug)]
pub(super) struct LineSearch {
    start: LineSample,
    max_step: f64,
    /// True once a minimum is known to lie between `best` and `other`.
    bracketed: bool,
    /// True until a step has both sufficient decrease and a non-negative slope.
    is_first_stage: bool,
    /// The ends of the search interval. `best` has the lower value.
    best: LineSample,
    other: LineSample,
    /// The lowest and highest step to try next.
    bounds: (f64, f64),
    width: f64,
    previous_width: f64,
}

impl LineSearch {
    /// Starts a search from a point with this value and (negative) slope. The caller evaluates `step` first.
    pub(super) fn new(value: f64, slope: f64, step: f64, max_step: f64) -> Self {
        let start = LineSample {
            step: 0.0,
            value,
            slope,
        };
        Self {
            start,
            max_step,
            bracketed: false,
            is_first_stage: true,
            best: start,
            other: start,
            bounds: (0.0, step + MAX_EXTRAPOLATION * step),
            width: max_step,
            previous_width: 2.0 * max_step,
        }
    }

    /// Takes the sample at the requested step and returns what to do next.
    pub(super) fn advance(&mut self, trial: LineSample) -> LineSearchAction {
        let descent = DECREASE_TOLERANCE * self.start.slope;
        let threshold = self.start.value + trial.step * descent;
        if self.is_first_stage && trial.value <= threshold && trial.slope >= 0.0 {
            self.is_first_stage = false;
        }
        let at_max =
            trial.step == self.max_step && trial.value <= threshold && trial.slope <= descent;
        let at_min = trial.step == 0.0 && (trial.value > threshold || trial.slope >= descent);
        let converged = trial.value <= threshold
            && trial.slope.abs() <= CURVATURE_TOLERANCE * -self.start.slope;
        if self.is_exhausted(trial.step) || at_max || at_min || converged {
            return LineSearchAction::Accept;
        }
        // The first stage works on the function minus the line of sufficient decrease.
        let slope_offset =
            if self.is_first_stage && trial.value <= self.best.value && trial.value > threshold {
                descent
            } else {
                0.0
            };
        let step = self.interpolate(trial, slope_offset);
        self.narrow(step)
    }

    /// True if `step` lies outside the bracketing interval, or the interval is too narrow to go on.
    fn is_exhausted(&self, step: f64) -> bool {
        let (low, high) = self.bounds;
        self.bracketed && (step <= low || step >= high || high - low <= MIN_RELATIVE_WIDTH * high)
    }

    /// Runs [`next_trial_step`] on the function minus a line of slope `slope_offset`.
    fn interpolate(&mut self, trial: LineSample, slope_offset: f64) -> f64 {
        let shift = |s: LineSample, offset: f64| LineSample {
            step: s.step,
            value: s.value - s.step * offset,
            slope: s.slope - offset,
        };
        let mut best = shift(self.best, slope_offset);
        let mut other = shift(self.other, slope_offset);
        let trial = shift(trial, slope_offset);
        let step = next_trial_step(
            &mut best,
            &mut other,
            trial,
            &mut self.bracketed,
            self.bounds,
        );
        self.best = shift(best, -slope_offset);
        self.other = shift(other, -slope_offset);
        step
    }

    /// Updates the bounds and safeguards `step`, bisecting instead if the interval shrinks too slowly.
    fn narrow(&mut self, mut step: f64) -> LineSearchAction {
        let best = self.best.step;
        let other = self.other.step;
        if self.bracketed {
            if (other - best).abs() >= SHRINK_FACTOR * self.previous_width {
                step = best + 0.5 * (other - best);
            }
            self.previous_width = self.width;
            self.width = (other - best).abs();
            self.bounds = (best.min(other), best.max(other));
        } else {
            let distance = step - best;
            self.bounds = (
                step + MIN_EXTRAPOLATION * distance,
                step + MAX_EXTRAPOLATION * distance,
            );
        }
        let step = step.max(0.0).min(self.max_step);
        LineSearchAction::Try(if self.is_exhausted(step) { best } else { step })
    }
}

/// Chooses the next step from the interval's ends and the latest sample, and updates the ends. The cases are those of
/// section 4 of the paper.
fn next_trial_step(
    best: &mut LineSample,
    other: &mut LineSample,
    trial: LineSample,
    bracketed: &mut bool,
    (low, high): (f64, f64),
) -> f64 {
    let slope_flips = trial.slope * (best.slope / best.slope.abs()) < 0.0;
    let next = if trial.value > best.value {
        // Case 1: the value has risen.
        *bracketed = true;
        let cubic = cubic_from_best(*best, trial);
        let span = trial.step - best.step;
        let fall = (best.value - trial.value) / span + best.slope;
        let quadratic = best.step + best.slope / fall / 2.0 * span;
        if (cubic - best.step).abs() < (quadratic - best.step).abs() {
            cubic
        } else {
            cubic + (quadratic - cubic) / 2.0
        }
    } else if slope_flips {
        // Case 2: the slope has changed its sign.
        *bracketed = true;
        farther_step(trial, cubic_from_trial(trial, *best), secant(trial, *best))
    } else if trial.slope.abs() < best.slope.abs() {
        // Case 3: the slope has flattened.
        step_for_shrinking_slope(*best, *other, trial, *bracketed, (low, high))
    } else if *bracketed {
        // Case 4, with the branches below: the slope is at least as steep as before.
        cubic_from_trial(trial, *other)
    } else if trial.step > best.step {
        high
    } else {
        low
    };

    if trial.value > best.value {
        *other = trial;
    } else {
        if slope_flips {
            *other = *best;
        }
        *best = trial;
    }
    next
}

/// Chooses the step when the slope keeps its sign and shrinks. The cubic may have no minimum ahead, so the secant step
/// is also considered.
fn step_for_shrinking_slope(
    best: LineSample,
    other: LineSample,
    trial: LineSample,
    bracketed: bool,
    (low, high): (f64, f64),
) -> f64 {
    let span = best.step - trial.step;
    let (theta, scale, discriminant) = cubic_terms(best, trial);
    let mut gamma = scale * discriminant.max(0.0).sqrt();
    if trial.step > best.step {
        gamma = -gamma;
    }
    let ratio = (gamma - trial.slope + theta) / (gamma + (best.slope - trial.slope) + gamma);
    let cubic = if ratio < 0.0 && gamma != 0.0 {
        trial.step + ratio * span
    } else if trial.step > best.step {
        high
    } else {
        low
    };
    let secant = secant(trial, best);
    if bracketed {
        let next = if (cubic - trial.step).abs() < (secant - trial.step).abs() {
            cubic
        } else {
            secant
        };
        let limit = trial.step + SHRINK_FACTOR * (other.step - trial.step);
        return if trial.step > best.step {
            next.min(limit)
        } else {
            next.max(limit)
        };
    }
    farther_step(trial, cubic, secant).max(low).min(high)
}

fn farther_step(trial: LineSample, cubic: f64, secant: f64) -> f64 {
    if (cubic - trial.step).abs() > (secant - trial.step).abs() {
        cubic
    } else {
        secant
    }
}

fn secant(trial: LineSample, best: LineSample) -> f64 {
    trial.step + trial.slope / (trial.slope - best.slope) * (best.step - trial.step)
}

/// Returns theta, a scale and the scaled discriminant, from which the cubic through two samples is minimised.
fn cubic_terms(a: LineSample, b: LineSample) -> (f64, f64, f64) {
    let theta = 3.0 * (a.value - b.value) / (b.step - a.step) + a.slope + b.slope;
    let scale = theta.abs().max(a.slope.abs()).max(b.slope.abs());
    let discriminant = (theta / scale).powi(2) - a.slope / scale * (b.slope / scale);
    (theta, scale, discriminant)
}

/// Returns the minimiser of the cubic through both samples, where `trial` has the higher value.
fn cubic_from_best(best: LineSample, trial: LineSample) -> f64 {
    let (theta, scale, discriminant) = cubic_terms(best, trial);
    let mut gamma = scale * discriminant.sqrt();
    if trial.step < best.step {
        gamma = -gamma;
    }
    let ratio = (gamma - best.slope + theta) / (gamma - best.slope + gamma + trial.slope);
    best.step + ratio * (trial.step - best.step)
}

/// Returns the minimiser of the cubic through both samples, computed relative to `trial`.
fn cubic_from_trial(trial: LineSample, other: LineSample) -> f64 {
    let (theta, scale, discriminant) = cubic_terms(other, trial);
    let mut gamma = scale * discriminant.sqrt();
    if trial.step > other.step {
        gamma = -gamma;
    }
    let ratio = (gamma - trial.slope + theta) / (gamma - trial.slope + gamma + other.slope);
    trial.step + ratio * (other.step - trial.step)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Searches `f`, which gives a value and a slope. Returns the accepted step and the number of evaluations.
    fn run_search(f: impl Fn(f64) -> (f64, f64), first_step: f64, max_step: f64) -> (f64, usize) {
        let (value, slope) = f(0.0);
        let mut search = LineSearch::new(value, slope, first_step, max_step);
        let mut step = first_step;
        for evaluations in 1..50 {
            let (value, slope) = f(step);
            match search.advance(LineSample { step, value, slope }) {
                LineSearchAction::Accept => return (step, evaluations),
                LineSearchAction::Try(next) => step = next,
            }
        }
        panic!("the search did not terminate");
    }

    #[test]
    fn step_on_parabola_meets_wolfe_conditions() {
        let f = |x: f64| ((x - 3.0).powi(2), 2.0 * (x - 3.0));
        for first_step in [0.001, 1.0, 100.0] {
            let (step, evaluations) = run_search(f, first_step, 1e10);
            let (start_value, start_slope) = f(0.0);
            let (value, slope) = f(step);
            assert!(value < start_value);
            assert!(slope.abs() <= CURVATURE_TOLERANCE * start_slope.abs());
            assert!(evaluations < 12, "{evaluations} tries from {first_step}");
        }
    }

    #[test]
    fn decreasing_function_reaches_max_step() {
        let (step, _) = run_search(|x| (-x, -1.0), 1.0, 7.0);
        assert_eq!(step, 7.0);
    }

    #[test]
    fn non_smooth_function_is_decreased() {
        let f = |x: f64| ((x - 2.0).abs(), (x - 2.0).signum());
        let (step, _) = run_search(f, 10.0, 1e10);
        let (value, _) = f(step);
        assert!(value < 2.0);
    }
}
