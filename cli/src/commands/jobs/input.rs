//! Standard input of `berth run`: whether there is any, and what happens if it cannot arrive.

use std::fs::File;
use std::io::IsTerminal;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;

use berth_client::Client;
use berth_client::attach::input::{self, InputError, Source};
use berth_proto::step::INPUT_ID;
use berth_types::JobId;
use rustix::fs::{OFlags, fcntl_getfl};

use crate::console::note;
use crate::context::Context;
use crate::failure::Failure;

/// Standard input, if somebody may have something to say there.
pub(super) fn open() -> std::io::Result<Option<Source>> {
    let stdin = std::io::stdin();
    let file = File::from(stdin.as_fd().try_clone_to_owned()?);
    let found = file.metadata()?;
    let is_null = |null: std::fs::Metadata| null.rdev() == found.rdev();
    let is_ours = match stdin.is_terminal() {
        // A job of the shell that runs in the background would be stopped for reading.
        true => rustix::termios::tcgetpgrp(&stdin) == Ok(rustix::process::getpgrp()),
        false => {
            !(found.is_dir()
                || fcntl_getfl(&file)?.contains(OFlags::WRONLY)
                || std::fs::metadata("/dev/null").is_ok_and(is_null))
        }
    };
    match is_ours.then(|| Source::new(file)).transpose() {
        Err(error) if stdin.is_terminal() => {
            note(&format!("terminal input is not forwarded: {error}"));
            Ok(None)
        }
        source => source,
    }
}

/// Passes it on for as long as it is polled. Returns if the job cannot get all of it, and has cancelled the job then.
pub(super) async fn pass_on(
    context: &Context,
    client: &Client,
    id: JobId,
    source: &Source,
) -> Failure {
    let is_typed = std::io::stdin().is_terminal();
    let error = input::pass_on(client, (id, INPUT_ID), source, note).await;
    // A key that was pressed by chance is no reason to end a job.
    if is_typed {
        note(&error.to_string());
        return std::future::pending().await;
    }
    if let Err(failure) = client.cancel(id, &context.user()).await {
        note(&format!("job {id} cannot be cancelled: {failure}"));
    }
    let hint = match error {
        InputError::Unreadable(_) => "",
        InputError::OldAgent(_) => {
            "upgrade it, or let the job read a file; `< /dev/null` runs it without input"
        }
    };
    Failure::local(format!("giving up on job {id}: {error}"), hint)
}
