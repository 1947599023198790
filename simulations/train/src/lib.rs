//! Trains the learned policies on recorded workloads, and measures them beside others.
//!
//! Owns what is trained on, the search, the event files and the tables. Must not know: how a policy decides, or how the
//! simulator works.
//!
//! [`packing`] trains the weights of `learned-packing`, which are another kind of thing.
//!
//! Start reading at [`agent`], the loop that trains the placement agent. [`ppo`] runs it on generated workloads, and [`site`] on a
//! cluster's history, where [`comparison`] tests the result. [`rule`] tunes the agent's baseline, [`train`] searches for the sizing
//! network, and [`evaluate`] and [`suites`] print the tables. `scaler` trains the autoscaler, and [`services`] goes on from there with a
//! service's own history. Only `scaler` and the `torch` backend need libtorch, and the feature `torch` switches them on.
//!
//! Training runs in its own process, on a backup, so it cannot hold up a master and anybody can repeat it.

pub mod agent;
pub mod comparison;
pub mod environment;
pub mod evaluate;
pub mod events;
pub mod filling;
pub mod import;
pub mod lessons;
pub mod mix;
pub mod mixed;
pub mod packing;
pub mod ppo;
pub mod recorded;
pub mod rollout;
pub mod rule;
#[cfg(feature = "torch")]
pub mod scaler;
pub mod search;
pub mod services;
pub mod site;
pub mod suites;
#[cfg(feature = "torch")]
mod torch;
pub mod train;
pub mod usual;
pub mod workloads;

/// True after Ctrl-C. Only a process's first `InterruptFlag` is ever set, and `site` runs two loops.
fn is_interrupted() -> bool {
    berth_sim::output::until_interrupted(()).is_break()
}
