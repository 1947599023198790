//! What `berth fetch` brings back: the files of a task's working directory that `download` names, as a tar archive.

use std::io::{self, BufWriter, Read, Write};
use std::path::Path;

use bytes::Bytes;
use ignore::WalkBuilder;
use ignore::gitignore::GitignoreBuilder;
use tokio::sync::mpsc;

use crate::acting::{acting, open_plain};
use crate::note::Note;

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
pub(super) fn archive(note: Note) -> mpsc::Receiver<io::Result<Bytes>> {
    let (pieces, taken) = mpsc::channel(4);
    tokio::task::spawn_blocking(move || {
        let out = BufWriter::with_capacity(PIECE_BYTES, Pieces(pieces.clone()));
        if let Err(error) = acting(note.account(), || pack(&note, out)).flatten() {
            // The reader may be gone.
            let _ = pieces.blocking_send(Err(error));
        }
    });
    taken
}

fn pack(note: &Note, out: impl Write) -> io::Result<()> {
    if note.download.is_empty() {
        return Err(io::Error::other(
            "no results of this task are left on its node",
        ));
    }
    let root = Path::new(&note.entry.work_dir).canonicalize()?;
    let mut wanted = GitignoreBuilder::new(&root);
    for pattern in &note.download {
        wanted.add_line(None, pattern).map_err(io::Error::other)?;
    }
    let wanted = wanted.build().map_err(io::Error::other)?;
    let is_wanted = |path: &Path| {
        path.starts_with(&root) && wanted.matched_path_or_any_parents(path, false).is_ignore()
    };
    let mut archive = tar::Builder::new(out);
    for entry in WalkBuilder::new(&root).standard_filters(false).build() {
        let entry = match entry {
            Ok(entry) => entry,
            Err(ignore::Error::WithPath { path, .. }) if !is_wanted(&path.join("any")) => continue,
            Err(error) => return Err(io::Error::other(error)),
        };
        if entry.file_type().is_some_and(|kind| kind.is_file()) && is_wanted(entry.path()) {
            let name = entry.path().strip_prefix(&root).map_err(io::Error::other)?;
            add(&mut archive, entry.path(), name)
                .map_err(|error| io::Error::other(format!("{}: {error}", name.display())))?;
        }
    }
    archive.into_inner()?.flush()
}

fn add(archive: &mut tar::Builder<impl Write>, path: &Path, name: &Path) -> io::Result<()> {
    let file = open_plain(path)?;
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
