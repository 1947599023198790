//! `berth slurm`.

use std::path::PathBuf;

use clap::Subcommand;

/// What to do for a site that comes from Slurm.
#[derive(Debug, Subcommand)]
pub(crate) enum SlurmAction {
    /// Put sbatch, srun, squeue and the others into a directory, as links to this program
    Install {
        /// Made if it is not there
        #[arg(id = "target", value_name = "DIR")]
        directory: PathBuf,
        /// Replace programs of these names, such as Slurm's own
        #[arg(long)]
        force: bool,
    },
    /// Show the queues, labels and racks that a slurm.conf comes to, and what has no counterpart
    Import {
        /// The site's slurm.conf; topology.conf and what it includes are read beside it
        file: PathBuf,
        /// Make those queues on the cluster
        #[arg(long)]
        apply: bool,
        /// Write each node's settings to DIR/NAME.toml, to be added to its agent's configuration
        #[arg(long, value_name = "DIR")]
        nodes: Option<PathBuf>,
    },
}
