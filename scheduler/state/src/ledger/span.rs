//! GPU time between two moments, which can be cut without losing any of it.

use serde::{Deserialize, Serialize};

use crate::Shift;

/// GPU time that was held between two moments, spread evenly over them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Work {
    /// From.
    pub from_ms: u64,
    /// To; later than `from_ms`.
    pub to_ms: u64,
    /// In thousandths of GPUs times milliseconds; more than 0.
    pub amount: u64,
}

impl Work {
    /// So many thousandths of GPUs over this time; `None` if that comes to nothing.
    pub fn new(from_ms: u64, to_ms: u64, milligpu: u64) -> Option<Self> {
        let amount = to_ms.saturating_sub(from_ms).wrapping_mul(milligpu);
        (amount > 0).then_some(Self {
            from_ms,
            to_ms,
            amount,
        })
    }

    /// What lies before a moment and what lies behind it; together exactly what there was.
    pub fn split(self, at_ms: u64) -> (Option<Self>, Option<Self>) {
        if at_ms <= self.from_ms {
            return (None, Some(self));
        }
        if at_ms >= self.to_ms {
            return (Some(self), None);
        }
        let part = u128::from(self.amount) * u128::from(at_ms - self.from_ms);
        let part = part / u128::from(self.to_ms - self.from_ms);
        let part = u64::try_from(part).unwrap_or(self.amount);
        let before = Self {
            to_ms: at_ms,
            amount: part,
            ..self
        };
        let behind = Self {
            from_ms: at_ms,
            amount: self.amount - part,
            ..self
        };
        let some = |work: Self| (work.amount > 0).then_some(work);
        (some(before), some(behind))
    }

    fn length_ms(&self) -> u64 {
        self.to_ms.saturating_sub(self.from_ms)
    }

    /// At most so many thousandths of GPUs of it, and the rest.
    fn divide(self, milligpu: u64) -> (Option<Self>, Option<Self>) {
        let most = self.length_ms().saturating_mul(milligpu);
        let part = self.amount.min(most);
        let with = |amount| (amount > 0).then_some(Self { amount, ..self });
        (with(part), with(self.amount - part))
    }

    /// The same time as one piece with what follows it.
    fn join(self, next: Self) -> Self {
        Self {
            from_ms: self.from_ms,
            to_ms: next.to_ms,
            amount: self.amount.wrapping_add(next.amount),
        }
    }

    /// True if `next` goes on at the same rate.
    fn continues_in(&self, next: &Self) -> bool {
        let (length, next_length) = (self.length_ms(), next.length_ms());
        let rate = u128::from(self.amount) * u128::from(next_length);
        self.to_ms == next.from_ms && rate == u128::from(next.amount) * u128::from(length)
    }
}

/// Most pieces of work kept apart. Beyond it the oldest are taken as one: their sum stays exact, and only how it was
/// spread over them is forgotten.
const MAX_PIECES: usize = 64;

/// Work in the order of time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Pieces(Vec<Work>);

impl Pieces {
    /// Work that comes after all there is.
    pub(super) fn push(&mut self, work: Work) {
        match self.0.last_mut() {
            Some(last) if last.continues_in(&work) => *last = last.join(work),
            _ => self.0.push(work),
        }
        if self.0.len() > MAX_PIECES {
            let first = self.0.remove(0);
            self.0[0] = first.join(self.0[0]);
        }
    }

    /// Takes out what was done between two moments, of at most so many thousandths of GPUs.
    pub(super) fn take(&mut self, from_ms: u64, to_ms: u64, milligpu: u64) -> Vec<Work> {
        let mut taken = Vec::new();
        if from_ms >= to_ms || self.end_ms().is_none_or(|end_ms| end_ms <= from_ms) {
            return taken;
        }
        for work in std::mem::take(&mut self.0) {
            let (before, rest) = work.split(from_ms);
            let (within, behind) = rest.map_or((None, None), |rest| rest.split(to_ms));
            let (part, left) = within.map_or((None, None), |within| within.divide(milligpu));
            taken.extend(part);
            for work in [before, left, behind].into_iter().flatten() {
                self.push(work);
            }
        }
        taken
    }

    /// State time is corrected.
    pub(super) fn shift(&mut self, shift: Shift) {
        for work in &mut self.0 {
            shift.apply(&mut work.from_ms);
            shift.apply(&mut work.to_ms);
        }
    }

    /// Takes out everything.
    pub(super) fn take_all(&mut self) -> Vec<Work> {
        std::mem::take(&mut self.0)
    }

    /// All of it together.
    pub(super) fn sum(&self) -> u64 {
        let amounts = self.0.iter().map(|work| work.amount);
        amounts.fold(0, u64::wrapping_add)
    }

    /// When the last of it was done.
    pub(super) fn end_ms(&self) -> Option<u64> {
        self.0.last().map(|work| work.to_ms)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn however_it_is_cut_nothing_is_lost_or_made(
            pushes in proptest::collection::vec((1u64..500, 0u64..4_000), 1..200),
            cuts in proptest::collection::vec((0u64..60_000, 0u64..9_000, 0u64..5_000), 0..40),
        ) {
            let (mut pieces, mut now_ms, mut sum) = (Pieces::default(), 0, 0);
            for (ms, milligpu) in pushes {
                if let Some(work) = Work::new(now_ms, now_ms + ms, milligpu) {
                    sum += work.amount;
                    pieces.push(work);
                }
                now_ms += ms;
            }
            let mut taken = 0;
            for (from_ms, ms, milligpu) in cuts {
                let part = pieces.take(from_ms, from_ms + ms, milligpu);
                prop_assert!(part.iter().all(|w| w.from_ms >= from_ms && w.to_ms <= from_ms + ms));
                taken += part.iter().map(|work| work.amount).sum::<u64>();
                prop_assert_eq!(taken + pieces.sum(), sum);
                prop_assert!(pieces.0.len() <= MAX_PIECES);
                prop_assert!(pieces.0.is_sorted_by_key(|work| work.from_ms));
            }
            let rest: u64 = pieces.take_all().iter().map(|work| work.amount).sum();
            prop_assert_eq!(taken + rest, sum);
        }
    }

    #[test]
    fn one_rank_s_share_leaves_that_of_the_others() {
        let mut pieces = Pieces::default();
        pieces.push(Work::new(0, 100, 4_000).unwrap());
        pieces.push(Work::new(100, 200, 4_000).unwrap());
        assert_eq!(pieces.0.len(), 1, "the same rate is one piece");
        let idle = pieces.take(150, 1_000, 1_000);
        assert_eq!(idle, [Work::new(150, 200, 1_000).unwrap()]);
        let left: Vec<u64> = pieces.0.iter().map(|work| work.amount).collect();
        assert_eq!(left, [600_000, 150_000]);
    }
}
