//! What every program of ours asks of its host in the same way: to replace a file as a whole, to tell the service manager
//! how it does, to run hooks, to measure processes, and to learn who calls.
//!
//! Must not know who asks, or what files mean. Start reading at [`NewFile`]; daemons also at [`service`].

mod file;
mod input;
pub mod limits;
mod output;
mod peer;
mod pid;
pub mod process_tree;
pub mod service;
pub mod subprocess;
pub mod terminal;

pub use file::{NewFile, UNFINISHED, replace, sync_dir};
pub use input::{read_small, read_small_text};
pub use output::Output;
pub use peer::peer_uid;
pub use pid::exec_with_pid;
