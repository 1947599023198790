//! `berth secret` and `berth fetch`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

/// `berth secret`.
#[derive(Debug, Args)]
pub(crate) struct Secret {
    #[command(subcommand)]
    pub(crate) action: Option<SecretAction>,
    /// For admins: whose secrets [default: yours]
    #[arg(long, global = true)]
    pub(crate) user: Option<String>,
}

/// What is done with secrets.
#[derive(Debug, Subcommand)]
pub(crate) enum SecretAction {
    /// Set one: its value is asked for, or read from standard input
    Set {
        /// The name of a variable, such as WANDB_API_KEY
        #[arg(id = "secret", value_name = "NAME")]
        name: String,
        /// Take the value from this file, byte for byte
        #[arg(long, value_name = "FILE")]
        from_file: Option<PathBuf>,
        /// A value by mistake, which an error of the parser would repeat
        #[arg(hide = true)]
        value: Vec<String>,
    },
    /// Their names; nothing shows a value
    List,
    /// Delete one
    Delete {
        /// Its name
        #[arg(id = "secret", value_name = "NAME")]
        name: String,
    },
    /// On a master: put a new key first into the file that `secret_keys` names
    NewKey {
        /// The file; made if it is missing
        file: PathBuf,
    },
    /// Encrypt all secrets and batch scripts under the first key, so that the others can be deleted
    Reseal,
}

/// `berth fetch`.
#[derive(Debug, Args)]
pub(crate) struct Fetch {
    /// The job. Each element of an array gets a directory of its own
    pub(crate) id: String,
    /// Where the files go
    #[arg(long, value_name = "DIRECTORY", default_value = ".")]
    pub(crate) to: PathBuf,
    /// Only from the node of this worker [default: all nodes of the last attempt]
    #[arg(long)]
    pub(crate) rank: Option<u32>,
    /// Replace files here that have another content
    #[arg(short, long)]
    pub(crate) force: bool,
}
