//! An attempt from its start to what its job does next.

pub(super) mod checkpoints;
pub(super) mod copies;
mod curves;
pub(super) mod fencing;
pub(super) mod ledger;
pub(super) mod lifecycle;
mod orphans;
pub(super) mod pace;
mod pods;
mod regrouping;
pub(super) mod reservations;
mod roles;
mod saving;
pub(super) mod settle;
pub(super) mod speculation;
pub(super) mod tasks;
pub(super) mod usage;
