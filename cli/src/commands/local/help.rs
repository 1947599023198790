//! What needs no cluster: the schema, shell completion, the list of exit codes.

use std::io::Write;
use std::path::PathBuf;

use berth_client::address::absolute;
use berth_job::jobfile::schema;
use clap_complete::Shell;

use crate::complete;
use crate::failure::{EXIT_CODES, Outcome};

/// `berth schema`.
pub(crate) fn schema() -> Outcome {
    let mut out = std::io::stdout().lock();
    out.write_all(schema::text().as_bytes())?;
    Ok(0)
}

/// `berth completion SHELL`.
pub(crate) fn completion(shell: Shell) -> Outcome {
    // As a name it is found in `PATH`, also after an upgrade; a path may be relative.
    let called = std::env::args_os().next().map(PathBuf::from);
    let path = called.filter(|path| path.components().count() > 1);
    let program = path.map_or("berth".to_owned(), |path| {
        absolute(&path).display().to_string()
    });
    let script = complete::script(shell, &program)?;
    std::io::stdout().lock().write_all(&script)?;
    Ok(0)
}

/// `berth exit-codes`.
pub(crate) fn exit_codes() -> Outcome {
    std::io::stdout().lock().write_all(EXIT_CODES.as_bytes())?;
    Ok(0)
}
