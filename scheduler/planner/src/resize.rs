//! Running jobs that get more or fewer workers: by loans, and in place where they can regroup.

pub(crate) mod in_place;
pub(crate) mod lend;
