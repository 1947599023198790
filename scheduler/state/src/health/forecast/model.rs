//! The parameters: what each clue weighs, and from which sum on a GPU is left.
//!
//! A logistic model: the chance that a GPU breaks within a day is 1 / (1 + e^-s), where s is `BIAS` plus the weight of
//! each clue times x / (x + half). So no clue can say more than its weight, however large it gets, and which ones spoke is
//! plain to see.
//!
//! **Where the numbers come from.** `half` is from what is published: NVIDIA's DCGM warns from 8 PCIe replays a minute on,
//! and takes NVLink checksum errors seriously at rates above 100 a second only (`dcgm_gpu_hardware_limits.h`). Weights, bias
//! and threshold are printed by `berth-sim forecast fit`, which makes them from a seed to the bit; a test holds them equal.
//! How good they are on GPUs that fail in other ways says `berth-sim forecast score`; docs/benchmarks.md has the figures.

use super::trend::{CLUES as COUNT, Clues};

/// Something that speaks against a GPU.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Clue {
    /// What is counted, as it follows a number.
    pub what: &'static str,
    /// How much of it is half as bad as it gets.
    pub half: f64,
}

const fn clue(what: &'static str, half: f64) -> Clue {
    Clue { what, half }
}

/// All clues.
pub const CLUES: [Clue; COUNT] = [
    clue("memory errors corrected within an hour", 100.0),
    clue("half hours of a day with corrected memory errors", 6.0),
    clue(
        "half hours of a day with ever more corrected memory errors",
        4.0,
    ),
    clue("rows of memory replaced within a day", 1.0),
    clue("PCIe packets sent again within an hour", 480.0),
    clue("half hours of a day with PCIe packets sent again", 6.0),
    clue("NVLink errors within an hour", 10_000.0),
    clue("half hours of a day with NVLink errors", 6.0),
    clue("errors announced within a day that are no program's", 1.0),
    clue("°C more above its peers than usual", 5.0),
    clue("% of an hour slowed down by hardware", 20.0),
    clue("% slower than its peers", 10.0),
    clue("ms longer to look at than its neighbours", 100.0),
];

/// Weights, by clue.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Weights {
    /// Without any clue.
    pub bias: f64,
    /// At most, by clue; never less than 0.
    pub clues: [f64; COUNT],
    /// A GPU is left from this sum on.
    pub threshold: f64,
}

/// The weights that masters use, as `berth-sim forecast fit` prints them.
pub const FITTED: Weights = Weights {
    bias: -9.542130191108068,
    clues: [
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

/// How bad each clue is, from 0 to less than 1.
pub fn severities(clues: &Clues) -> Clues {
    std::array::from_fn(|at| clues[at] / (clues[at] + CLUES[at].half))
}

impl Weights {
    /// What the clues sum up to.
    pub fn sum(&self, clues: &Clues) -> f64 {
        let parts = self.parts(clues);
        parts.iter().fold(self.bias, |sum, part| sum + part)
    }

    /// What each clue adds.
    pub(super) fn parts(&self, clues: &Clues) -> [f64; COUNT] {
        let severities = severities(clues);
        std::array::from_fn(|at| self.clues[at] * severities[at])
    }
}
