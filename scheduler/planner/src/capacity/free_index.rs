//! Orders nodes by their number of free GPUs.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

/// A sorted set of (completely free GPUs, node index).
///
/// Each trial allocation moves a node. Storing 64 neighbouring nodes as one bitmap makes most moves a bit flip.
#[derive(Clone, Debug, Default)]
pub(crate) struct NodesByFreeGpus {
    /// Non-empty bitmaps, keyed by free GPUs and the node index of their lowest bit.
    bitmaps: BTreeMap<(u16, u32), u64>,
}

impl NodesByFreeGpus {
    pub(crate) fn insert(&mut self, free_gpus: u16, node_index: u32) {
        let bit = node_index % u64::BITS;
        *self
            .bitmaps
            .entry((free_gpus, node_index - bit))
            .or_default() |= 1 << bit;
    }

    pub(crate) fn remove(&mut self, free_gpus: u16, node_index: u32) {
        let bit = node_index % u64::BITS;
        if let Entry::Occupied(mut bitmap) = self.bitmaps.entry((free_gpus, node_index - bit)) {
            *bitmap.get_mut() &= !(1 << bit);
            if *bitmap.get() == 0 {
                bitmap.remove();
            }
        }
    }

    pub(crate) fn max_free_gpus(&self) -> Option<u16> {
        let ((free_gpus, _), _) = self.bitmaps.last_key_value()?;
        Some(*free_gpus)
    }

    /// Returns the entries with at least `min_free_gpus`, in ascending order.
    pub(crate) fn at_least(&self, min_free_gpus: u16) -> impl Iterator<Item = (u16, u32)> {
        let bitmaps = self.bitmaps.range((min_free_gpus, 0)..);
        bitmaps.flat_map(|(&(free_gpus, first), &bitmap)| {
            set_bits(bitmap).map(move |bit| (free_gpus, first + bit))
        })
    }
}

/// Returns the positions of the bits that are set, lowest first.
fn set_bits(mut bitmap: u64) -> impl Iterator<Item = u32> {
    std::iter::from_fn(move || {
        if bitmap == 0 {
            return None;
        }
        let bit = bitmap.trailing_zeros();
        bitmap ^= 1 << bit;
        Some(bit)
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand_chacha::ChaCha8Rng;
    use rand_chacha::rand_core::{Rng, SeedableRng};

    use super::*;

    #[test]
    fn index_matches_a_sorted_set() {
        let mut rng = ChaCha8Rng::seed_from_u64(1);
        let mut index = NodesByFreeGpus::default();
        let mut expected = BTreeSet::new();
        for _ in 0..2_000 {
            let free_gpus = (rng.next_u32() % 3) as u16;
            // Indexes 62 to 65 straddle the boundary between two bitmaps.
            let node_index = 62 + rng.next_u32() % 4;
            if expected.remove(&(free_gpus, node_index)) {
                index.remove(free_gpus, node_index);
            } else {
                expected.insert((free_gpus, node_index));
                index.insert(free_gpus, node_index);
            }
            assert!(index.at_least(1).eq(expected.range((1, 0)..).copied()));
            assert_eq!(
                index.max_free_gpus(),
                expected.last().map(|(gpus, _)| *gpus)
            );
        }
    }
}
