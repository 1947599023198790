//! Connections to running tasks, over the masters: to a program beside one (a step), to its standard [`input`], or to one of its ports.

pub mod input;
mod pipe;
mod port;
mod step;

pub use berth_agent_protocol::step::Ended;
pub use pipe::{Outbox, once_started, running_attempt, task_of};
pub use port::forward;
pub use step::{Request, StepConnection, StepHandle, new_step_id};
