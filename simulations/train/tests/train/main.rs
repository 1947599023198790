//! Training on generated and recorded workloads, and on a site's history.

mod guard;
mod ppo;
mod recorded;
mod site;
