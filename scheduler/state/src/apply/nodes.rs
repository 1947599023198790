//! Transitions of nodes: registration, loss, health and maintenance.

pub(super) mod health;
mod kubelets;
mod maintenance;
pub(super) mod membership;
pub(super) mod reliability;
