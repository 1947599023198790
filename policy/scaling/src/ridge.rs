//! Least squares with a penalty on large weights (Hoerl and Kennard, 1970), for several targets of the same rows.

/// The rows' products, factored once.
pub(crate) struct Ridge<const N: usize> {
    /// Lower triangle of the Cholesky factor.
    factor: [[f64; N]; N],
}

impl<const N: usize> Ridge<N> {
    /// `penalty` is relative to each column's own sum of squares.
    pub(crate) fn of(rows: &[[f32; N]], penalty: f64) -> Self {
        let mut factor = [[0.0; N]; N];
        for row in rows {
            let row = row.map(f64::from);
            for (at, sums) in factor.iter_mut().enumerate() {
                for (sum, other) in sums.iter_mut().zip(&row) {
                    *sum += row[at] * other;
                }
            }
        }
        for at in 0..N {
            factor[at][at] = factor[at][at] * (1.0 + penalty) + 1e-9;
            for other in 0..=at {
                let known: f64 = (0..other).map(|k| factor[at][k] * factor[other][k]).sum();
                let rest = factor[at][other] - known;
                factor[at][other] = match other == at {
                    true => rest.max(1e-12).sqrt(),
                    false => rest / factor[other][other],
                };
            }
        }
        Self { factor }
    }

    /// The weights for a target of each row.
    pub(crate) fn solve(&self, rows: &[[f32; N]], targets: &[f32]) -> [f32; N] {
        let mut weights = [0.0; N];
        for (row, target) in rows.iter().zip(targets) {
            for (sum, value) in weights.iter_mut().zip(row) {
                *sum += f64::from(*value) * f64::from(*target);
            }
        }
        for at in 0..N {
            let known: f64 = (0..at).map(|k| self.factor[at][k] * weights[k]).sum();
            weights[at] = (weights[at] - known) / self.factor[at][at];
        }
        for at in (0..N).rev() {
            let known: f64 = (at + 1..N).map(|k| self.factor[k][at] * weights[k]).sum();
            weights[at] = (weights[at] - known) / self.factor[at][at];
        }
        weights.map(|weight| weight as f32)
    }
}

/// Weights whose errors count `odds` times as much where they are too low: an expectile (Newey and Powell, 1987), found from `weights`.
pub(crate) fn expectile<const N: usize>(
    rows: &[[f32; N]],
    targets: &[f32],
    (odds, penalty): (f32, f64),
    mut weights: [f32; N],
) -> [f32; N] {
    for _ in 0..4 {
        let scaled = rows.iter().zip(targets).map(|(row, target)| {
            let scale = if *target > dot(&weights, row) {
                odds.sqrt()
            } else {
                1.0
            };
            (row.map(|value| scale * value), scale * target)
        });
        let (rows, targets): (Vec<_>, Vec<_>) = scaled.unzip();
        weights = Ridge::of(&rows, penalty).solve(&rows, &targets);
    }
    weights
}

pub(crate) fn dot(one: &[f32], other: &[f32]) -> f32 {
    one.iter().zip(other).map(|(one, other)| one * other).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_is_found_beside_a_column_that_says_nothing() {
        let rows = Vec::from_iter((0..50).map(|x| [1.0, x as f32, 0.0]));
        let targets = Vec::from_iter(rows.iter().map(|row| 3.0 + 2.0 * row[1]));
        let [base, slope, none] = Ridge::of(&rows, 1e-9).solve(&rows, &targets);
        assert!((base - 3.0).abs() < 1e-3 && (slope - 2.0).abs() < 1e-3 && none == 0.0);
    }
}
