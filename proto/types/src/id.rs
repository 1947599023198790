//! Newtypes for ids. Apart from node names and environments, all identities are counters assigned by the replicated state.

use std::fmt;

use serde::{Deserialize, Serialize};

macro_rules! counter_id {
    ($(#[$doc:meta])* $name:ident, $int:ty) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub $int);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!(stringify!($name), "({})"), self.0)
            }
        }
    };
}

counter_id!(
    /// Identifies a job. Starts at 1, and is never reused in a cluster.
    JobId,
    u64
);
counter_id!(
    /// The number of a job's attempt. Starts at 1 and only grows; only a job's newest epoch is valid.
    Epoch,
    u32
);
counter_id!(
    /// Identifies a node permanently. Starts at 1, and is assigned when the node's name first registers.
    NodeId,
    u32
);
counter_id!(
    /// A scheduler master; also its Raft id. Never 0 and never reused.
    MasterId,
    u64
);
counter_id!(
    /// A task's number within its attempt, from 0; what frameworks call the global rank.
    Rank,
    u32
);
counter_id!(
    /// Identifies a built environment: a hash of its user, recipe and image.
    EnvironmentId,
    u64
);
