//! Training on generated and recorded workloads, and on a site's history.

mod ppo;
mod recorded;
mod site;
