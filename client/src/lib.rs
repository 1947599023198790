//! The client of a cluster, for every front end. It prints nothing and asks nobody: output, notices and progress go to its caller.
//!
//! Owns: where the masters are ([`address`]), calls that outlive a master ([`Client`]), which job a name means ([`lookup`]),
//! following ([`events`], [`logs`], [`follow`]), [`attach`]ing to running tasks, [`upload`]s and [`fetch`]ing results.
//! Must not know: job files, terminals, command lines; how masters decide, store or replicate anything.
//!
//! Uploads and fetching read and write files on the thread that calls them.
//!
//! Start reading at [`Client`].

pub mod address;
pub mod attach;
mod calls;
pub mod change;
mod client;
mod error;
pub mod events;
pub mod fetch;
pub mod files_digest;
pub mod finished_elements;
pub mod follow;
pub mod local_cluster;
pub mod logs;
pub mod lookup;
pub mod node_names;
pub mod overview_cache;
pub mod rerun;
pub mod root_cause;
mod submit;
#[cfg(test)]
mod tests;
mod unary;
pub mod upload;
pub mod workers;

pub use calls::Listing;
pub use client::Client;
pub use error::Error;
