//! Cluster-wide transitions: masters, time, certificates, queues, secrets, notifications and the learned policy.

pub(super) mod certificates;
pub(super) mod config;
pub(super) mod masters;
pub(super) mod node_reservations;
pub(super) mod notifications;
pub(super) mod operations;
pub(super) mod pools;
pub(super) mod queues;
pub(super) mod rollout;
pub(super) mod secrets;
pub(super) mod time;
pub(super) mod trial;
