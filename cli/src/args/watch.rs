//! `berth ui`, `berth demo`, `berth wait` and `berth notify`.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use berth_types::messages::Occasion;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, Subcommand};

use super::values::duration;

/// `berth ui`.
#[derive(Debug, Args)]
pub(crate) struct Ui {
    /// Where it listens [default: 127.0.0.1:7680, or a free port]
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) listen: Option<SocketAddr>,
    /// Print the address, and open no browser
    #[arg(long)]
    pub(crate) no_open: bool,
    /// Serve below this path, for a proxy that passes it on
    #[arg(long, value_name = "PATH", default_value = "/")]
    pub(crate) prefix: String,
    /// Serve a team, behind a proxy that signs people in and sends the secret in this file
    #[arg(long, value_name = "FILE")]
    pub(crate) proxy_secret: Option<PathBuf>,
    /// The header in which the proxy names who has signed in
    #[arg(
        long,
        value_name = "NAME",
        default_value = "X-Forwarded-User",
        requires = "proxy_secret"
    )]
    pub(crate) user_header: String,
    /// People without a role see what viewers do
    #[arg(long, requires = "proxy_secret")]
    pub(crate) guests: bool,
}

/// `berth demo`.
#[derive(Debug, Args)]
pub(crate) struct Demo {
    /// Made-up nodes, with 8 GPUs each
    #[arg(long, default_value_t = 24, value_parser = clap::value_parser!(u32).range(4..=10_000))]
    pub(crate) nodes: u32,
    /// Made-up jobs that run or wait [default: two for each node]
    #[arg(long, value_parser = clap::value_parser!(u32).range(..=200_000))]
    pub(crate) jobs: Option<u32>,
    /// Scheduling policy: which jobs start first, and where [default: learned]
    #[arg(long, value_name = "NAME")]
    pub(crate) policy: Option<String>,
    /// Print the page's address, and open no browser
    #[arg(long)]
    pub(crate) no_open: bool,
}

/// `berth wait`.
#[derive(Debug, Args)]
pub(crate) struct Wait {
    /// Jobs, by id or name
    #[arg(required = true, value_name = "JOB")]
    pub(crate) ids: Vec<String>,
    /// Tell of each element of an array as it ends
    #[arg(long)]
    pub(crate) each: bool,
    /// First fetch what each has named in `download`, into a folder below this one that has its id
    #[arg(long, value_name = "DIR")]
    pub(crate) fetch: Option<PathBuf>,
}

/// `berth notify`.
#[derive(Debug, Subcommand)]
pub(crate) enum NotifyAction {
    /// Say what you are told of, and where; what is not named stays as it is
    Set {
        /// Occasions, with commas between; nodes and policy are for admins [default: end]
        #[arg(long, value_delimiter = ',', value_parser = PossibleValuesParser::new(Occasion::NAMES).try_map(|name| Occasion::named(&name).ok_or("not known")))]
        on: Option<Vec<Occasion>>,
        /// A webhook or a mail address; may be repeated
        #[arg(long, value_name = "ADDRESS")]
        to: Option<Vec<String>>,
        /// How long a wait is long [default: 1h]
        #[arg(long, value_name = "DURATION", value_parser = duration)]
        wait: Option<Duration>,
        /// For how long a GPU must have been idle [default: 30m]
        #[arg(long, value_name = "DURATION", value_parser = duration)]
        idle: Option<Duration>,
    },
    /// Be told only of jobs that ask for it, and name an address
    Off,
    /// Send a message to each of your addresses, and say whether it has arrived
    Test,
    /// Print the key with which your webhooks are signed
    Key,
}
