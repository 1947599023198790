//! Builds the tar archive for `berth fetch` from the files in a task's working directory that match `download`.

use std::fs::File;
use std::io::{self, BufWriter, Read, Write};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use ignore::WalkBuilder;
use ignore::gitignore::{Gitignore, GitignoreBuilder};
use tokio::sync::mpsc;

use crate::impersonate::{as_account, open_regular};
use crate::task::manifest::TaskManifest;

const CHUNK_BYTES: usize = 64 << 10;
const MAX_QUEUED_CHUNKS: usize = 4;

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

/// A job's `download` patterns, which have the syntax of `.gitignore`.
#[derive(Clone)]
pub(crate) struct DownloadFilter {
    root: PathBuf,
    patterns: Gitignore,
}

impl DownloadFilter {
    pub(crate) fn new(root: &Path, download: &[String]) -> Result<Self, ignore::Error> {
        let mut patterns = GitignoreBuilder::new(root);
        for pattern in download {
            patterns.add_line(None, pattern)?;
        }
        Ok(Self {
            root: root.to_owned(),
            patterns: patterns.build()?,
        })
    }

    pub(crate) fn selects(&self, file: &Path) -> bool {
        let Self { root, patterns } = self;
        file.starts_with(root)
            && patterns
                .matched_path_or_any_parents(file, false)
                .is_ignore()
    }

    /// Whether `path` is selected, or an arbitrary file in it would be.
    pub(crate) fn may_contain_results(&self, path: &Path) -> bool {
        self.selects(path) || self.selects(&path.join("any"))
    }
}

/// Produces the archive in chunks, no faster than they are received.
pub(crate) fn stream_archive(manifest: TaskManifest) -> mpsc::Receiver<io::Result<Bytes>> {
    let (sender, receiver) = mpsc::channel(MAX_QUEUED_CHUNKS);
    crate::blocking::spawn(move || {
        let out = BufWriter::with_capacity(CHUNK_BYTES, ChunkSender(sender.clone()));
        let written = as_account(manifest.account(), || write_archive(&manifest, out));
        if let Err(error) = written.flatten() {
            // The reader may be gone.
            let _ = sender.blocking_send(Err(error));
        }
    });
    receiver
}

/// Archives every readable match first, and only then reports unreadable ones.
pub(crate) fn write_archive(manifest: &TaskManifest, out: impl Write) -> io::Result<()> {
    if manifest.download.is_empty() {
        return Err(io::Error::other(
            "no results of this task are left on its node",
        ));
    }
    let root = Path::new(&manifest.exec_setup.work_dir).canonicalize()?;
    let filter = DownloadFilter::new(&root, &manifest.download).map_err(io::Error::other)?;
    // Skip symlinks that match no pattern: they may lead to a whole dataset.
    let link_filter = filter.clone();
    let mut walk = WalkBuilder::new(&root);
    walk.standard_filters(false)
        .follow_links(true)
        .filter_entry(move |entry| {
            !entry.path_is_symlink() || link_filter.may_contain_results(entry.path())
        });

    let mut archive = tar::Builder::new(out);
    let mut needs_member = append_origin(&mut archive, manifest)?;
    let mut errors = Vec::new();
    for entry in walk.build() {
        match entry {
            Ok(entry)
                if entry.file_type().is_some_and(|kind| kind.is_file())
                    && filter.selects(entry.path()) =>
            {
                let name = entry.path().strip_prefix(&root).map_err(io::Error::other)?;
                let with_name = |error| format!("{}: {error}", name.display());
                match open_regular(entry.path()) {
                    Ok(file) => {
                        append_file(&mut archive, file, name)
                            .map_err(|e| io::Error::other(with_name(e)))?;
                        needs_member = false;
                    }
                    Err(error) => errors.push(with_name(error)),
                }
            }
            Err(error)
                if error_path(&error).is_none_or(|path| filter.may_contain_results(path)) =>
            {
                errors.push(error.to_string())
            }
            _ => {}
        }
    }
    if needs_member {
        // Python's tarfile rejects a PAX header that no member follows.
        append_special(&mut archive, tar::EntryType::Directory, ".", "")?;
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

/// Returns whether the task's origin is known. It is flushed, since `berth job` reads nothing else.
fn append_origin(
    archive: &mut tar::Builder<impl Write>,
    manifest: &TaskManifest,
) -> io::Result<bool> {
    let Some(origin) = &manifest.results_origin else {
        return Ok(false);
    };
    // A record begins with its own length.
    let rest = format!(" comment={}\n", origin.to_comment());
    let digits = |length: usize| length.to_string().len();
    let length = rest.len() + digits(rest.len() + digits(rest.len()));
    let record = format!("{length}{rest}");
    append_special(
        archive,
        tar::EntryType::XGlobalHeader,
        "pax_global_header",
        &record,
    )?;
    archive.get_mut().flush()?;
    Ok(true)
}

fn append_special(
    archive: &mut tar::Builder<impl Write>,
    kind: tar::EntryType,
    name: &str,
    content: &str,
) -> io::Result<()> {
    let mut header = tar::Header::new_ustar();
    header.set_entry_type(kind);
    header.set_mode(0o755);
    header.set_size(content.len() as u64);
    archive.append_data(&mut header, name, content.as_bytes())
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
