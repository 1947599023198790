//! Whether this machine is fit to be a node: `berth-agent doctor`. It changes nothing, and needs no privileges.

mod driver;
mod host;

use std::io::{self, Write};
use std::path::Path;

use berth_types::diagnosis::Diagnosis;

use crate::launch::container::Runtime;

/// Prints a line of JSON for each check; with `only_gpus`, one for the GPUs that this process finds.
///
/// # Errors
/// If the probe cannot be started, or nobody reads.
pub fn run(only_gpus: bool) -> io::Result<()> {
    let mut out = io::stdout().lock();
    if only_gpus {
        return writeln!(out, "{}", serde_json::to_string(&driver::survey()?.seen())?);
    }
    let root = host::Host(Path::new("/"));
    let mut all: Vec<Diagnosis> = Vec::new();
    // A task finds only its job's GPUs. Masters know how all of them are doing.
    if std::env::var_os("BERTH_TASK_DIR").is_none() {
        all.extend(driver::survey()?.diagnose(root.gpus_on_bus()));
    }
    all.extend(root.diagnose(Runtime::detect().map(|runtime| runtime.kind)));
    all.push(host::clock(host::is_synchronised()));
    all.iter()
        .try_for_each(|one| writeln!(out, "{}", serde_json::to_string(one)?))
}
