//! The agent daemon and its keeper: the shell around `berth-agent-core` that touches the real machine.
//!
//! Owns processes, files, sockets, clocks and the stream to a master. Must not know: what any of it means; every
//! decision is `berth-agent-core`'s.
//!
//! Start reading at [`keeper`] (the parent of all tasks, which outlives the agent), then [`daemon`] (the event loop).
//!
//! | folder | has |
//! | --- | --- |
//! | `daemon` | the event loop |
//! | `link` | the stream to the leader |
//! | `launch` | from an order to a request to the keeper: the pure plan, and what is prepared for it |
//! | `entry`, `cgroup` | what happens between fork and exec |
//! | `task` | directories, logs and socket of tasks |
//! | `attach`, `step` | callers' connections to tasks; the processes that host steps, terminals and standard input |
//! | `checkpoint`, `cache` | checkpoints and their copies; uploads, images and datasets |
//! | `gpu`, `health`, `doctor`, `metrics` | what the node knows of itself |

mod attach;
mod blocking;
mod cache;
pub mod cgroup;
mod checkpoint;
pub mod clock;
pub mod config;
pub mod daemon;
pub mod doctor;
pub mod exec_setup;
pub mod gpu;
mod health;
mod impersonate;
pub mod inherited;
pub mod keeper;
mod launch;
pub mod layout;
mod link;
pub mod metrics;
pub mod shutdown;
pub mod step;
mod task;
