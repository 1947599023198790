//! `berth gateway` and `berth key`.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{Args, Subcommand};

#[derive(Debug, Args)]
pub(crate) struct Gateway {
    /// Where clients call. Off loopback it needs --cert and --cert-key, and every request a key
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:7680")]
    pub(crate) listen: SocketAddr,
    /// Its chain of certificates in PEM, read again when it changes
    #[arg(long, value_name = "FILE", requires = "cert_key")]
    pub(crate) cert: Option<PathBuf>,
    /// The private key of that certificate
    #[arg(long, value_name = "FILE", requires = "cert")]
    pub(crate) cert_key: Option<PathBuf>,
    /// Ask for keys on loopback, too: behind a proxy, or where other accounts must not call
    #[arg(long)]
    pub(crate) keys: bool,
    /// What `berth services` shows as its address [default: made from --listen]
    #[arg(long, value_name = "URL")]
    pub(crate) url: Option<String>,
    /// Also show /metrics and /targets of all users there, without TLS or a key
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) metrics: Option<SocketAddr>,
}

#[derive(Debug, Args)]
pub(crate) struct Key {
    /// Whose keys; for admins [default: your own]
    #[arg(long, global = true)]
    pub(crate) user: Option<String>,
    #[command(subcommand)]
    pub(crate) action: Option<KeyAction>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum KeyAction {
    /// Make a key to all your services, and print it this once
    Create {
        /// To tell it from your others
        name: String,
    },
    /// List their names
    List,
    /// Gateways refuse it within a second
    Delete {
        /// Its name
        #[arg(id = "key", value_name = "NAME")]
        name: String,
    },
}
