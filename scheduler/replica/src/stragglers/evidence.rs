//! Whether a rank, or a whole job, is slow, with the evidence since there was any.

use super::cause::attribute;
use super::cusum::{Rise, Thresholds};
use super::{Cause, Need};

/// How fast what is held against somebody follows what is seen: the first looks are few, and troubles change.
const FOLLOWS: f64 = 0.2;

/// Something slow.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Slow {
    /// The rank; the whole job if `None`.
    pub rank: Option<usize>,
    /// Why.
    pub cause: Cause,
    /// What a step takes it now.
    pub need: Need,
    /// What a step takes the other ranks; what it took before, if it is the whole job.
    pub usual: Need,
}

/// What a look found new.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Change {
    /// It is slow.
    Slow(Slow),
    /// It no longer is.
    Over(Slow),
}

/// What a look saw of somebody.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Sight {
    pub(super) need: Need,
    pub(super) usual: Need,
    /// What its host takes from it beyond what others' hosts do, in thousandths.
    pub(super) load: f64,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Suspicion {
    rise: Rise,
    /// Looks since there was any evidence, and their sums.
    looks: u32,
    seen: Sight,
    slow: Option<Slow>,
}

impl Suspicion {
    /// Takes a look. `rise` above the usual and the `noise` of such figures are parts of the usual.
    pub(super) fn take(
        &mut self,
        rank: Option<usize>,
        seen: Sight,
        (rise, noise): (f64, f64),
        thresholds: &Thresholds,
    ) -> Option<Change> {
        let change = self.rise.take(rise, noise, thresholds);
        if !self.is_any() {
            (self.looks, self.seen) = (0, Sight::default());
            return self.slow.take().map(Change::Over);
        }
        let add = |a: f64, b: f64| a + b;
        self.looks += 1;
        self.seen = Sight {
            need: self.seen.need.with(&seen.need, add),
            usual: self.seen.usual.with(&seen.usual, add),
            load: self.seen.load + seen.load,
        };
        if let Some(slow) = &mut self.slow {
            let follow = |old: f64, new: f64| old + FOLLOWS * (new - old);
            slow.need = slow.need.with(&seen.need, follow);
            slow.usual = slow.usual.with(&seen.usual, follow);
        }
        (change == Some(true)).then(|| Change::Slow(self.accuse(rank)))
    }

    fn accuse(&mut self, rank: Option<usize>) -> Slow {
        let looks = f64::from(self.looks);
        let mean = |sum: &Need| sum.with(sum, |sum, _| sum / looks);
        let (need, usual) = (mean(&self.seen.need), mean(&self.seen.usual));
        let cause = attribute(&need, &usual, self.seen.load / looks);
        *self.slow.insert(Slow {
            rank,
            cause,
            need,
            usual,
        })
    }

    /// True while there is any evidence.
    pub(super) fn is_any(&self) -> bool {
        self.rise.is_suspect()
    }

    /// Looks since there was any evidence.
    pub(super) fn looks(&self) -> u32 {
        self.looks
    }

    /// What is held against it, once that is enough.
    pub(super) fn slow(&self) -> Option<&Slow> {
        self.slow.as_ref()
    }
}
