//! Spans of GPU time that can be split without rounding losses.

use serde::{Deserialize, Serialize};

use crate::TimeShift;

/// GPU time that is spread evenly over an interval.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Work")]
pub struct GpuTimeSpan {
    pub from_ms: u64,
    /// The end, which is later than `from_ms`.
    pub to_ms: u64,
    /// Thousandths of GPUs times milliseconds; never 0.
    pub amount: u64,
}

impl GpuTimeSpan {
    /// Returns `None` if the span would hold no GPU time.
    pub fn new(from_ms: u64, to_ms: u64, milligpu: u64) -> Option<Self> {
        let amount = to_ms.saturating_sub(from_ms).wrapping_mul(milligpu);
        (amount > 0).then_some(Self {
            from_ms,
            to_ms,
            amount,
        })
    }

    /// Splits the span at a time. The amounts of the two parts add up exactly.
    pub fn split(self, at_ms: u64) -> (Option<Self>, Option<Self>) {
        if at_ms <= self.from_ms {
            return (None, Some(self));
        }
        if at_ms >= self.to_ms {
            return (Some(self), None);
        }
        let scaled = u128::from(self.amount) * u128::from(at_ms - self.from_ms);
        let part = u64::try_from(scaled / u128::from(self.length_ms())).unwrap_or(self.amount);
        let before = Self {
            to_ms: at_ms,
            amount: part,
            ..self
        };
        let after = Self {
            from_ms: at_ms,
            amount: self.amount - part,
            ..self
        };
        let non_empty = |span: Self| (span.amount > 0).then_some(span);
        (non_empty(before), non_empty(after))
    }

    fn length_ms(&self) -> u64 {
        self.to_ms.saturating_sub(self.from_ms)
    }

    /// Splits off at most `milligpu` over the whole interval, and returns that part and the rest.
    fn split_by_gpus(self, milligpu: u64) -> (Option<Self>, Option<Self>) {
        let max_amount = self.length_ms().saturating_mul(milligpu);
        let part = self.amount.min(max_amount);
        let with_amount = |amount| (amount > 0).then_some(Self { amount, ..self });
        (with_amount(part), with_amount(self.amount - part))
    }

    /// Merges the span with the one that follows it.
    fn join(self, next: Self) -> Self {
        Self {
            from_ms: self.from_ms,
            to_ms: next.to_ms,
            amount: self.amount.wrapping_add(next.amount),
        }
    }

    /// True if `next` follows directly at the same rate.
    fn is_continued_by(&self, next: &Self) -> bool {
        // The rates are cross-multiplied, which avoids rounding.
        let has_same_rate = u128::from(self.amount) * u128::from(next.length_ms())
            == u128::from(next.amount) * u128::from(self.length_ms());
        self.to_ms == next.from_ms && has_same_rate
    }
}

/// Beyond this many spans the oldest are merged. Their sum stays exact, and only its distribution over time is lost.
const MAX_SPANS: usize = 64;

/// Spans in chronological order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SpanList(Vec<GpuTimeSpan>);

impl SpanList {
    /// Appends a span, which must be later than all others.
    pub(super) fn push(&mut self, span: GpuTimeSpan) {
        match self.0.last_mut() {
            Some(last) if last.is_continued_by(&span) => *last = last.join(span),
            _ => self.0.push(span),
        }
        if self.0.len() > MAX_SPANS {
            let first = self.0.remove(0);
            self.0[0] = first.join(self.0[0]);
        }
    }

    /// Removes and returns the time of at most `milligpu` between two times.
    pub(super) fn take(&mut self, from_ms: u64, to_ms: u64, milligpu: u64) -> Vec<GpuTimeSpan> {
        let mut taken = Vec::new();
        if from_ms >= to_ms || self.end_ms().is_none_or(|end_ms| end_ms <= from_ms) {
            return taken;
        }
        for span in std::mem::take(&mut self.0) {
            let (before, rest) = span.split(from_ms);
            let (within, after) = rest.map_or((None, None), |rest| rest.split(to_ms));
            let (part, left) = within.map_or((None, None), |within| within.split_by_gpus(milligpu));
            if let Some(part) = part {
                taken.push(part);
            }
            for span in [before, left, after].into_iter().flatten() {
                self.push(span);
            }
        }
        taken
    }

    /// Applies a correction of state time.
    pub(super) fn shift(&mut self, shift: TimeShift) {
        for span in &mut self.0 {
            shift.apply(&mut span.from_ms);
            shift.apply(&mut span.to_ms);
        }
    }

    pub(super) fn take_all(&mut self) -> Vec<GpuTimeSpan> {
        std::mem::take(&mut self.0)
    }

    pub(super) fn sum(&self) -> u64 {
        let amounts = self.0.iter().map(|span| span.amount);
        amounts.fold(0, u64::wrapping_add)
    }

    pub(super) fn end_ms(&self) -> Option<u64> {
        self.0.last().map(|span| span.to_ms)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn cuts_conserve_gpu_time(
            pushes in proptest::collection::vec((1u64..500, 0u64..4_000), 1..200),
            cuts in proptest::collection::vec((0u64..60_000, 0u64..9_000, 0u64..5_000), 0..40),
        ) {
            let (mut spans, mut now_ms, mut sum) = (SpanList::default(), 0, 0);
            for (ms, milligpu) in pushes {
                if let Some(span) = GpuTimeSpan::new(now_ms, now_ms + ms, milligpu) {
                    sum += span.amount;
                    spans.push(span);
                }
                now_ms += ms;
            }
            let mut taken = 0;
            for (from_ms, ms, milligpu) in cuts {
                let part = spans.take(from_ms, from_ms + ms, milligpu);
                prop_assert!(part.iter().all(|w| w.from_ms >= from_ms && w.to_ms <= from_ms + ms));
                taken += part.iter().map(|span| span.amount).sum::<u64>();
                prop_assert_eq!(taken + spans.sum(), sum);
                prop_assert!(spans.0.len() <= MAX_SPANS);
                prop_assert!(spans.0.is_sorted_by_key(|span| span.from_ms));
            }
            let rest: u64 = spans.take_all().iter().map(|span| span.amount).sum();
            prop_assert_eq!(taken + rest, sum);
        }
    }

    #[test]
    fn taking_one_rank_leaves_the_other_ranks() {
        let mut spans = SpanList::default();
        spans.push(GpuTimeSpan::new(0, 100, 4_000).unwrap());
        spans.push(GpuTimeSpan::new(100, 200, 4_000).unwrap());
        assert_eq!(spans.0.len(), 1, "spans of the same rate should merge");
        let idle = spans.take(150, 1_000, 1_000);
        assert_eq!(idle, [GpuTimeSpan::new(150, 200, 1_000).unwrap()]);
        let left: Vec<u64> = spans.0.iter().map(|span| span.amount).collect();
        // Four GPUs for 150 ms, then three for 50 ms.
        assert_eq!(left, [600_000, 150_000]);
    }
}
