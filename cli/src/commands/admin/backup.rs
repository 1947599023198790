//! The cluster's state into a file, and a new cluster out of one.

use std::io::{IsTerminal, Write};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use berth_client::Client;
use berth_host::Output;
use serde_json::json;
use sha2::{Digest, Sha256};

use crate::args::Restore;
use crate::console::note;
use crate::context::Context;
use crate::failure::{Failure, Outcome, exit};
use crate::local::daemons::SCHEDULER;
use crate::local::process::{asked_to_end, find_program};
use crate::show::progress::{self, Progress};

/// A snapshot that has been saved.
pub(crate) struct Saved {
    /// The log index of its state.
    index: u64,
    /// Its size.
    bytes: u64,
    /// Its hash, in hexadecimal.
    sha256: String,
}

/// `berth backup FILE`. The file is there whole and durable, or not at all.
pub(crate) async fn backup(context: &Context, path: &Path) -> Outcome {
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

/// Saves the cluster's state, whole and durable, or nothing.
pub(crate) async fn save(client: &Client, path: &Path) -> Result<Saved, Failure> {
    let mut stream = client.snapshot().await?;
    let failed = |e| Failure::file(path, e);
    // It has everybody's commands and variables.
    let mut target = Output::with_mode(path, 0o600).map_err(failed)?;
    let mut hash = Sha256::new();
    let (mut index, mut total, mut bytes) = (0, 0, 0u64);
    let progress = Progress::of_bytes("copying the cluster's state");
    while let Some(chunk) = stream
        .message()
        .await
        .map_err(|s| Failure::from(berth_proto::from_status(&s)))?
    {
        (index, total) = (chunk.index, chunk.total_bytes);
        bytes += chunk.data.len() as u64;
        progress.at(bytes, total);
        hash.update(&chunk.data);
        target.write_all(&chunk.data).map_err(failed)?;
    }
    if bytes != total || total == 0 {
        return Err(Failure::local(
            format!("the master sent {bytes} of {total} bytes"),
            "try again",
        ));
    }
    target.finish().map_err(failed)?;
    Ok(Saved {
        index,
        bytes,
        sha256: hash.finalize().iter().map(|b| format!("{b:02x}")).collect(),
    })
}

/// `berth restore FILE`: the master's own program does it, since only it knows its files.
pub(crate) fn restore(args: &Restore) -> Outcome {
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
