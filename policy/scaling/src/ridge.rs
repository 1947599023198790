//! Ridge regression (Hoerl and Kennard, 1970) for several targets over the same rows, and expectile regression on top
//! of it.

/// Added to the diagonal, so that a column of zeros does not make the matrix singular.
const JITTER: f64 = 1e-9;
/// Keeps a pivot positive despite rounding errors.
const MIN_PIVOT: f64 = 1e-12;
const EXPECTILE_ITERATIONS: usize = 4;

/// The penalised Gram matrix of the rows, factored once for all targets.
pub(crate) struct RidgeSolver<const N: usize> {
    /// Lower triangle of the Cholesky factor.
    factor: [[f64; N]; N],
}

impl<const N: usize> RidgeSolver<N> {
    /// `penalty` is relative to each column's own sum of squares.
    pub(crate) fn new(rows: &[[f32; N]], penalty: f64) -> Self {
        let mut factor = [[0.0; N]; N];
        for row in rows {
            let row = row.map(f64::from);
            for (i, sums) in factor.iter_mut().enumerate() {
                for (sum, value) in sums.iter_mut().zip(&row) {
                    *sum += row[i] * value;
                }
            }
        }

        // Cholesky decomposition of the Gram matrix, in place.
        for i in 0..N {
            factor[i][i] = factor[i][i] * (1.0 + penalty) + JITTER;
            for j in 0..=i {
                let partial: f64 = (0..j).map(|k| factor[i][k] * factor[j][k]).sum();
                let residual = factor[i][j] - partial;
                factor[i][j] = if j == i {
                    residual.max(MIN_PIVOT).sqrt()
                } else {
                    residual / factor[j][j]
                };
            }
        }
        Self { factor }
    }

    /// Fits weights to `targets`. `rows` must be those passed to `new`.
    pub(crate) fn solve(&self, rows: &[[f32; N]], targets: &[f32]) -> [f32; N] {
        let mut weights = [0.0; N];
        for (row, target) in rows.iter().zip(targets) {
            for (sum, value) in weights.iter_mut().zip(row) {
                *sum += f64::from(*value) * f64::from(*target);
            }
        }

        // Forward substitution, then back substitution.
        for i in 0..N {
            let partial: f64 = (0..i).map(|k| self.factor[i][k] * weights[k]).sum();
            weights[i] = (weights[i] - partial) / self.factor[i][i];
        }
        for i in (0..N).rev() {
            let partial: f64 = (i + 1..N).map(|k| self.factor[k][i] * weights[k]).sum();
            weights[i] = (weights[i] - partial) / self.factor[i][i];
        }
        weights.map(|weight| weight as f32)
    }
}

/// Fits an expectile (Newey and Powell, 1987), where underestimates weigh `odds` times as much, by iterating from
/// `weights`.
pub(crate) fn expectile<const N: usize>(
    rows: &[[f32; N]],
    targets: &[f32],
    odds: f32,
    penalty: f64,
    mut weights: [f32; N],
) -> [f32; N] {
    for _ in 0..EXPECTILE_ITERATIONS {
        let scaled = rows.iter().zip(targets).map(|(row, target)| {
            let is_underestimate = *target > dot(&weights, row);
            // Errors are squared, so scaling a row by the root gives it a weight of `odds`.
            let scale = if is_underestimate { odds.sqrt() } else { 1.0 };
            (row.map(|value| scale * value), scale * target)
        });
        let (rows, targets): (Vec<_>, Vec<_>) = scaled.unzip();
        weights = RidgeSolver::new(&rows, penalty).solve(&rows, &targets);
    }
    weights
}

pub(crate) fn dot(a: &[f32], b: &[f32]) -> f32 {
    a.iter().zip(b).map(|(a, b)| a * b).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_is_fitted_despite_all_zero_column() {
        let rows: Vec<_> = (0..50).map(|x| [1.0, x as f32, 0.0]).collect();
        let targets: Vec<_> = rows.iter().map(|row| 3.0 + 2.0 * row[1]).collect();
        let [intercept, slope, unused] = RidgeSolver::new(&rows, 1e-9).solve(&rows, &targets);
        assert!((intercept - 3.0).abs() < 1e-3);
        assert!((slope - 2.0).abs() < 1e-3);
        assert_eq!(unused, 0.0);
    }
}
