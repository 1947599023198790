//! Commands that launchers run within a task.

pub(super) mod pmi;
pub(super) mod pmix;
pub(super) mod rsh;
