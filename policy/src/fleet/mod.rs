//! What policies share that decide for all jobs at once how many GPUs of which model each gets: the GPUs by kind, where
//! jobs sit, and which changes depend on each other.
//!
//! Such a policy looks at [`Fleet`], decides on a [`Share`] for each job, has them [seated](seat), and [exchanges](transition)
//! places: each set of changes that need each other's room is a bundle of its own, so that one that is refused does
//! not spoil the round.

mod assign;
mod cadence;
mod host;
mod inventory;
mod irregular;
mod placement;
mod transition;

pub use assign::{Candidate, Choice, assign, assign_from, undominated};
pub use cadence::Cadence;
pub use host::Host;
pub use inventory::{Fleet, Kind, Limit, Managed};
pub use placement::{Order, Seated, Share, seat};
pub use transition::{exchange, rest, waits_for_others};
