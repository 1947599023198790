//! Nodes come and go, and are in or out of service.

pub(super) mod health;
mod kubelets;
mod maintenance;
pub(super) mod membership;
pub(super) mod reliability;
