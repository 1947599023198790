//! `berth forward`.

use clap::Args;

/// `berth forward`.
#[derive(Debug, Args)]
pub(crate) struct Forward {
    /// Job id or name
    pub(crate) id: String,
    /// Port in the job, or LOCAL:PORT to choose the local port [default: the job's dashboard]
    #[arg(value_parser = ports)]
    pub(crate) port: Option<Ports>,
    /// Rank of the worker to connect to
    #[arg(long, default_value_t = 0)]
    pub(crate) rank: u32,
}

/// A port of a job, and the one here if somebody chose it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Ports {
    pub(crate) here: Option<u16>,
    pub(crate) there: u16,
}

fn ports(text: &str) -> Result<Ports, String> {
    let port = |text: &str| {
        let port = text.parse::<u16>().ok().filter(|port| *port > 0);
        port.ok_or_else(|| format!("`{text}` is not a port: give a number from 1 to 65535"))
    };
    let (here, there) = match text.split_once(':') {
        Some((here, there)) => (Some(port(here)?), there),
        None => (None, text),
    };
    Ok(Ports {
        here,
        there: port(there)?,
    })
}
