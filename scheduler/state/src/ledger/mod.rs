//! The goodput ledger: what every GPU-millisecond that was allocated went into.
//!
//! Start reading at `account` (one job), then `hours` (the cluster, for reports). [`apply`](mod@crate::apply) keeps both;
//! [`check`](crate::check) holds their sums.

mod account;
mod hours;
mod periods;
mod span;

pub use account::{Account, Held, Settled};
pub use hours::{HOUR_MS, Hours, MAX_HOURS, MAX_ROWS, Row};
pub use periods::Periods;
pub use span::Work;
