//! Backfill by predicted runtimes.
//!
//! Nothing ends a job at its prediction, so predictions count against a blocked job only during its
//! [window](berth_state::BackfillWindow). The log has the window, and later submissions cannot move it.

use std::collections::BTreeMap;

use berth_state::command::{RELEASE_0_5, Start};
use berth_state::{BackfillPhase, Job, State};
use berth_types::JobId;
use imbl::OrdSet;

use super::release::{Trust, duration};
use crate::index::Length;
use crate::round::Round;

/// Once a job has missed its predicted start, others must fit so many times into the time that is left. Otherwise each job of a sweep
/// would make room for the next.
const LATE_MARGIN: u64 = 2;
/// A job with an unknown start is assumed to need this part of its wait so far once more. Its nodes would otherwise take no job, however short.
const ASSUMED_WAIT_PART: u64 = 4;

/// A policy's predictions. Without them, the planner goes by `expected` and time limits.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RuntimePredictions {
    /// The end of every running job, or [`UNKNOWN`](Self::UNKNOWN).
    pub ends: OrdSet<(u64, JobId)>,
    /// For some waiting jobs: the milliseconds that an attempt would run.
    pub waiting: BTreeMap<JobId, u64>,
}

impl RuntimePredictions {
    /// The end of a job that has no prediction.
    pub const UNKNOWN: u64 = u64::MAX;
}

/// How long an attempt of a waiting job would run.
pub(crate) fn runtime_ms(
    state: &State,
    runtimes: Option<&RuntimePredictions>,
    job: &Job,
    trust: Trust,
) -> Option<u64> {
    let spec = &job.spec;
    if trust != Trust::Predicted {
        return duration(spec, trust);
    }
    let stated = || {
        (spec.expected_ms > 0).then(|| state.corrected_estimate_ms(&spec.user, spec.expected_ms))
    };
    let predicted = runtimes
        .and_then(|runtimes| runtimes.waiting.get(&job.id))
        .copied()
        .or_else(stated);
    predicted
        .into_iter()
        .chain(duration(spec, Trust::Enforced))
        .min()
}

pub(crate) fn trust_in(phase: BackfillPhase) -> Trust {
    match phase.trusts_predictions() {
        true => Trust::Predicted,
        false => Trust::Enforced,
    }
}

/// The time until a blocked job's start, which shorter jobs may use.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BackfillGap {
    pub(crate) start_ms: Option<u64>,
    pub(crate) trust: Trust,
    pub(crate) phase: BackfillPhase,
    pub(crate) pending_since_ms: u64,
}

impl BackfillGap {
    fn length_ms(self, now_ms: u64) -> Option<u64> {
        match self.start_ms {
            Some(start_ms) => start_ms.checked_sub(now_ms),
            None => (self.trust == Trust::Predicted)
                .then(|| now_ms.saturating_sub(self.pending_since_ms) / ASSUMED_WAIT_PART),
        }
    }
}

impl Round<'_> {
    /// Without the guarantees, which only a simulation of this release can lack, a policy's predictions count for ever.
    pub(crate) fn backfill_phase(&self, job: &Job) -> BackfillPhase {
        let state = &self.view.state;
        match !state.has_guarantees()
            && state.initial_version >= RELEASE_0_5
            && self.runtimes.is_some()
        {
            true => BackfillPhase::Open,
            false => state.backfill_phase(job, self.view.now_ms),
        }
    }

    /// True if a job that starts now ends within the gap.
    pub(crate) fn fits_gap(&self, job: &Job, gap: BackfillGap) -> bool {
        self.is_within(gap, |trust| {
            runtime_ms(&self.view.state, self.runtimes, job, trust)
        })
    }

    /// True if some job of this one's line may. Those that the policy has predicted are in its proposal, and get a look anyway.
    pub(crate) fn line_fits_gap(&self, job: &Job, gap: BackfillGap) -> bool {
        let state = &self.view.state;
        self.is_within(gap, |trust| {
            let shortest_ms = self
                .index
                .shortest_ms(state, job, Length::Duration(trust))?;
            Some(match trust {
                Trust::Predicted => state.corrected_estimate_ms(&job.spec.user, shortest_ms),
                Trust::Expected | Trust::Enforced => shortest_ms,
            })
        })
    }

    fn is_within(&self, gap: BackfillGap, runtime_ms: impl Fn(Trust) -> Option<u64>) -> bool {
        let Some(left_ms) = gap.length_ms(self.view.now_ms) else {
            return false;
        };
        let margin = if gap.phase == BackfillPhase::Late {
            LATE_MARGIN
        } else {
            1
        };
        let fits = |trust, most_ms| runtime_ms(trust).is_some_and(|ms| ms <= most_ms);
        gap.trust != Trust::Enforced && fits(gap.trust, left_ms / margin)
            || fits(Trust::Enforced, left_ms)
    }

    /// Jobs start, so each backfill reservation that rests on predictions needs a window.
    pub(crate) fn open_backfill_windows(&mut self, starts: &[Start]) {
        let promised = self
            .promises
            .iter()
            .map(|promise| (promise.told.job, promise.gap()));
        for (job, gap) in promised.chain(self.holds.gaps()) {
            for start in starts
                .iter()
                .filter_map(|start| self.view.state.job(start.job))
            {
                if self.fits_gap(start, gap)
                    && !self.fits_gap(
                        start,
                        BackfillGap {
                            trust: Trust::Enforced,
                            ..gap
                        },
                    )
                {
                    self.plan.backfilled_by_prediction.insert(start.id);
                }
            }
            if gap.phase == BackfillPhase::Unopened {
                let wait_ms = gap.length_ms(self.view.now_ms).unwrap_or(0);
                self.plan.backfill_windows.entry(job).or_insert(wait_ms);
            }
        }
    }
}
