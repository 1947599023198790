//! The simulators' only source of randomness: seeded ChaCha streams, drawn as integers.

use std::ops::RangeInclusive;

use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};

/// A deterministic random number generator. Streams of one seed are independent, so that an extra draw for the network
/// does not change the workload.
#[derive(Clone, Debug)]
pub(crate) struct SimRng {
    rng: ChaCha8Rng,
}

impl SimRng {
    pub(crate) fn new(seed: u64, stream: u64) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        rng.set_stream(stream);
        Self { rng }
    }

    /// 64 random bits.
    pub(crate) fn bits(&mut self) -> u64 {
        self.rng.next_u64()
    }

    /// A number in `low..=high`.
    pub(crate) fn between(&mut self, low: u64, high: u64) -> u64 {
        debug_assert!(low <= high, "the range is empty");
        let span = u128::from(high.saturating_sub(low)) + 1;
        // Read the bits as a fraction in [0, 1), and scale it to the span.
        let scaled = (u128::from(self.bits()) * span) >> 64;
        low + u64::try_from(scaled).expect("the offset is less than the span")
    }

    pub(crate) fn in_range(&mut self, range: RangeInclusive<u64>) -> u64 {
        self.between(*range.start(), *range.end())
    }

    /// A random index below `len`, or 0 if `len` is 0.
    pub(crate) fn index(&mut self, len: usize) -> usize {
        let last = (len as u64).saturating_sub(1);
        usize::try_from(self.between(0, last)).expect("the index is at most `len`")
    }

    /// True in `per_mille` of 1000 cases. A chance of 0 draws nothing, and so leaves the stream unchanged.
    pub(crate) fn chance(&mut self, per_mille: u32) -> bool {
        per_mille > 0 && self.between(0, 999) < u64::from(per_mille)
    }

    /// One of `items`, if there are any.
    pub(crate) fn pick<T: Clone>(&mut self, items: &[T]) -> Option<T> {
        if items.is_empty() {
            return None;
        }
        let index = self.index(items.len());
        items.get(index).cloned()
    }

    pub(crate) fn shuffle<T>(&mut self, items: &mut [T]) {
        for last in (1..items.len()).rev() {
            let other = self.index(last + 1);
            items.swap(last, other);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::SimRng;

    #[test]
    fn ranges_are_inclusive() {
        let mut rng = SimRng::new(7, 1);
        let drawn: Vec<u64> = (0..200).map(|_| rng.between(3, 5)).collect();
        for value in 3..=5 {
            assert!(drawn.contains(&value));
        }
        assert!(drawn.iter().all(|d| (3..=5).contains(d)));
    }

    #[test]
    fn streams_are_distinct_and_repeatable() {
        assert_ne!(SimRng::new(7, 1).bits(), SimRng::new(7, 2).bits());
        assert_eq!(SimRng::new(7, 1).bits(), SimRng::new(7, 1).bits());
    }

    #[test]
    fn extreme_chances_are_certain() {
        let mut rng = SimRng::new(7, 1);
        assert!(!rng.chance(0) && rng.chance(1000));
    }
}
