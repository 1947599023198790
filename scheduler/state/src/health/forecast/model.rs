//! The failure forecast model: its features, their weights, and the threshold for taking a GPU out of service.
//!
//! The model is logistic. The probability that a GPU fails within a day is 1 / (1 + e^-s), where s is the bias plus
//! each feature's weight times x / (x + `half_saturation`). So no feature contributes more than its weight, and each
//! contribution is easy to see.
//!
//! **Sources.** `half_saturation` follows published limits: NVIDIA's DCGM warns from 8 PCIe replays a minute, and takes
//! NVLink checksum errors seriously only above 100 a second (`dcgm_gpu_hardware_limits.h`). `berth-sim forecast fit`
//! prints the weights, bias and threshold, bit-exactly from a seed, and a test compares them. `berth-sim forecast
//! score` evaluates them on GPUs that fail in other ways; docs/benchmarks.md has the results.

use super::trend::{FEATURE_COUNT, ForecastFeatures};

/// A warning sign that is an input of the model.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ForecastFeature {
    /// The text that follows the value in a message.
    pub description: &'static str,
    /// The value at which the feature contributes half its weight.
    pub half_saturation: f64,
}

const fn feature(description: &'static str, half_saturation: f64) -> ForecastFeature {
    ForecastFeature {
        description,
        half_saturation,
    }
}

/// The model's inputs, in the order of [`ForecastFeatures`].
pub const FEATURES: [ForecastFeature; FEATURE_COUNT] = [
    feature("memory errors corrected within an hour", 100.0),
    feature("half hours of a day with corrected memory errors", 6.0),
    feature(
        "half hours of a day with ever more corrected memory errors",
        4.0,
    ),
    feature("rows of memory replaced within a day", 1.0),
    feature("PCIe packets sent again within an hour", 480.0),
    feature("half hours of a day with PCIe packets sent again", 6.0),
    feature("NVLink errors within an hour", 10_000.0),
    feature("half hours of a day with NVLink errors", 6.0),
    feature("errors announced within a day that are no program's", 1.0),
    feature("°C more above its peers than usual", 5.0),
    feature("% of an hour slowed down by hardware", 20.0),
    feature("% slower than its peers", 10.0),
    feature("ms longer to look at than its neighbours", 100.0),
];

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ForecastWeights {
    /// The logit when all features are 0.
    pub bias: f64,
    /// The maximum contribution of each feature; never negative.
    pub features: [f64; FEATURE_COUNT],
    /// The logit from which a GPU is forecast to fail.
    pub threshold: f64,
}

/// The weights that masters use, as `berth-sim forecast fit` prints them.
pub const FITTED: ForecastWeights = ForecastWeights {
    bias: -9.542130191108068,
    features: [
        5.468975743970633,   // memory errors corrected within an hour
        0.0,                 // half hours of a day with corrected memory errors
        1.2947990748046492,  // half hours of a day with ever more corrected memory errors
        3.1618506789179075,  // rows of memory replaced within a day
        8.321431557067056,   // PCIe packets sent again within an hour
        0.42061165534060024, // half hours of a day with PCIe packets sent again
        5.707517297473233,   // NVLink errors within an hour
        1.6017087403153913,  // half hours of a day with NVLink errors
        2.0147519312735596,  // errors announced within a day that are no program's
        10.318240525308202,  // °C more above its peers than usual
        4.4813731681754945,  // % of an hour slowed down by hardware
        1.2533405840937293,  // % slower than its peers
        10.864595139791081,  // ms longer to look at than its neighbours
    ],
    threshold: -1.5544210389667208,
};

/// Maps each feature to a severity from 0 to less than 1.
pub fn severities(features: &ForecastFeatures) -> ForecastFeatures {
    std::array::from_fn(|index| {
        features[index] / (features[index] + FEATURES[index].half_saturation)
    })
}

impl ForecastWeights {
    /// Returns the log-odds of a failure within a day.
    pub fn logit(&self, features: &ForecastFeatures) -> f64 {
        let contributions = self.contributions(features);
        contributions.iter().fold(self.bias, |sum, part| sum + part)
    }

    pub(super) fn contributions(&self, features: &ForecastFeatures) -> [f64; FEATURE_COUNT] {
        let severities = severities(features);
        std::array::from_fn(|index| self.features[index] * severities[index])
    }
}
