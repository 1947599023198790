//! What policies share that decide for all jobs at once how many GPUs of which model each gets: the GPUs by kind, where
//! jobs sit, and which changes depend on each other.
//!
//! Such a policy looks at [`Fleet`], decides on a [`Share`] for each job, has them [seated](seat), and [exchanges](exchange)
//! places: each set of changes that need each other's room is a bundle of its own, so that one that is refused does
//! not spoil the round.

mod assign;
mod cadence;
mod exchange;
mod host;
mod kinds;
mod others;
mod seating;

pub use assign::{Candidate, Choice, assign, assign_from, undominated};
pub use cadence::Cadence;
pub use exchange::{exchange, rest, waits_for_others};
pub use host::Host;
pub use kinds::{Fleet, Kind, Limit, Managed};
pub use seating::{Order, Seated, Share, seat};
