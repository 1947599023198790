//! `berth gateway` and `berth key`.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{Args, Subcommand};

#[derive(Debug, Args)]
pub(crate) struct Gateway {
    /// Listen address; a non-loopback address requires --cert and --cert-key, and an API key in every request
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:7680")]
    pub(crate) listen: SocketAddr,
    /// TLS certificate chain (PEM), reloaded when it changes
    #[arg(long, value_name = "FILE", requires = "cert_key")]
    pub(crate) cert: Option<PathBuf>,
    /// The private key of that certificate
    #[arg(long, value_name = "FILE", requires = "cert")]
    pub(crate) cert_key: Option<PathBuf>,
    /// Require API keys on loopback too, for example behind a proxy or on a shared machine
    #[arg(long)]
    pub(crate) keys: bool,
    /// Public URL that `berth services` shows [default: derived from --listen]
    #[arg(long, value_name = "URL")]
    pub(crate) url: Option<String>,
    /// Serve /metrics and /targets for all users' services at this address, without TLS or authentication
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) metrics: Option<SocketAddr>,
}

#[derive(Debug, Args)]
pub(crate) struct Key {
    /// Manage this user's keys (admins only) [default: your own]
    #[arg(long, global = true)]
    pub(crate) user: Option<String>,
    #[command(subcommand)]
    pub(crate) action: Option<KeyAction>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum KeyAction {
    /// Create an API key for all your services; it is printed only once
    Create {
        /// Name of the key
        name: String,
    },
    /// List the names of your API keys
    List,
    /// Delete an API key; gateways reject it within a second
    Delete {
        /// Name of the key
        #[arg(id = "key", value_name = "NAME")]
        name: String,
    },
}
