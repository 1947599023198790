//! `learned-packing`: the place whose loss costs the cluster least, by a learned measure of what nodes are still good for.
//!
//! What is free on a node is worth the weighted sum of its [`features`](super::features). A worker goes where that falls least or grows most,
//! and a part of a GPU to the GPU of that node with the best score. Scores are whole: places that are equal to a
//! twenty-fifth of a GPU are equal, and the first of them wins, which keeps the rest of the cluster free.
//!
//! The weights were found by `berth-train packing`, which fills a cluster with recorded workloads again and again. With a
//! weight of -1 for `fragmented` alone this is `fgd` to within its rounding.

use std::collections::BTreeMap;

use berth_planner::policy::View;
use rand_chacha::ChaCha8Rng;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::cluster::{Fleet, Scale};
use super::features::{COUNT, NUMBERS, Outlook};
use super::node::Seat;
use super::packer::Rule;
use super::request::Ask;
use super::workload::Typical;
use crate::options::{NameError, Options};

/// The weights that come with the program.
const SHIPPED: &[u8] = include_bytes!("learned.json");
/// Scores of one GPU's worth.
const FINENESS: f32 = 25.0;
/// Score of a node without GPUs for a worker that needs none: beyond what any loss or gain of GPUs can come to.
const NO_GPU_AT_STAKE: i32 = 1_000_000;

/// What the numbers of an [`features`](super::features) are worth, in GPUs.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Weights(pub [f32; COUNT]);

/// A file of weights that does not hold.
#[derive(Debug, Error)]
pub enum WeightsError {
    /// No JSON, or not of this kind.
    #[error("invalid packing weights: {0}; hint: berth-train packing writes them")]
    Unreadable(#[from] serde_json::Error),
    /// The names are others.
    #[error(
        "the weights for packing are {found}, and this binary has {wanted}; hint: train them again"
    )]
    Names {
        /// What there is.
        found: String,
        /// What there should be.
        wanted: String,
    },
}

/// Weights as a file has them.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    /// The command that makes them again.
    recipe: String,
    /// What they were measured to do.
    results: String,
    weights: BTreeMap<String, f32>,
}

impl Weights {
    /// Those that come with the program.
    pub fn shipped() -> Self {
        Self::read(SHIPPED).expect("a test reads them")
    }

    /// Reads a file.
    ///
    /// # Errors
    /// If it is none, or has weights for other numbers.
    pub fn read(file: &[u8]) -> Result<Self, WeightsError> {
        let File { weights, .. } = serde_json::from_slice(file)?;
        let found = NUMBERS.map(|(name, _)| weights.get(name).copied().filter(|w| w.is_finite()));
        if weights.len() != COUNT || found.contains(&None) {
            let found: Vec<&str> = weights.keys().map(String::as_str).collect();
            return Err(WeightsError::Names {
                found: found.join(", "),
                wanted: NUMBERS.map(|(name, _)| name).join(", "),
            });
        }
        Ok(Self(found.map(Option::unwrap_or_default)))
    }

    /// The file, with the command that makes them again and what they were measured to do.
    pub fn write(&self, recipe: String, results: String) -> String {
        let names = NUMBERS.iter().map(|(name, _)| (*name).to_owned());
        let file = File {
            recipe,
            results,
            weights: names.zip(self.0).collect(),
        };
        serde_json::to_string_pretty(&file).expect("strings and numbers are JSON") + "\n"
    }
}

/// The learned rule.
#[derive(Clone, Debug)]
pub struct LearnedPacking {
    weights: Weights,
    typical: Typical,
    outlook: Outlook,
}

impl LearnedPacking {
    /// By these weights.
    pub fn new(weights: Weights, typical: Typical) -> Self {
        Self {
            weights,
            typical,
            outlook: Outlook::default(),
        }
    }

    /// With settings: `weights` (a file; without it, those that come with the program).
    ///
    /// # Errors
    /// If it does not hold.
    pub fn with(options: &mut Options) -> Result<Self, NameError> {
        let weights = options.file("weights", Weights::read)?;
        let weights = weights.unwrap_or_else(Weights::shipped);
        Ok(Self::new(weights, options.typical()))
    }

    /// What a seat is worth with so much free.
    fn worth(&self, seat: &Seat, millicpu: u32, gpus: &[u32]) -> f32 {
        let parts = seat.parts.iter().map(|part| {
            let numbers = self.outlook.numbers(seat, part, millicpu, gpus);
            let each = numbers.iter().zip(&self.weights.0);
            each.map(|(number, weight)| number * weight).sum::<f32>()
        });
        parts.sum()
    }

    fn best(&self, seat: &Seat, ask: &Ask) -> (i32, Vec<u16>) {
        if ask.gpus == 0 && seat.gpus.is_empty() {
            return (NO_GPU_AT_STAKE, Vec::new());
        }
        let before = self.worth(seat, seat.millicpu, &seat.gpus);
        seat.best_gpus(ask, |free| {
            let after = self.worth(seat, seat.millicpu - ask.millicpu, free);
            ((after - before) * FINENESS).round() as i32
        })
    }
}

impl Rule for LearnedPacking {
    fn name(&self) -> &'static str {
        "learned-packing"
    }

    fn observe(&mut self, view: &View, fleet: &Fleet) -> bool {
        let is_known = self.outlook.covers(fleet);
        let Some(workload) = self.typical.renew(&view.state, is_known) else {
            return false;
        };
        self.outlook = Outlook::new(&workload, fleet);
        true
    }

    fn score(&self, seat: &Seat, ask: &Ask, _scale: Scale) -> i32 {
        self.best(seat, ask).0
    }

    fn gpus(&self, seat: &Seat, ask: &Ask, _rng: &mut ChaCha8Rng) -> Vec<u16> {
        self.best(seat, ask).1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn weights_are_read_as_written_and_others_refused() {
        let shipped = Weights::shipped();
        let file = shipped.write("again".into(), "better".into());
        assert_eq!(Weights::read(file.as_bytes()).expect("as written"), shipped);
        let other = file.replace("leftover", "remains");
        let error = Weights::read(other.as_bytes()).expect_err("another name");
        assert!(error.to_string().contains("remains"), "{error}");
        assert!(Weights::read(&file.as_bytes()[1..]).is_err());
        assert!(Weights::read(file.replace("-", "-1e99").as_bytes()).is_err());
    }
}
