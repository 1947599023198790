//! The gateway: one address in front of the replicas of all services.
//!
//! Owns: who may call, which replica gets a request, requests that wait for one, and the counts that services are scaled by.
//! Must not know: how many replicas there should be, or anything of jobs. It keeps nothing, and goes on with its last routes while no
//! leader answers.
//!
//! Start reading at `door` (what becomes of a request), then `proxy` and `service`. `link` talks to the leader.

mod browsers;
mod door;
mod link;
mod model;
mod pages;
mod proxy;
mod refusal;
mod replica;
mod server;
mod service;
mod table;

pub use link::run;
pub use pages::metric_reference;
pub use server::{Gateway, Options};
pub use table::hash_of_key;
