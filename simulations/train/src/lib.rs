//! Trains the learned policies on recorded workloads, and measures them beside others.
//!
//! Owns what is trained on, the search, the event files and the tables. Must not know: how a policy decides, or how the
//! simulator works. What is trained is a [`ScoringNetwork`](berth_policy::learned::ScoringNetwork); whoever adds another algorithm needs
//! [`lessons`] and [`rollout`] alone.
//!
//! [`packing`] trains the weights of `learned-packing`, which are another kind of thing.
//!
//! Start reading at [`site`], which trains on any workload, then [`gradient`] (the algorithm) and [`comparison`] (the test). [`train`] and [`mixed`] have
//! the episodes of the shipped weights; [`evaluate`] and [`suites`] print the tables. `ppo` trains the networks by their gradient, from [`acts`]; `scaler` does the same for services.
//! Only these two need libtorch, and the feature `torch` switches them on. [`services`] goes on from there with a service's own history.
//!
//! Training runs in its own process, on a backup, so it cannot hold up a master and anybody can repeat it.

pub mod acts;
pub mod comparison;
pub mod evaluate;
pub mod events;
pub mod filling;
pub mod gradient;
pub mod lessons;
pub mod mix;
pub mod mixed;
pub mod packing;
#[cfg(feature = "torch")]
pub mod ppo;
pub mod recorded;
pub mod rollout;
#[cfg(feature = "torch")]
pub mod scaler;
pub mod search;
pub mod services;
pub mod site;
pub mod suites;
pub mod train;
pub mod usual;
pub mod workloads;
