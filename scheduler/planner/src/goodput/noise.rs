//! Statistical efficiency: how much progress each sample of a batch yields.
//!
//! Source: Qiao et al., OSDI 2021, section 3.1 (equations 3 to 7); the gain is that of AdaScale (Johnson et al.,
//! "AdaScale SGD: A User-Friendly Algorithm for Distributed Training", ICML 2020, section 3).

/// Gradient statistics at a job's initial batch size.
#[derive(Clone, Copy, Debug, PartialEq, serde::Serialize, serde::Deserialize)]
pub struct GradientNoise {
    /// Squared norm of the expected gradient.
    pub squared_norm: f64,
    pub variance: f64,
}

impl GradientNoise {
    /// Returns how many updates at the initial batch size equal one update at `scale` times that size: between 1 and
    /// `scale`.
    pub fn gain(&self, scale: f64) -> f64 {
        let denominator = self.variance / scale + self.squared_norm;
        if denominator > 0.0 {
            (self.variance + self.squared_norm) / denominator
        } else {
            1.0
        }
    }
}

#[cfg(test)]
mod tests {
    use super::GradientNoise;

    #[test]
    fn gain_grows_with_gradient_noise() {
        let noisy = GradientNoise {
            squared_norm: 0.0,
            variance: 2.0,
        };
        let noiseless = GradientNoise {
            squared_norm: 2.0,
            variance: 0.0,
        };
        assert_eq!(noisy.gain(8.0), 8.0);
        assert_eq!(noiseless.gain(8.0), 1.0);
        let mixed = GradientNoise {
            squared_norm: 1.0,
            variance: 1.0,
        };
        assert_eq!(mixed.gain(1.0), 1.0);
        // (1 + 1) / (1/4 + 1)
        assert!((mixed.gain(4.0) - 1.6).abs() < 1e-12);
    }

    #[test]
    fn zero_gradient_has_unit_gain() {
        let zero = GradientNoise {
            squared_norm: 0.0,
            variance: 0.0,
        };
        assert_eq!(zero.gain(4.0), 1.0);
    }
}
