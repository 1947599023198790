//! What `berth fetch` brings back: the files of a task's working directory that `download` names, as a tar archive.

use std::fs::File;
use std::io::{self, BufWriter, Read, Write};
use std::path::Path;

use bytes::Bytes;
use ignore::WalkBuilder;
use ignore::gitignore::GitignoreBuilder;
use tokio::sync::mpsc;

use crate::impersonate::{acting, open_plain};
use crate::task::manifest::TaskManifest;

const PIECE_BYTES: usize = 64 << 10;

struct Pieces(mpsc::Sender<io::Result<Bytes>>);

impl Write for Pieces {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let sent = self.0.blocking_send(Ok(Bytes::copy_from_slice(data)));
        sent.map(|()| data.len())
            .map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The archive in pieces, made as fast as they are taken.
pub(crate) fn archive(manifest: TaskManifest) -> mpsc::Receiver<io::Result<Bytes>> {
    let (pieces, taken) = mpsc::channel(4);
    crate::blocking::spawn(move || {
        let out = BufWriter::with_capacity(PIECE_BYTES, Pieces(pieces.clone()));
        if let Err(error) = acting(manifest.account(), || pack(&manifest, out)).flatten() {
            // The reader may be gone.
            let _ = pieces.blocking_send(Err(error));
        }
    });
    taken
}

/// What cannot be read is told after all else has been sent.
fn pack(manifest: &TaskManifest, out: impl Write) -> io::Result<()> {
    if manifest.download.is_empty() {
        return Err(io::Error::other(
            "no results of this task are left on its node",
        ));
    }
    let root = Path::new(&manifest.entry.work_dir).canonicalize()?;
    let mut wanted = GitignoreBuilder::new(&root);
    for pattern in &manifest.download {
        wanted.add_line(None, pattern).map_err(io::Error::other)?;
    }
    let wanted = wanted.build().map_err(io::Error::other)?;
    let is_wanted = {
        let root = root.clone();
        move |path: &Path| {
            path.starts_with(&root) && wanted.matched_path_or_any_parents(path, false).is_ignore()
        }
    };
    let may_hold = {
        let is_wanted = is_wanted.clone();
        move |path: &Path| is_wanted(path) || is_wanted(&path.join("any"))
    };
    // Links that no pattern means may lead to all of a dataset.
    let mut walk = WalkBuilder::new(&root);
    walk.standard_filters(false)
        .follow_links(true)
        .filter_entry({
            let may_hold = may_hold.clone();
            move |entry| !entry.path_is_symlink() || may_hold(entry.path())
        });
    let (mut archive, mut unread) = (tar::Builder::new(out), Vec::new());
    for entry in walk.build() {
        match entry {
            Ok(entry)
                if entry.file_type().is_some_and(|kind| kind.is_file())
                    && is_wanted(entry.path()) =>
            {
                let name = entry.path().strip_prefix(&root).map_err(io::Error::other)?;
                let named = |error| format!("{}: {error}", name.display());
                match open_plain(entry.path()) {
                    Ok(file) => {
                        add(&mut archive, file, name).map_err(|e| io::Error::other(named(e)))?
                    }
                    Err(error) => unread.push(named(error)),
                }
            }
            Err(error) if path_of(&error).is_none_or(&may_hold) => unread.push(error.to_string()),
            _ => {}
        }
    }
    archive.into_inner()?.flush()?;
    match unread.as_slice() {
        [] => Ok(()),
        [one] => Err(io::Error::other(one.clone())),
        [first, more @ ..] => Err(io::Error::other(format!(
            "{first}; and {} more",
            more.len()
        ))),
    }
}

fn path_of(error: &ignore::Error) -> Option<&Path> {
    match error {
        ignore::Error::WithPath { path, .. } | ignore::Error::Loop { child: path, .. } => {
            Some(path)
        }
        ignore::Error::WithDepth { err, .. } => path_of(err),
        _ => None,
    }
}

fn add(archive: &mut tar::Builder<impl Write>, file: File, name: &Path) -> io::Result<()> {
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
