//! Backfill: the first job that does not fit gets a reservation, and later jobs start only where they do not delay it.

pub(crate) mod blocked;
pub(crate) mod predicted;
pub(crate) mod release;
pub(crate) mod reservation;
