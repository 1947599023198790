//! Maths functions and random distributions that are bit-identical on every machine. They use only basic arithmetic and
//! square roots, which IEEE 754 defines exactly.

use std::f64::consts::{LN_2, PI};

use crate::rng::SimRng;

/// Terms of the power series in `exp` and `ln`.
const SERIES_TERMS: u32 = 20;

pub(crate) fn sqrt(x: f64) -> f64 {
    x.sqrt()
}

/// e to the power of `x`. `x` is clamped to ±700, which is enough for durations.
pub(crate) fn exp(x: f64) -> f64 {
    let x = x.clamp(-700.0, 700.0);
    // e^x = 2^exponent * e^remainder, where the remainder is small enough for a Taylor series.
    let exponent = (x / LN_2).round();
    let remainder = x - exponent * LN_2;
    let mut sum = 1.0;
    let mut term = 1.0;
    for n in 1..=SERIES_TERMS {
        term *= remainder / f64::from(n);
        sum += term;
    }
    let step = if exponent < 0.0 { 0.5 } else { 2.0 };
    for _ in 0..exponent.abs() as u32 {
        sum *= step;
    }
    sum
}

/// Natural logarithm of a number above 0.
pub(crate) fn ln(x: f64) -> f64 {
    let mut x = x.max(f64::MIN_POSITIVE);
    let mut halvings = 0.0;
    while x > 1.5 {
        x *= 0.5;
        halvings += 1.0;
    }
    while x < 0.75 {
        x *= 2.0;
        halvings -= 1.0;
    }
    // ln x = 2 artanh((x - 1) / (x + 1))
    let ratio = (x - 1.0) / (x + 1.0);
    let square = ratio * ratio;
    let mut sum = 0.0;
    let mut power = ratio;
    for n in 0..SERIES_TERMS {
        sum += power / f64::from(2 * n + 1);
        power *= square;
    }
    2.0 * sum + halvings * LN_2
}

/// The standard normal CDF, accurate to 1e-7 (Abramowitz and Stegun, 26.2.17).
pub(crate) fn normal_cdf(x: f64) -> f64 {
    let t = 1.0 / (1.0 + 0.231_641_9 * x.abs());
    let coefficients = [
        0.319_381_530,
        -0.356_563_782,
        1.781_477_937,
        -1.821_255_978,
        1.330_274_429,
    ];
    let polynomial = coefficients
        .iter()
        .rev()
        .fold(0.0, |sum, factor| (sum + factor) * t);
    let density = exp(-0.5 * x * x) / sqrt(2.0 * PI);
    let upper_tail = density * polynomial;
    if x < 0.0 {
        upper_tail
    } else {
        1.0 - upper_tail
    }
}

/// Draws uniformly from the open interval (0, 1).
pub(crate) fn uniform(rng: &mut SimRng) -> f64 {
    // Take the midpoint of one of 2^52 equal intervals.
    ((rng.bits() >> 12) as f64 + 0.5) / (1u64 << 52) as f64
}

/// Draws from the exponential distribution with mean 1.
pub(crate) fn exponential(rng: &mut SimRng) -> f64 {
    -ln(uniform(rng))
}

/// Draws from the standard normal distribution (Marsaglia's polar method).
pub(crate) fn normal(rng: &mut SimRng) -> f64 {
    loop {
        let x = 2.0 * uniform(rng) - 1.0;
        let y = 2.0 * uniform(rng) - 1.0;
        let square = x * x + y * y;
        if square > 0.0 && square < 1.0 {
            return x * sqrt(-2.0 * ln(square) / square);
        }
    }
}

/// Draws from a Poisson distribution, approximated by a rounded normal if `mean` is at least 30.
pub(super) fn poisson(rng: &mut SimRng, mean: f64) -> u64 {
    if mean <= 0.0 {
        return 0;
    }
    if mean >= 30.0 {
        return (mean + sqrt(mean) * normal(rng)).round().max(0.0) as u64;
    }
    let mut count = 0;
    let mut elapsed = exponential(rng);
    while elapsed < mean {
        count += 1;
        elapsed += exponential(rng);
    }
    count
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn functions_match_reference_values() {
        for x in [-20.0, -1.0, -0.1, 0.0, 0.3, 1.0, 2.5, 14.0, 30.0] {
            assert!((exp(x) / f64::exp(x) - 1.0).abs() < 1e-13, "exp {x}");
        }
        for x in [1e-9, 0.2, 0.75, 1.0, 1.5, 7.0, 1e12] {
            let tolerance = 1e-13 * f64::ln(x).abs().max(1.0);
            assert!((ln(x) - f64::ln(x)).abs() < tolerance, "ln {x}");
        }
        for (x, expected) in [(0.0, 0.5), (1.96, 0.975_002_1), (-1.0, 0.158_655_25)] {
            assert!((normal_cdf(x) - expected).abs() < 1e-6, "{x}");
        }
    }

    /// Returns the sample mean, and the mean squared distance from `centre`.
    fn moments(centre: f64, draw: impl FnMut() -> f64) -> (f64, f64) {
        let samples: Vec<f64> = std::iter::repeat_with(draw).take(50_000).collect();
        let count = samples.len() as f64;
        let squares: f64 = samples.iter().map(|x| (x - centre) * (x - centre)).sum();
        (samples.iter().sum::<f64>() / count, squares / count)
    }

    #[test]
    fn distributions_have_expected_mean_and_variance() {
        let mut rng = SimRng::new(11, 3);
        let (mean, variance) = moments(0.0, || normal(&mut rng));
        assert!(mean.abs() < 0.02, "{mean}");
        assert!((variance - 1.0).abs() < 0.03, "{variance}");

        let (mean, _) = moments(1.0, || exponential(&mut rng));
        assert!((mean - 1.0).abs() < 0.02, "{mean}");

        for expected in [0.2, 4.0, 100.0] {
            let (mean, variance) = moments(expected, || poisson(&mut rng, expected) as f64);
            let is_near = |actual: f64| (actual / expected - 1.0).abs() < 0.05;
            assert!(is_near(mean), "{expected}: {mean}");
            assert!(is_near(variance), "{expected}: {variance}");
        }
    }
}
