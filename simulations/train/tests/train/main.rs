//! Training on recorded workloads, and on a site's history.

mod recorded;
mod site;
