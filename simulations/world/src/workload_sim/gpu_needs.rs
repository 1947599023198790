//! What jobs do to the GPUs that they hold.

use std::collections::BTreeMap;

use berth_types::JobSpec;

use crate::rng::Dice;

/// Deciles of the utilisation of GPUs at work in Philly, in percent. Source: Hu et al., NSDI 2024, AcmeTrace, CC-BY-4.0.
const DECILES: [f64; 11] = [
    1.0, 20.0, 40.0, 54.0, 68.0, 82.0, 91.0, 96.0, 99.0, 100.0, 100.0,
];

/// Of a job that has its GPUs to itself, each from 0 to 1.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct GpuNeed {
    /// The share of the time with a kernel running.
    pub utilisation: f64,
    /// The share of their memory.
    pub memory: f64,
}

/// By family: the job's label `family`, or else its name.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct GpuNeeds(pub BTreeMap<String, GpuNeed>);

/// What the twin takes for a job's family.
pub fn family(spec: &JobSpec) -> &str {
    spec.labels.get("family").unwrap_or(&spec.name)
}

impl GpuNeeds {
    /// For a family that is not listed it is drawn, by its user and its letters. Memory is then made up: from 10 to 90 %.
    pub fn of(&self, spec: &JobSpec) -> GpuNeed {
        self.0.get(family(spec)).copied().unwrap_or_else(|| {
            let letters = spec
                .user
                .bytes()
                .chain(family(spec).bytes().filter(u8::is_ascii_alphabetic));
            let mut dice = Dice::new(
                letters.fold(0, |seed: u64, byte| {
                    seed.wrapping_mul(257) ^ u64::from(byte)
                }),
                0,
            );
            let (decile, part) = (
                dice.between(0, 9) as usize,
                dice.between(0, 100) as f64 / 100.0,
            );
            GpuNeed {
                utilisation: (DECILES[decile] * (1.0 - part) + DECILES[decile + 1] * part) / 100.0,
                memory: dice.between(10, 90) as f64 / 100.0,
            }
        })
    }
}

impl GpuNeed {
    /// The share of its speed that it keeps beside another, if their kernels take turns.
    pub(super) fn speed_beside(self, other: GpuNeed) -> f64 {
        1.0 / (self.utilisation + other.utilisation).max(1.0)
    }
}
