//! Jobs that do not fit: the first is promised a place, and those behind it start only where they do not delay it.

pub(crate) mod blocked;
pub(crate) mod predicted;
pub(crate) mod release;
pub(crate) mod reservation;
