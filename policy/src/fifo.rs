//! `fifo`: higher priority first, then first come, first served.
//!
//! Source: the default order of every batch queue, such as Slurm's `priority/basic`. The planner backfills behind a
//! reservation for the blocked head (EASY: Lifka, "The ANL/IBM SP scheduling system", 1995; see [`berth_planner`]).
//! `backfill=none` is the strict, blocking order that published comparisons call FIFO (Helios, SC 2021, section 4.2).
//! `backfill=greedy` starts whatever fits and reserves nothing.
//!
//! `preempt=yes` lets a job evict the lower-priority jobs that lose the least work ([`priority`]). `victims=lowest`
//! picks victims by priority alone, and `patience=0` evicts at once, whatever the cost.
//!
//! Starvation: none within a priority. Every job eventually reaches the head of the queue, where the backfill
//! reservation bounds its wait. With `backfill=greedy`, large jobs can starve.

use berth_planner::policy::{BackfillMode, ClusterSnapshot, Policy, Proposal, RemainingJobs};
use rand_chacha::ChaCha8Rng;

use crate::options::{PolicyNameError, PolicyOptions};
use crate::priority::{self, PreemptionOptions, VictimSelection};

/// Longest time that a job waits for its victims to become cheaper to evict.
const DEFAULT_PATIENCE_S: u64 = 600;

/// Orders jobs by priority, then by arrival.
#[derive(Clone, Copy, Debug, Default)]
pub struct Fifo {
    backfill: BackfillMode,
    /// `None` disables preemption.
    preemption: Option<PreemptionOptions>,
}

impl Fifo {
    /// Reads the options `backfill`, `preempt`, `victims` and `patience` (seconds). The last two matter only with
    /// `preempt=yes`.
    pub fn from_options(options: &mut PolicyOptions) -> Result<Self, PolicyNameError> {
        let choices = [
            ("cheapest", VictimSelection::Cheapest),
            ("lowest", VictimSelection::LowestPriority),
        ];
        let preempts = options.flag("preempt", false)?;
        let victims = options.choice("victims", &choices)?;
        let patience_s: u64 = options.number("patience", DEFAULT_PATIENCE_S, 0..=86_400)?;
        let preemption = PreemptionOptions {
            victims,
            patience_ms: patience_s * 1_000,
        };
        Ok(Self {
            backfill: options.backfill()?,
            preemption: preempts.then_some(preemption),
        })
    }
}

impl Policy for Fifo {
    fn name(&self) -> &str {
        "fifo"
    }

    /// The pending queue is already in this order, so a round's cost grows with the number of distinct requests, not of
    /// jobs.
    fn propose(&mut self, view: &ClusterSnapshot, _rng: &mut ChaCha8Rng) -> Proposal {
        if let Some(preemption) = self.preemption {
            return priority::propose(view, preemption, self.backfill);
        }
        Proposal {
            remaining: RemainingJobs::InQueueOrder,
            backfill: self.backfill,
            ..Proposal::default()
        }
    }
}
