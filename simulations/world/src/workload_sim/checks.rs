//! Invariants that must hold at every instant of a run, for any policy and trace. Each has its own file.
//!
//! | file | invariant |
//! | --- | --- |
//! | [`conservation`] | allocated GPU time, measured independently, equals the sum of the ledger's classes |
//! | [`capacity`] | no GPU, CPU or memory is oversubscribed |
//! | [`gangs`] | a gang is placed whole, and stays whole |
//! | [`census`] | every job that arrived waits, runs or is over; it ends once, and never runs again |
//!
//! The replicated state's own invariants ([`State::check`]) are checked as well. Checkers read the state and
//! the engine's bookkeeping, and share no code with either, so that the same mistake is not made twice.

mod capacity;
mod census;
mod conservation;
#[cfg(test)]
mod fixtures;
mod gangs;

use berth_state::State;
use berth_state::apply::ApplyOutput;
use berth_types::GoodputLedger;

/// The error describes the violated invariant.
type InvariantResult = Result<(), String>;

/// The engine's bookkeeping at the end of an instant.
#[derive(Debug)]
pub(super) struct EngineSnapshot<'a> {
    pub(super) state: &'a State,
    /// Jobs that were submitted.
    pub(super) arrived: usize,
    /// Jobs that are over.
    pub(super) finished: usize,
    /// The summed ledgers of all ended attempts.
    pub(super) ledger: GoodputLedger,
    /// Start time and thousandths of GPUs of each running attempt.
    pub(super) running: Vec<(u64, u64)>,
}

#[derive(Debug, Default)]
pub(super) struct InvariantCheckers {
    conservation: conservation::GpuTimeChecker,
    census: census::JobCensus,
}

impl InvariantCheckers {
    /// Advances the clock. Nothing has changed since the last instant.
    pub(super) fn on_time(&mut self, now_ms: u64) {
        self.conservation.on_time(now_ms);
    }

    /// Checks the result of applying a log entry.
    pub(super) fn on_applied(&mut self, applied: &ApplyOutput) -> InvariantResult {
        self.census.on_applied(applied)
    }

    /// Runs all checks at the end of an instant.
    pub(super) fn on_instant(&mut self, engine: &EngineSnapshot<'_>) -> InvariantResult {
        engine.state.check().map_err(|violations| {
            let messages: Vec<String> = violations.iter().map(ToString::to_string).collect();
            messages.join("; ")
        })?;
        capacity::check(engine.state)?;
        gangs::check(engine.state, engine.running.len())?;
        self.census.check(engine)?;
        self.conservation.check(engine)
    }
}
