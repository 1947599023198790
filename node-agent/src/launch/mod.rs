//! From a leader's order to the request that the keeper starts a task with.

pub(crate) mod accounts;
pub(crate) mod container;
pub(crate) mod devices;
pub(crate) mod job_certificate;
pub(crate) mod prepare;
pub(crate) mod program;
pub(crate) mod python;
pub(crate) mod script;
pub(crate) mod setup;
pub(crate) mod start;
