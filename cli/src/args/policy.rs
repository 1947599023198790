//! `berth policy`.

use std::path::PathBuf;

use berth_types::{Canary, PolicyMode};
use clap::{Args, Subcommand};

/// What to do with the learned policy.
#[derive(Debug, Subcommand)]
pub(crate) enum PolicyAction {
    /// Show which policy decides, and how well the learned one does; or one of the learned policy's artifacts
    Show {
        /// Version of an artifact, which is one trained state of the learned policy
        artifact: Option<String>,
    },
    /// List the learned policy's artifacts: the trained states that it can decide by
    List,
    /// Put an artifact on every master; it decides only once it is promoted
    Load {
        /// A file that `berth-train` wrote
        file: PathBuf,
        #[command(flatten)]
        why: Why,
    },
    /// Let the learned policy decide by another artifact
    Promote {
        /// Its version, or `shipped` for the one that comes with the program; without it the one loaded last
        artifact: Option<String>,
        #[command(flatten)]
        why: Why,
    },
    /// Train on this cluster's history and test on its newest jobs; a candidate that wins goes to live by itself
    Train {
        /// Test this artifact instead of training one
        #[arg(long, value_name = "FILE")]
        candidate: Option<PathBuf>,
        /// Only print how it compares
        #[arg(long)]
        dry_run: bool,
    },
    /// Let the configured policy decide alone
    Off(Why),
    /// Try the learned policy without effect: what it would do is only counted
    Shadow(Why),
    /// Let the learned policy decide about some jobs
    Canary(CanaryArgs),
    /// Let the learned policy decide about all jobs
    Live(Why),
    /// Return to the mode and artifact before
    Rollback(Why),
    /// Explain what the learned policy wants to do with a job
    Explain {
        /// Id, the start of one, or a name
        job: String,
    },
}

/// Why something is changed.
#[derive(Debug, Default, Args)]
pub(crate) struct Why {
    /// A note for others, shown in `berth events`
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) reason: String,
}

/// `berth policy canary`.
#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("jobs").required(true))]
pub(crate) struct CanaryArgs {
    /// Jobs of this queue
    #[arg(long, value_name = "QUEUE", group = "jobs")]
    queue: Option<String>,
    /// So many of every hundred jobs
    #[arg(long, value_name = "PERCENT", group = "jobs", value_parser = clap::value_parser!(u8).range(1..=99))]
    percent: Option<u8>,
    #[command(flatten)]
    pub(crate) why: Why,
}

impl CanaryArgs {
    /// The mode that is meant.
    pub(crate) fn mode(&self) -> PolicyMode {
        PolicyMode::Canary(match (&self.queue, self.percent) {
            (Some(queue), _) => Canary::Queue(queue.clone()),
            (None, percent) => Canary::Percent(percent.unwrap_or_default()),
        })
    }
}
