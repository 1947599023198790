//! The twin: a whole workload on a whole cluster through Berth's own state machine and planner, in virtual time.
//!
//! A [`Trace`] says which jobs arrive when and how they behave ([`Truth`]); a [`Cluster`] says on what; a [`Setting`]
//! adds when the scheduler looks and what a restart costs. [`run`] puts them together and answers with an [`Outcome`].
//! Everything here is data: files are read by the tool around it.
//!
//! ```text
//! trace --SubmitJob-->  +--------------+ --View--> policy --Proposal--> planner --ApplyPlan--+
//! faults --MarkNode..-> | scheduler's |                                                     |
//!  +-----RecordTasks--> | state, apply | <---------------------------------------------------+
//!  |                    +--------------+ --starts, evictions-->  behaviours (one per job)
//!  +------------------------------------ ends, at their own time ------+
//! ```
//!
//! This is the fast lane: no Raft, no encoding, no latency. An evicted task is gone at once, and its reservation is
//! redeemed at the same instant.
//!
//! Start reading at [`behaviour`] (the seam between the engine and what jobs do), then `engine`.

pub mod adaptive;
pub mod behaviour;
mod checks;
mod cluster;
pub(crate) mod direct_log;
mod elastic;
mod engine;
mod faults;
mod fragmentation;
pub mod generate;
mod gpu_needs;
mod isolated;
mod metrics;
mod outcome;
pub mod readings;
mod restart_cost;
mod rigid;
pub(crate) mod run_digest;
pub mod scaling;
mod series;
mod service;
mod settings;
mod site;
mod speeds;
mod trace;
mod warnings;
mod work_progress;

pub use behaviour::{Behaviour, Ended, Held, HeldNode, Model, Served, Stop, Told};
pub use cluster::{Cluster, GpuModel, PoolRules};
pub use elastic::{Elastic, ElasticModel, StepTime};
pub use engine::{Progress, TwinError, run, unwatched};
pub use faults::{Faults, Interference, Neighbours, NodeFaults, Readings, Stragglers};
pub use gpu_needs::{GpuNeed, GpuNeeds, family};
pub use isolated::{Alone, alone};
pub use metrics::Figures;
pub use outcome::{JobOutcome, NodeUse, Outcome, Packed, Span};
pub use restart_cost::{Mechanism, Succession, USUAL_STATE_BYTES};
pub use scaling::Scaling;
pub use series::{Point, Series};
pub use service::{Service, ServiceModel};
pub use settings::{
    Datasets, Foresight, Guarantees, NO_CHECKPOINTS, OWN_SCHEDULE, Outset, Overhead, Overheads,
    Rounds, Setting,
};
pub use speeds::Speeds;
pub use trace::{End, Rigid, Trace, TraceJob, Truth};
pub use warnings::{Score, Trouble, Warning, Warnings};
