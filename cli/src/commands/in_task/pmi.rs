//! `berth pmi`: the rendezvous server for MPICH and its derivatives when each rank is a task.
//!
//! It speaks PMI-1 on the port that `PMI_PORT` names. Each rank puts its address into a shared key-value store, waits
//! for the others, and looks theirs up.

use std::net::TcpListener;
use std::sync::Arc;

use crate::failure::{CliError, CliResult};
use crate::pmi::PmiServer;

/// The stack size of each rank's connection thread.
const STACK_BYTES: usize = 128 << 10;

/// Parses an environment variable that is set for every task of a gang.
pub(crate) fn required_env<T: std::str::FromStr>(name: &str) -> Result<T, CliError> {
    let value = std::env::var(name).ok().and_then(|text| text.parse().ok());
    value.ok_or_else(|| {
        let hint =
            "this command works only inside a gang's tasks, with the launcher of the same name";
        CliError::usage(format!("{name} is not set"), hint)
    })
}

/// Serves the tasks of this job for as long as its first one runs.
pub(crate) fn serve() -> CliResult {
    let host: String = required_env("MASTER_ADDR")?;
    let port: u16 = required_env("MASTER_PORT")?;
    let size = required_env("WORLD_SIZE")?;
    let address = format!("{host}:{port}");
    let listener = TcpListener::bind(&address)
        .map_err(|e| CliError::local(format!("cannot listen on {address}: {e}"), ""))?;
    let server = Arc::new(PmiServer::for_gang(size));
    loop {
        let (stream, _) = listener.accept()?;
        let server = Arc::clone(&server);
        // PMI-1 clients state their own rank. A client that disconnects reports its own error.
        std::thread::Builder::new()
            .stack_size(STACK_BYTES)
            .spawn(move || server.serve(0, &stream))?;
    }
}
