//! The calls of `berth.v1` as methods of the client, in the types of `berth-types`.

mod cluster;
mod jobs;
mod nodes;
mod pods;
mod scheduling;
mod services;
mod setup;
mod views;

pub use jobs::Listing;
