//! `berth update`.

use clap::{ArgGroup, Args};

/// `berth update`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("change").required(true).multiple(true))]
pub(crate) struct Update {
    /// Job ids or names
    #[arg(required = true)]
    pub(crate) ids: Vec<String>,
    /// The new priority; a higher one starts first within its queue
    #[arg(long, group = "change", allow_negative_numbers = true)]
    pub(crate) priority: Option<i32>,
    /// The new name
    #[arg(long, group = "change")]
    pub(crate) name: Option<String>,
    /// The new comment
    #[arg(long, group = "change")]
    pub(crate) comment: Option<String>,
}
