//! `berth slurm`.

use std::path::PathBuf;

use clap::Subcommand;

/// What to do for a site that comes from Slurm.
#[derive(Debug, Subcommand)]
pub enum SlurmAction {
    /// Install sbatch, srun, squeue and the other Slurm commands as links to `berth`
    Install {
        /// Directory for the links; created if missing
        #[arg(id = "target", value_name = "DIR")]
        directory: PathBuf,
        /// Overwrite existing files of these names, such as Slurm's own binaries
        #[arg(long)]
        force: bool,
    },
    /// Translate a slurm.conf into queues, labels and racks, and list unsupported settings
    Import {
        /// Path of slurm.conf; included files and the topology.conf next to it are read too
        file: PathBuf,
        /// Create the queues on the cluster
        #[arg(long)]
        apply: bool,
        /// Write each node's settings to DIR/NAME.toml, to be added to its agent's configuration
        #[arg(long, value_name = "DIR")]
        nodes: Option<PathBuf>,
    },
}
