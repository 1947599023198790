//! `berth pmi`: how programs of MPICH and its relatives find each other where each of them is a task.
//!
//! It speaks the first version of their process management interface (PMI-1), over the port that `PMI_PORT` names. Each program
//! puts its address into a common table, waits for the others, and looks theirs up.

use std::net::TcpListener;
use std::sync::Arc;

use crate::failure::{Failure, Outcome};
use crate::pmi::Server;

/// For the thread that each rank has here.
const STACK_BYTES: usize = 128 << 10;

/// What every task of a gang is told.
pub(crate) fn variable<T: std::str::FromStr>(name: &str) -> Result<T, Failure> {
    let value = std::env::var(name).ok().and_then(|text| text.parse().ok());
    value.ok_or_else(|| {
        let hint =
            "this command works only inside a gang's tasks, with the launcher of the same name";
        Failure::usage(format!("{name} is not set"), hint)
    })
}

/// Serves the tasks of this job for as long as its first one runs.
pub(crate) fn serve() -> Outcome {
    let (host, port): (String, u16) = (variable("MASTER_ADDR")?, variable("MASTER_PORT")?);
    let size = variable("WORLD_SIZE")?;
    let address = format!("{host}:{port}");
    let listener = TcpListener::bind(&address);
    let listener =
        listener.map_err(|e| Failure::local(format!("cannot listen on {address}: {e}"), ""))?;
    let server = Arc::new(Server::of_gang(size));
    loop {
        let ((stream, _), server) = (listener.accept()?, Arc::clone(&server));
        // Ranks name themselves in this version. One that breaks off has told why itself.
        std::thread::Builder::new()
            .stack_size(STACK_BYTES)
            .spawn(move || server.serve(0, &stream))?;
    }
}
