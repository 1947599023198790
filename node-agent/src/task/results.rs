//! Builds the tar archive for `berth fetch` from the files in a task's working directory that match `download`.

use std::fs::File;
use std::io::{self, BufWriter, Read, Write};
use std::path::Path;

use bytes::Bytes;
use ignore::WalkBuilder;
use ignore::gitignore::GitignoreBuilder;
use tokio::sync::mpsc;

use crate::impersonate::{as_account, open_regular};
use crate::task::manifest::TaskManifest;

const CHUNK_BYTES: usize = 64 << 10;

struct ChunkSender(mpsc::Sender<io::Result<Bytes>>);

impl Write for ChunkSender {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let sent = self.0.blocking_send(Ok(Bytes::copy_from_slice(data)));
        sent.map(|()| data.len())
            .map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Produces the archive in chunks, no faster than they are received.
pub(crate) fn stream_archive(manifest: TaskManifest) -> mpsc::Receiver<io::Result<Bytes>> {
    let (sender, receiver) = mpsc::channel(4);
    crate::blocking::spawn(move || {
        let out = BufWriter::with_capacity(CHUNK_BYTES, ChunkSender(sender.clone()));
        if let Err(error) =
            as_account(manifest.account(), || write_archive(&manifest, out)).flatten()
        {
            // The reader may be gone.
            let _ = sender.blocking_send(Err(error));
        }
    });
    receiver
}

/// Archives every readable match first, and only then reports unreadable ones.
fn write_archive(manifest: &TaskManifest, out: impl Write) -> io::Result<()> {
    if manifest.download.is_empty() {
        return Err(io::Error::other(
            "no results of this task are left on its node",
        ));
    }
    let root = Path::new(&manifest.entry.work_dir).canonicalize()?;
    let mut patterns = GitignoreBuilder::new(&root);
    for pattern in &manifest.download {
        patterns.add_line(None, pattern).map_err(io::Error::other)?;
    }
    let patterns = patterns.build().map_err(io::Error::other)?;
    let is_selected = {
        let root = root.clone();
        move |path: &Path| {
            path.starts_with(&root)
                && patterns
                    .matched_path_or_any_parents(path, false)
                    .is_ignore()
        }
    };
    let may_contain_results = {
        let is_selected = is_selected.clone();
        move |path: &Path| is_selected(path) || is_selected(&path.join("any"))
    };
    // Skip symlinks that match no pattern: they may lead to a whole dataset.
    let mut walk = WalkBuilder::new(&root);
    walk.standard_filters(false)
        .follow_links(true)
        .filter_entry({
            let may_contain_results = may_contain_results.clone();
            move |entry| !entry.path_is_symlink() || may_contain_results(entry.path())
        });
    let mut archive = tar::Builder::new(out);
    let mut errors = Vec::new();
    for entry in walk.build() {
        match entry {
            Ok(entry)
                if entry.file_type().is_some_and(|kind| kind.is_file())
                    && is_selected(entry.path()) =>
            {
                let name = entry.path().strip_prefix(&root).map_err(io::Error::other)?;
                let with_name = |error| format!("{}: {error}", name.display());
                match open_regular(entry.path()) {
                    Ok(file) => append_file(&mut archive, file, name)
                        .map_err(|e| io::Error::other(with_name(e)))?,
                    Err(error) => errors.push(with_name(error)),
                }
            }
            Err(error) if error_path(&error).is_none_or(&may_contain_results) => {
                errors.push(error.to_string())
            }
            _ => {}
        }
    }
    archive.into_inner()?.flush()?;
    match errors.as_slice() {
        [] => Ok(()),
        [only] => Err(io::Error::other(only.clone())),
        [first, more @ ..] => Err(io::Error::other(format!(
            "{first}; and {} more",
            more.len()
        ))),
    }
}

fn error_path(error: &ignore::Error) -> Option<&Path> {
    match error {
        ignore::Error::WithPath { path, .. } | ignore::Error::Loop { child: path, .. } => {
            Some(path)
        }
        ignore::Error::WithDepth { err, .. } => error_path(err),
        _ => None,
    }
}

fn append_file(archive: &mut tar::Builder<impl Write>, file: File, name: &Path) -> io::Result<()> {
    let mut header = tar::Header::new_gnu();
    header.set_metadata(&file.metadata()?);
    // The job may still be writing it.
    let mut data = file.take(header.size()?);
    archive.append_data(&mut header, name, &mut data)?;
    match data.limit() {
        0 => Ok(()),
        _ => Err(io::Error::other(
            "it has shrunk while it was read; fetch again",
        )),
    }
}
