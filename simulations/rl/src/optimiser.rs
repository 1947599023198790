//! Adam (Kingma and Ba, 2015), with adaptive gradient clipping.

const BETA_1: f32 = 0.8;
const BETA_2: f32 = 0.99;
const EPSILON: f32 = 1e-8;
/// The step by which the estimate of the median gradient norm follows each gradient.
const MEDIAN_STEP: f32 = 1.02;

#[derive(Clone, Debug, Default)]
pub(crate) struct Adam {
    mean: Vec<f32>,
    square: Vec<f32>,
    steps: i32,
    median_norm: Option<f32>,
}

impl Adam {
    /// Descends along `gradient`, clipped to `max_norm` times the median norm so far. Bursts of submissions give the
    /// norm a heavy tail.
    pub(crate) fn step(
        &mut self,
        parameters: &mut [f32],
        gradient: &[f32],
        rate: f32,
        max_norm: f32,
    ) {
        let norm = gradient
            .iter()
            .map(|slope| slope * slope)
            .sum::<f32>()
            .sqrt();
        if !norm.is_normal() {
            return;
        }
        let median = self.median_norm.get_or_insert(norm);
        *median *= if norm > *median {
            MEDIAN_STEP
        } else {
            1.0 / MEDIAN_STEP
        };
        let scale = (max_norm * *median / norm).min(1.0);
        self.mean.resize(parameters.len(), 0.0);
        self.square.resize(parameters.len(), 0.0);
        self.steps = self.steps.saturating_add(1);
        let [mean_bias, square_bias] = [BETA_1, BETA_2].map(|beta| 1.0 - beta.powi(self.steps));
        for (index, parameter) in parameters.iter_mut().enumerate() {
            let slope = scale * gradient[index];
            self.mean[index] += (1.0 - BETA_1) * (slope - self.mean[index]);
            self.square[index] += (1.0 - BETA_2) * (slope * slope - self.square[index]);
            *parameter -= rate * self.mean[index]
                / mean_bias
                / ((self.square[index] / square_bias).sqrt() + EPSILON);
        }
    }
}
