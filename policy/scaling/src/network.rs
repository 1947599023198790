//! The network: from what is seen of a service to corrections of the band that its replicas are kept in.

use safetensors::{Dtype, SafeTensors};

use crate::random::Random;
use crate::ridge::dot;

/// Numbers that it sees.
pub const INPUTS: usize = 24;
/// Its hidden units.
pub const HIDDEN: usize = 16;
/// Where to grow to, and how far above that to keep what there is.
pub const OUTPUTS: usize = 2;
/// Weights of the hidden layer. Those of the outputs follow, which see the inputs too.
pub const FIRST: usize = HIDDEN * INPUTS;
/// All weights.
pub const WEIGHTS: usize = FIRST + OUTPUTS * (HIDDEN + INPUTS);
/// In an artifact, the tensor of a service's own weights has this before `USER/NAME`.
pub const PREFIX: &str = "scaler.";
/// The tensor in the file of the shipped weights.
pub const SHIPPED: &str = "scaler";

/// What it sees. The first input is always 1.
pub type Row = [f32; INPUTS];

/// Its weights, in one list.
#[derive(Clone, Debug, PartialEq)]
pub struct Network(pub Box<[f32; WEIGHTS]>);

fn softsign(value: f32) -> f32 {
    value / (1.0 + value.abs())
}

impl Network {
    /// One that corrects nothing.
    pub fn zeros() -> Self {
        Self(Box::new([0.0; WEIGHTS]))
    }

    /// The same, with hidden units that differ, so that it can learn.
    pub fn untrained(seed: u64) -> Self {
        let (mut network, mut random) = (Self::zeros(), Random::new(seed, 1));
        network.0[..FIRST].fill_with(|| (random.normal() / (INPUTS as f64).sqrt()) as f32);
        network
    }

    /// What `berth-train scaler` has made.
    pub fn shipped() -> Self {
        let file = include_bytes!("../scaler.safetensors");
        Self::read(file, SHIPPED).unwrap_or_else(Self::zeros)
    }

    /// A tensor of a safetensors file, if it has the right size.
    pub fn read(file: &[u8], name: &str) -> Option<Self> {
        let tensors = SafeTensors::deserialize(file).ok()?;
        let tensor = tensors.tensor(name).ok()?;
        let numbers = tensor.data().as_chunks().0.iter().copied();
        let weights: Box<[f32]> = numbers.map(f32::from_le_bytes).collect();
        let is_sound = tensor.dtype() == Dtype::F32 && weights.iter().all(|one| one.is_finite());
        weights.try_into().ok().filter(|_| is_sound).map(Self)
    }

    fn hidden(&self, row: &Row) -> [f32; HIDDEN] {
        let units = self.0.as_chunks::<INPUTS>().0;
        std::array::from_fn(|unit| {
            // In lanes, which the compiler may not do by itself.
            let mut lanes = [0.0; 8];
            for (weights, values) in
                (units[unit].as_chunks::<8>().0.iter()).zip(row.as_chunks::<8>().0)
            {
                (0..8).for_each(|at| lanes[at] += weights[at] * values[at]);
            }
            softsign(lanes.iter().sum())
        })
    }

    fn of_output(&self, output: usize) -> (&[f32], &[f32]) {
        self.0[FIRST + output * (HIDDEN + INPUTS)..][..HIDDEN + INPUTS].split_at(HIDDEN)
    }

    /// In units of the forecast's error.
    pub fn outputs(&self, row: &Row) -> [f32; OUTPUTS] {
        let hidden = self.hidden(row);
        std::array::from_fn(|output| {
            let (of_hidden, of_row) = self.of_output(output);
            dot(of_hidden, &hidden) + dot(of_row, row)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shipped_weights_are_read_and_other_bytes_are_not() {
        assert_ne!(Network::shipped(), Network::zeros());
        assert_eq!(Network::read(b"anything", SHIPPED), None);
    }
}
