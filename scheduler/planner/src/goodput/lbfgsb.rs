//! L-BFGS-B: minimises a smooth function of a few bounded variables by quasi-Newton steps with gradient projection.
//!
//! Source: Byrd, Lu, Nocedal and Zhu, "A limited memory algorithm for bound constrained optimization", SIAM Journal on
//! Scientific Computing 16 (1995), with the projection of Morales and Nocedal, "Remark on Algorithm 778", ACM
//! Transactions on Mathematical Software 38 (2011). With as few variables as here, the matrix that the paper keeps in
//! compact form is simply written out. The stopping, skipping and restart rules are those of L-BFGS-B 3.0, so that
//! results agree with it also where it stops early.

use std::collections::VecDeque;

use super::line_search::{LineSample, LineSearch, LineSearchAction};

/// Number of (step, gradient change) pairs kept.
const HISTORY_SIZE: usize = 10;
const MAX_ITERATIONS: usize = 500;
const MAX_LINE_SEARCH_STEPS: usize = 20;
/// The longest step of a line search that meets no bound.
const MAX_STEP: f64 = 1e10;

#[derive(Clone, Copy, Debug)]
pub(super) struct ValueAndGradient<const N: usize> {
    pub(super) value: f64,
    pub(super) gradient: [f64; N],
}

/// Lower and upper bounds per variable. Equal bounds fix a variable.
#[derive(Clone, Copy, Debug)]
pub(super) struct BoxBounds<const N: usize> {
    pub(super) low: [f64; N],
    pub(super) high: [f64; N],
}

impl<const N: usize> BoxBounds<N> {
    fn project(&self, x: [f64; N]) -> [f64; N] {
        std::array::from_fn(|i| x[i].max(self.low[i]).min(self.high[i]))
    }

    /// Returns the bound that variable `i` meets when it moves in `direction`.
    fn ahead(&self, i: usize, direction: f64) -> f64 {
        if direction > 0.0 {
            self.high[i]
        } else {
            self.low[i]
        }
    }

    /// Returns the largest multiple of `direction` by which variable `i` can move from `x`.
    fn max_step(&self, i: usize, x: f64, direction: f64) -> f64 {
        if direction < 0.0 {
            (self.low[i] - x).min(0.0) / direction
        } else if direction > 0.0 {
            (self.high[i] - x).max(0.0) / direction
        } else {
            f64::INFINITY
        }
    }
}

/// Minimises `f` starting from `x`. Stops once an iteration improves the value by at most `tolerance`, relative to the
/// larger of the value and 1, or no component of the projected gradient exceeds `tolerance`.
pub(super) fn minimise<const N: usize>(
    mut f: impl FnMut(&[f64; N]) -> ValueAndGradient<N>,
    mut x: [f64; N],
    bounds: &BoxBounds<N>,
    tolerance: f64,
) -> [f64; N] {
    x = bounds.project(x);
    let mut hessian = HessianApproximation::<N>::default();
    let mut current = f(&x);
    let mut has_moved = false;
    for _ in 0..MAX_ITERATIONS {
        if !current.value.is_finite() || projected_norm(&x, &current.gradient, bounds) <= tolerance
        {
            break;
        }
        let target = subspace_minimum(&x, &current.gradient, bounds, &hessian);
        let accepted =
            target.and_then(|z| search_towards(&mut f, &x, current, &z, bounds, !has_moved));
        let Some(accepted) = accepted else {
            // Retry once without the history, along the projected gradient.
            if hessian.pairs.is_empty() {
                break;
            }
            hessian = HessianApproximation::default();
            continue;
        };
        let decrease = current.value - accepted.at_x.value;
        let scale = current.value.abs().max(accepted.at_x.value.abs()).max(1.0);
        hessian.update(&x, &current.gradient, &accepted);
        x = accepted.x;
        current = accepted.at_x;
        has_moved = true;
        if decrease <= tolerance * scale {
            break;
        }
    }
    x
}

struct AcceptedStep<const N: usize> {
    x: [f64; N],
    at_x: ValueAndGradient<N>,
    /// The directional derivative at the start of the step, times the step length.
    descent: f64,
}

/// The recent correction pairs, and the dense BFGS matrix built from them.
struct HessianApproximation<const N: usize> {
    /// (step, gradient change), oldest first.
    pairs: VecDeque<([f64; N], [f64; N])>,
    matrix: [[f64; N]; N],
}

impl<const N: usize> Default for HessianApproximation<N> {
    fn default() -> Self {
        Self {
            pairs: VecDeque::new(),
            matrix: diagonal(1.0),
        }
    }
}

impl<const N: usize> HessianApproximation<N> {
    fn update(&mut self, x: &[f64; N], gradient: &[f64; N], accepted: &AcceptedStep<N>) {
        let step: [f64; N] = std::array::from_fn(|i| accepted.x[i] - x[i]);
        let change: [f64; N] = std::array::from_fn(|i| accepted.at_x.gradient[i] - gradient[i]);
        let curvature = dot(&step, &change);
        // A pair without clearly positive curvature would cost the matrix its positive definiteness.
        if curvature <= f64::EPSILON * -accepted.descent {
            return;
        }
        if self.pairs.len() == HISTORY_SIZE {
            self.pairs.pop_front();
        }
        self.pairs.push_back((step, change));

        // Rebuild the matrix from a scaled identity, with one BFGS update per pair.
        self.matrix = diagonal(dot(&change, &change) / curvature);
        for (step, change) in &self.pairs {
            let product = mat_vec(&self.matrix, step);
            let step_norm = dot(step, &product);
            let curvature = dot(step, change);
            for (i, row) in self.matrix.iter_mut().enumerate() {
                for (j, cell) in row.iter_mut().enumerate() {
                    *cell +=
                        change[i] * change[j] / curvature - product[i] * product[j] / step_norm;
                }
            }
        }
    }
}

/// Approximately minimises the quadratic model within the bounds: first along the projected gradient, then over the
/// variables that are free at that point. Returns `None` if the matrix is not positive definite.
fn subspace_minimum<const N: usize>(
    x: &[f64; N],
    gradient: &[f64; N],
    bounds: &BoxBounds<N>,
    hessian: &HessianApproximation<N>,
) -> Option<[f64; N]> {
    let (cauchy, free) = cauchy_point(x, gradient, bounds, &hessian.matrix);
    if hessian.pairs.is_empty() || !free.contains(&true) {
        return Some(cauchy);
    }
    let offset: [f64; N] = std::array::from_fn(|i| cauchy[i] - x[i]);
    let product = mat_vec(&hessian.matrix, &offset);
    let residual: [f64; N] = std::array::from_fn(|i| -(product[i] + gradient[i]));
    let step = cholesky_solve(&hessian.matrix, &residual, &free)?;
    let projected = bounds.project(std::array::from_fn(|i| cauchy[i] + step[i]));
    let hits_bound = (0..N)
        .any(|i| free[i] && (projected[i] == bounds.low[i] || projected[i] == bounds.high[i]));
    let slope: f64 = (0..N).map(|i| (projected[i] - x[i]) * gradient[i]).sum();
    if !hits_bound || slope <= 0.0 {
        return Some(projected);
    }
    // The projected point lies uphill, so shorten the step instead (Morales and Nocedal).
    Some(truncate_to_bounds(&cauchy, &step, &free, bounds))
}

/// Returns the point furthest along `step` that the bounds allow.
fn truncate_to_bounds<const N: usize>(
    from: &[f64; N],
    step: &[f64; N],
    free: &[bool; N],
    bounds: &BoxBounds<N>,
) -> [f64; N] {
    let mut fraction = 1.0;
    let mut limiting = None;
    for i in (0..N).filter(|&i| free[i]) {
        let max_fraction = bounds.max_step(i, from[i], step[i]);
        if max_fraction < fraction {
            fraction = max_fraction;
            limiting = Some(i);
        }
    }
    let mut point: [f64; N] = std::array::from_fn(|i| from[i] + fraction * step[i]);
    // Land exactly on the bound, despite rounding.
    if let Some(i) = limiting {
        point[i] = bounds.ahead(i, step[i]);
    }
    point
}

/// Returns the first minimum of the quadratic model along the projected gradient, and which variables are free there.
fn cauchy_point<const N: usize>(
    x: &[f64; N],
    gradient: &[f64; N],
    bounds: &BoxBounds<N>,
    matrix: &[[f64; N]; N],
) -> ([f64; N], [bool; N]) {
    let mut free = [true; N];
    let mut direction = [0.0; N];
    let mut breakpoints: Vec<(f64, usize)> = Vec::with_capacity(N);
    for i in 0..N {
        let descent = -gradient[i];
        let is_fixed = bounds.low[i] >= bounds.high[i]
            || (x[i] <= bounds.low[i] && descent <= 0.0)
            || (x[i] >= bounds.high[i] && descent >= 0.0);
        free[i] = !is_fixed;
        if is_fixed {
            continue;
        }
        direction[i] = descent;
        let breakpoint = match descent {
            d if d < 0.0 => (bounds.low[i] - x[i]) / d,
            d if d > 0.0 => (bounds.high[i] - x[i]) / d,
            _ => f64::INFINITY,
        };
        if breakpoint.is_finite() {
            breakpoints.push((breakpoint, i));
        }
    }
    breakpoints.sort_by(|(a, _), (b, _)| a.total_cmp(b));

    // Fix one variable at each breakpoint, until the minimum lies before the next.
    let mut offset = [0.0; N];
    let mut previous = 0.0;
    let mut point = *x;
    let initial_curvature = dot(&direction, &mat_vec(matrix, &direction));
    let mut best_step = step_to_minimum(gradient, &direction, &offset, matrix, initial_curvature);
    for (breakpoint, i) in breakpoints {
        if best_step < breakpoint - previous {
            break;
        }
        for j in 0..N {
            offset[j] += (breakpoint - previous) * direction[j];
        }
        previous = breakpoint;
        point[i] = bounds.ahead(i, direction[i]);
        offset[i] = point[i] - x[i];
        direction[i] = 0.0;
        free[i] = false;
        best_step = if direction.iter().all(|d| *d == 0.0) {
            0.0
        } else {
            step_to_minimum(gradient, &direction, &offset, matrix, initial_curvature)
        };
    }
    let end = previous + best_step.max(0.0);
    for j in (0..N).filter(|&j| direction[j] != 0.0) {
        point[j] = x[j] + end * direction[j];
    }
    (point, free)
}

/// Returns the step length that minimises the quadratic model along `direction`.
fn step_to_minimum<const N: usize>(
    gradient: &[f64; N],
    direction: &[f64; N],
    offset: &[f64; N],
    matrix: &[[f64; N]; N],
    initial_curvature: f64,
) -> f64 {
    let product = mat_vec(matrix, direction);
    let slope = dot(gradient, direction) + dot(offset, &product);
    let curvature = dot(direction, &product).max(f64::EPSILON * initial_curvature);
    if curvature > 0.0 {
        -slope / curvature
    } else {
        0.0
    }
}

/// Runs a line search from `x` towards `target`. Returns `None` if that direction is not downhill or the search fails.
fn search_towards<const N: usize>(
    f: &mut impl FnMut(&[f64; N]) -> ValueAndGradient<N>,
    x: &[f64; N],
    current: ValueAndGradient<N>,
    target: &[f64; N],
    bounds: &BoxBounds<N>,
    is_first: bool,
) -> Option<AcceptedStep<N>> {
    let direction: [f64; N] = std::array::from_fn(|i| target[i] - x[i]);
    let slope = dot(&current.gradient, &direction);
    if slope >= 0.0 || !slope.is_finite() {
        return None;
    }
    // The first direction is not yet scaled by any curvature, so its first trial moves a distance of at most 1.
    let (mut step, max_step) = if is_first {
        ((1.0 / dot(&direction, &direction).sqrt()).min(1.0), 1.0)
    } else {
        let limits = (0..N).map(|i| bounds.max_step(i, x[i], direction[i]));
        (1.0, limits.fold(MAX_STEP, f64::min))
    };
    if step > max_step {
        return None;
    }

    let mut search = LineSearch::new(current.value, slope, step, max_step);
    for _ in 0..MAX_LINE_SEARCH_STEPS {
        // A full step uses `target` itself, since rounding could move it off a bound.
        let point: [f64; N] = if step == 1.0 {
            *target
        } else {
            std::array::from_fn(|i| x[i] + step * direction[i])
        };
        let at_x = f(&point);
        let sample = LineSample {
            step,
            value: at_x.value,
            slope: dot(&at_x.gradient, &direction),
        };
        if !sample.value.is_finite() || !sample.slope.is_finite() {
            return None;
        }
        match search.advance(sample) {
            LineSearchAction::Accept => {
                return Some(AcceptedStep {
                    x: point,
                    at_x,
                    descent: slope * step,
                });
            }
            LineSearchAction::Try(next) => step = next,
        }
    }
    None
}

/// Returns the largest absolute component of the gradient, projected onto the bounds.
fn projected_norm<const N: usize>(x: &[f64; N], gradient: &[f64; N], bounds: &BoxBounds<N>) -> f64 {
    let components = (0..N).map(|i| {
        let component = match gradient[i] {
            g if g < 0.0 => (x[i] - bounds.high[i]).max(g),
            g => (x[i] - bounds.low[i]).min(g),
        };
        component.abs()
    });
    components.fold(0.0, f64::max)
}

/// Solves for the free variables; others stay 0. `None` unless the matrix is positive definite among them.
fn cholesky_solve<const N: usize>(
    matrix: &[[f64; N]; N],
    rhs: &[f64; N],
    free: &[bool; N],
) -> Option<[f64; N]> {
    let mut factor = [[0.0; N]; N];
    let mut solution = [0.0; N];
    for i in (0..N).filter(|&i| free[i]) {
        for j in (0..=i).filter(|&j| free[j]) {
            let inner: f64 = (0..j).map(|k| factor[i][k] * factor[j][k]).sum();
            let rest = matrix[i][j] - inner;
            if i == j {
                if rest <= 0.0 || !rest.is_finite() {
                    return None;
                }
                factor[i][i] = rest.sqrt();
            } else {
                factor[i][j] = rest / factor[j][j];
            }
        }
        let inner: f64 = (0..i).map(|k| factor[i][k] * solution[k]).sum();
        solution[i] = (rhs[i] - inner) / factor[i][i];
    }
    for i in (0..N).rev().filter(|&i| free[i]) {
        let inner: f64 = ((i + 1)..N).map(|k| factor[k][i] * solution[k]).sum();
        solution[i] = (solution[i] - inner) / factor[i][i];
    }
    Some(solution)
}

fn diagonal<const N: usize>(value: f64) -> [[f64; N]; N] {
    std::array::from_fn(|i| std::array::from_fn(|j| if i == j { value } else { 0.0 }))
}

fn mat_vec<const N: usize>(matrix: &[[f64; N]; N], vector: &[f64; N]) -> [f64; N] {
    std::array::from_fn(|i| dot(&matrix[i], vector))
}

fn dot<const N: usize>(a: &[f64; N], b: &[f64; N]) -> f64 {
    a.iter().zip(b).map(|(a, b)| a * b).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Has its minimum at (1, 1). For a given `x[0]`, it is lowest where `x[1]` is the square of that.
    fn rosenbrock(x: &[f64; 2]) -> ValueAndGradient<2> {
        let a = 1.0 - x[0];
        let b = x[1] - x[0] * x[0];
        let value = a * a + 100.0 * b * b;
        let gradient = [-2.0 * a - 400.0 * x[0] * b, 200.0 * b];
        ValueAndGradient { value, gradient }
    }

    fn assert_near(a: [f64; 2], b: [f64; 2]) {
        let is_near = (0..2).all(|i| (a[i] - b[i]).abs() < 1e-4);
        assert!(is_near, "{a:?} is not {b:?}");
    }

    const UNBOUNDED: BoxBounds<2> = BoxBounds {
        low: [f64::NEG_INFINITY; 2],
        high: [f64::INFINITY; 2],
    };

    #[test]
    fn rosenbrock_minimum_is_found() {
        let x = minimise(rosenbrock, [-1.2, 1.0], &UNBOUNDED, 1e-12);
        assert_near(x, [1.0, 1.0]);
    }

    #[test]
    fn minimum_respects_bounds() {
        let bounds = BoxBounds {
            low: [-5.0, -5.0],
            high: [0.5, 5.0],
        };
        let x = minimise(rosenbrock, [-1.2, 1.0], &bounds, 1e-12);
        assert_near(x, [0.5, 0.25]);

        let bounds = BoxBounds {
            low: [1.5, 0.0],
            high: [3.0, f64::INFINITY],
        };
        let x = minimise(rosenbrock, [2.0, 0.0], &bounds, 1e-12);
        assert_near(x, [1.5, 2.25]);
    }

    #[test]
    fn variable_with_equal_bounds_is_fixed() {
        let bounds = BoxBounds {
            low: [2.0, -10.0],
            high: [2.0, 10.0],
        };
        assert_near(minimise(rosenbrock, [0.0, 0.0], &bounds, 1e-12), [2.0, 4.0]);
    }

    #[test]
    fn nan_objective_returns_starting_point() {
        let nan = ValueAndGradient {
            value: f64::NAN,
            gradient: [0.0; 2],
        };
        let x = minimise(|_| nan, [1.0, 2.0], &UNBOUNDED, 1e-5);
        assert_eq!(x, [1.0, 2.0]);
    }
}
