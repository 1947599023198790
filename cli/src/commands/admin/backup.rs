//! The cluster's state into a file, and a new cluster out of one.

use std::io::IsTerminal;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use berth_frontend::backup::{Saved, save};
use serde_json::json;

use crate::args::Restore;
use crate::console::note;
use crate::context::Context;
use crate::failure::{Failure, Outcome, exit};
use crate::local::daemons::SCHEDULER;
use crate::process::{asked_to_end, find_program};
use crate::show::progress;

/// `berth backup FILE`. The file is there whole and durable, or not at all.
pub(crate) async fn backup(context: &Context, path: &Path, data_dir: Option<PathBuf>) -> Outcome {
    if let Some(dir) = data_dir {
        let program = find_program(SCHEDULER)?;
        let mut command = Command::new(&program);
        command
            .args(["backup", "--data-dir"])
            .arg(dir)
            .arg("--")
            .arg(path);
        return Err(Failure::file(&program, command.exec()));
    }
    let client = context.client()?;
    let Saved {
        index,
        bytes,
        sha256,
    } = tokio::select! {
        saved = save(&client, path) => saved?,
        // What is unfinished goes with it.
        code = asked_to_end()? => return Ok(code),
    };
    let file = path.display().to_string();
    let sentence =
        format!("saved {bytes} bytes to {file}: the state at log index {index}, sha256 {sha256}");
    if !path.is_file() {
        // What was written to may be standard output, and nothing may follow the data.
        note(&sentence);
        return Ok(0);
    }
    let value = json!({ "file": file, "bytes": bytes, "index": index, "sha256": sha256 });
    context.screen.say(&sentence, value, &file)?;
    Ok(0)
}

/// `berth restore FILE`: the master's own program does it, since only it knows its files.
pub(crate) fn restore(args: &Restore) -> Outcome {
    if args.file.is_dir() {
        let what = format!("{} is a directory, not a backup", args.file.display());
        let hint = "`berth backup FILE --data-dir DIR` makes one from a master's data directory";
        return Err(Failure::usage(what, hint));
    }
    if !args.file.is_file() {
        let missing = std::io::Error::from(std::io::ErrorKind::NotFound);
        return Err(Failure::file(&args.file, missing));
    }
    let only = args.address.as_ref().map(|a| format!("{}={a}", args.id));
    let program = find_program(SCHEDULER)?;
    let mut command = Command::new(&program);
    command.arg("restore").arg("--backup").arg(&args.file);
    command.arg("--data-dir").arg(&args.data_dir);
    command.arg("--id").arg(args.id.to_string());
    command.args(args.bump.map(|ids| format!("--bump={ids}")));
    for master in args.master.iter().chain(&only) {
        command.arg("--master").arg(master);
    }
    if !std::io::stderr().is_terminal() {
        let error = command.exec();
        return Err(Failure::file(program, error));
    }
    let waited = command
        .spawn()
        .and_then(|mut child| progress::wait(&mut child, "restoring the cluster's state"));
    let code = waited.map_err(|e| Failure::file(program, e))?.code();
    let code = code.and_then(|code| u8::try_from(code).ok());
    Ok(code.unwrap_or(exit::FAILED))
}
