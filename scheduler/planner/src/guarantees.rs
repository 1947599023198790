//! What holds under every policy from cluster version 16 on. `docs/operate/priorities.md` states it for users.
//!
//! | guarantee | enforced in |
//! | --- | --- |
//! | who may be preempted for whom, and only at a checkpoint if it is for speed | [`preemption`] |
//! | a job keeps its size unless it is known to train the same at another | [`size`] |
//! | backfill delays no higher priority, and an overdue job only within its window | [`holds`] |
//! | a job that later submissions pass becomes overdue | [`fifo_start`] |
//! | under sustained overload, users get equal shares | [`overload`] |
//! | priority, then overdue jobs, then fair share, then the policy | [`lane`](crate::queues::lane) |

pub(crate) mod fifo_start;
pub(crate) mod holds;
mod limits;
pub(crate) mod overload;
pub(crate) mod preemption;
pub(crate) mod size;
