//! Scheduling guarantees that hold under every policy from cluster version 16 on. `docs/operate/priorities.md`
//! describes them for users.
//!
//! | guarantee | enforced in |
//! | --- | --- |
//! | preemption needs a valid cause, and waits for a checkpoint if the cause is speed | [`preemption`] |
//! | a job keeps its size unless it is known to train the same at another | [`size`] |
//! | backfill delays no higher priority, and an overdue job only within its window | [`holds`] |
//! | a job that later submissions overtake becomes overdue | [`fifo_start`] |
//! | under sustained overload, users get equal shares | [`overload`] |
//! | a job whose deadline is close gets on-demand nodes | [`deadlines`](crate::deadlines) |
//! | priority, then overdue jobs, then fair share, then the policy | [`team_queue`](crate::queues::team_queue) |

pub(crate) mod fifo_start;
pub(crate) mod holds;
mod limits;
pub(crate) mod overload;
pub(crate) mod preemption;
pub(crate) mod size;
