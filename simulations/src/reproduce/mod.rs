//! Reproduces published results. Each experiment runs through Berth's own state machine and planner, and its metrics
//! are compared with the published ones.

pub mod command;
pub mod conservation;
pub mod datasets;
pub mod openb;
pub mod preemption;
pub mod queues;
pub mod sia;
pub mod speed;
pub mod table;
