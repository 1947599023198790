//! What cures have gained a job: the time that its steps took before and after.

use berth_types::Epoch;

use super::{Note, Pace};
use berth_state::command::PaceNote;

/// Steps that tell what a cure has gained.
const STEPS: u64 = 20;

/// What was done for a job's pace, over all of its attempts.
#[derive(Default)]
pub(super) struct Care {
    /// How often it was moved.
    pub(super) moves: u32,
    /// The newest cure, until it is known what that has gained.
    bought: Option<Bought>,
}

/// A cure that was paid for.
struct Bought {
    epoch: Epoch,
    /// True if it takes a new attempt.
    moves: bool,
    /// What a step took until then, in milliseconds.
    before_ms: f64,
    /// The attempt in which it holds, its first step then, and when that was heard of.
    from: Option<(Epoch, (u64, u64))>,
}

impl Care {
    /// True until it is known what the newest mitigation has gained.
    pub(super) fn is_measuring(&self) -> bool {
        self.bought.is_some()
    }

    /// A cure is bought for an attempt that is slowed down.
    pub(super) fn buy(&mut self, pace: &Pace, moves: bool) {
        self.moves += u32::from(moves);
        let before_ms = since(pace.slow_from, pace.beat.last());
        self.bought = before_ms.map(|before_ms| Bought {
            epoch: pace.epoch,
            moves,
            before_ms,
            from: None,
        });
    }

    /// What the newest cure has gained, once there were steps enough.
    pub(super) fn gained(&mut self, pace: &Pace) -> Option<Note> {
        let bought = self.bought.as_mut()?;
        let is_over = match bought.from {
            Some((epoch, _)) => epoch != pace.epoch,
            None => !bought.moves && pace.epoch != bought.epoch,
        };
        if is_over {
            // What another attempt takes is not the cure's doing.
            self.bought = None;
            return None;
        }
        let is_in_force = match bought.moves {
            true => pace.epoch > bought.epoch && pace.beat.step() > 0,
            false => pace.coming.is_none(),
        };
        if !is_in_force {
            return None;
        }
        let last = pace.beat.last();
        let (_, from) = *bought.from.get_or_insert((pace.epoch, last));
        if last.0 < from.0.saturating_add(STEPS) {
            return None;
        }
        let (now_ms, before_ms) = (since(from, last)?, bought.before_ms);
        self.bought = None;
        let text = format!(
            "needs {now_ms:.0} ms for a step since the mitigation, {before_ms:.0} ms before"
        );
        Some((PaceNote::Recovered, text))
    }
}

/// What a step took between two of them, in milliseconds.
fn since(from: (u64, u64), to: (u64, u64)) -> Option<f64> {
    let steps = to.0.checked_sub(from.0).filter(|steps| *steps > 0)?;
    Some(to.1.saturating_sub(from.1) as f64 / steps as f64)
}
