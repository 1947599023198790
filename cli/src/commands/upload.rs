//! A directory that travels with a job: listed, shown, packed, and sent as far as the masters lack it.
//!
//! The archive is cut where its content says so. A changed file then changes the chunks around it and no others.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, BufWriter, Read, Seek};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use berth_proto::chunk::{MAX_ASKED, MAX_UPLOAD_BYTES};
use berth_proto::{CHUNK_BYTES, v1};
use berth_types::supply::hex;
use berth_types::{JobSpec, Upload};
use fastcdc::v2020::StreamCDC;
use ignore::WalkBuilder;
use sha2::{Digest, Sha256};

use super::{agrees, note};
use crate::client::Client;
use crate::failure::Failure;
use crate::show::progress::Progress;
use crate::show::time::bytes;

/// More is seldom meant: it is data, or a virtual environment.
const ASK_ABOVE_BYTES: u64 = 100 << 20;
const MAX_FILES: usize = 200_000;
/// Largest files that are shown.
const SHOWN: usize = 3;
/// Smallest and usual size of a chunk.
const CUT_BYTES: (u32, u32) = (64 << 10, 256 << 10);
const LESS: &str =
    "leave files out in .berthignore, which is written like .gitignore; `datasets` is for data";

/// What is to travel, in a stable order.
struct Listing {
    root: PathBuf,
    /// Below the root, with the size of files.
    entries: Vec<(PathBuf, Option<u64>)>,
    bytes: u64,
}

pub(super) fn of(spec: &JobSpec) -> Option<&Upload> {
    spec.setup.as_ref()?.upload.as_ref()
}

/// Says what would be sent.
pub(super) fn show<'a>(specs: impl Iterator<Item = &'a JobSpec>) -> Result<(), Failure> {
    let directories: BTreeSet<_> = specs
        .filter_map(of)
        .map(|upload| &upload.directory)
        .collect();
    directories
        .into_iter()
        .try_for_each(|directory| Listing::of(directory.as_ref()).map(|listing| listing.show()))
}

/// Sends the uploads of these jobs, and writes into them what was sent.
pub(super) async fn send<'a>(
    client: &Client,
    specs: impl IntoIterator<Item = &'a mut JobSpec>,
    yes: bool,
) -> Result<(), Failure> {
    let mut sent: BTreeMap<(String, String), Upload> = BTreeMap::new();
    for spec in specs {
        let Some(upload) = spec
            .setup
            .as_mut()
            .and_then(|setup| Arc::make_mut(setup).upload.as_mut())
        else {
            continue;
        };
        let key = (spec.user.clone(), upload.directory.clone());
        if let Some(before) = sent.get(&key) {
            upload.clone_from(before);
            continue;
        }
        let listing = Listing::of(upload.directory.as_ref())?;
        listing.show();
        if listing.bytes > ASK_ABOVE_BYTES && !yes && !agrees("send it?")? {
            return Err(Failure::usage(
                format!("the upload has more than {}", bytes(ASK_ABOVE_BYTES)),
                format!("add --yes, or {LESS}"),
            ));
        }
        send_archive(client, &spec.user, listing.pack()?, upload).await?;
        sent.insert(key, upload.clone());
    }
    Ok(())
}

fn too_large() -> Failure {
    Failure::usage(
        format!(
            "an upload has at most {} and {MAX_FILES} files",
            bytes(MAX_UPLOAD_BYTES)
        ),
        LESS,
    )
}

fn unread(error: &ignore::Error) -> Failure {
    Failure::usage(
        format!("upload: {error}"),
        "mend it, or leave it out in .berthignore",
    )
}

fn repository_of(dir: &Path) -> Option<&Path> {
    dir.ancestors().find(|dir| dir.join(".git").exists())
}

/// The directories above whose rules count: those of the same repository.
fn rule_dirs(root: &Path) -> impl Iterator<Item = &Path> {
    let top = repository_of(root).unwrap_or(root);
    root.ancestors()
        .skip(1)
        .take_while(move |dir| dir.starts_with(top))
}

/// The walk passes over rules that it cannot read, and one of them might have kept a password at home.
fn check_rules(dir: &Path) -> Result<(), Failure> {
    for file in [".gitignore", ".berthignore"].map(|name| dir.join(name)) {
        match std::fs::read(&file) {
            Ok(text) if text.contains(&0) || str::from_utf8(&text).is_err() => {
                let what = format!(
                    "upload: {} is not UTF-8, so its rules would not count",
                    file.display()
                );
                return Err(Failure::usage(
                    what,
                    "save it as UTF-8; PowerShell's `>` writes UTF-16",
                ));
            }
            Err(error) if file.is_file() => return Err(Failure::file(file, error)),
            _ => {}
        }
    }
    Ok(())
}

impl Listing {
    fn of(root: &Path) -> Result<Self, Failure> {
        let Some(root) = root.canonicalize().ok().filter(|root| root.is_dir()) else {
            return Err(Failure::usage(
                format!("upload: {} is no directory", root.display()),
                "a relative path starts at the job file",
            ));
        };
        let in_git = repository_of(&root).is_some();
        let mut walk = WalkBuilder::new(&root);
        walk.hidden(false)
            .ignore(false)
            .git_global(false)
            .parents(in_git)
            .require_git(in_git);
        walk.add_custom_ignore_filename(".berthignore")
            .filter_entry(|entry| entry.file_name() != ".git")
            .sort_by_file_name(Ord::cmp);
        let mut listing = Self {
            root,
            entries: Vec::new(),
            bytes: 0,
        };
        rule_dirs(&listing.root).try_for_each(check_rules)?;
        for entry in walk.build() {
            let entry = entry.map_err(|e| unread(&e))?;
            if entry.file_type().is_some_and(|kind| kind.is_dir()) {
                check_rules(entry.path())?;
            }
            entry.error().map_or(Ok(()), |e| Err(unread(e)))?;
            let found = entry.metadata().map_err(|e| unread(&e))?;
            let name = entry
                .path()
                .strip_prefix(&listing.root)
                .unwrap_or(entry.path());
            if found.is_symlink()
                && !entry
                    .path()
                    .canonicalize()
                    .is_ok_and(|to| to.starts_with(&listing.root))
            {
                note(&format!(
                    "note: {} travels as a link, without what it leads to",
                    name.display()
                ));
            }
            if entry.depth() > 0 && (found.is_file() || found.is_dir() || found.is_symlink()) {
                let size = found.is_file().then_some(found.len());
                listing.bytes += size.unwrap_or(0);
                listing.entries.push((name.to_owned(), size));
            }
            if listing.bytes > MAX_UPLOAD_BYTES || listing.entries.len() > MAX_FILES {
                listing.show();
                return Err(too_large());
            }
        }
        Ok(listing)
    }

    fn show(&self) {
        let mut files: Vec<_> = self
            .entries
            .iter()
            .filter_map(|(name, size)| Some((std::cmp::Reverse((*size)?), name)))
            .collect();
        files.sort_unstable();
        let noun = if files.len() == 1 { "file" } else { "files" };
        note(&format!(
            "upload of {}: {} {noun}, {}",
            self.root.display(),
            files.len(),
            bytes(self.bytes)
        ));
        for (size, name) in files.iter().take(SHOWN) {
            note(&format!("{:>11}  {}", bytes(size.0), name.display()));
        }
    }

    fn pack(&self) -> Result<File, Failure> {
        let mut archive = tar::Builder::new(BufWriter::new(tempfile::tempfile()?));
        for (name, _) in &self.entries {
            let path = self.root.join(name);
            add(&mut archive, &path, name).map_err(|e| Failure::file(path, e))?;
        }
        let mut file = archive
            .into_inner()?
            .into_inner()
            .map_err(io::Error::from)?;
        file.rewind()?;
        Ok(file)
    }
}

fn add(archive: &mut tar::Builder<impl io::Write>, path: &Path, name: &Path) -> io::Result<()> {
    let (found, mut header) = (path.symlink_metadata()?, tar::Header::new_gnu());
    header.set_metadata_in_mode(&found, tar::HeaderMode::Deterministic);
    if found.is_symlink() {
        return archive.append_link(&mut header, name, path.read_link()?);
    } else if found.is_dir() {
        return archive.append_data(&mut header, name, io::empty());
    }
    // For `make`, and for programs that refuse keys which others may read.
    header.set_mtime(found.mtime().try_into().unwrap_or(0));
    header.set_mode(found.mode() & 0o777);
    let mut data = File::open(path)?.take(found.len());
    archive.append_data(&mut header, name, &mut data)?;
    match data.limit() {
        0 => Ok(()),
        _ => Err(io::Error::other("it has shrunk while it was read")),
    }
}

async fn send_archive(
    client: &Client,
    user: &str,
    archive: File,
    upload: &mut Upload,
) -> Result<(), Failure> {
    upload.bytes = archive.metadata()?.len();
    if upload.bytes > MAX_UPLOAD_BYTES {
        return Err(too_large());
    }
    let (mut whole, mut index, mut places) = (Sha256::new(), Vec::new(), BTreeMap::new());
    for chunk in StreamCDC::new(&archive, CUT_BYTES.0, CUT_BYTES.1, CHUNK_BYTES as u32) {
        let chunk = chunk.map_err(io::Error::from)?;
        let hash = Sha256::digest(&chunk.data);
        whole.update(&chunk.data);
        index.extend(hash);
        places.insert(hex(&hash), (chunk.offset, chunk.length));
    }
    (upload.sha256, upload.index) = (hex(&whole.finalize()), hex(&Sha256::digest(&index)));
    let mut missing = Vec::new();
    for names in Vec::from_iter(places.keys().chain([&upload.index]).cloned()).chunks(MAX_ASKED) {
        let answer = client
            .missing_chunks(v1::ChunkNames {
                user: user.to_owned(),
                sha256: names.to_vec(),
            })
            .await?;
        missing.extend(
            answer
                .sha256
                .iter()
                .filter_map(|name| places.get(name).copied()),
        );
    }
    let total: u64 = missing.iter().map(|(_, length)| *length as u64).sum();
    let (progress, mut batch, mut done) = (Progress::of_bytes("upload"), Vec::new(), 0);
    let put = |data| {
        client.put_chunks(v1::Chunks {
            user: user.to_owned(),
            data,
        })
    };
    for (offset, length) in missing {
        let mut data = vec![0; length];
        archive.read_exact_at(&mut data, offset)?;
        // Small requests, so that each is in time on a slow line.
        if batch.iter().map(bytes::Bytes::len).sum::<usize>() + length > CHUNK_BYTES {
            put(std::mem::take(&mut batch)).await?;
            progress.at(done, total);
        }
        batch.push(data.into());
        done += length as u64;
    }
    batch.push(index.into());
    put(batch).await?;
    drop(progress);
    note(&match total {
        0 => "the masters have all of it already".to_owned(),
        _ => format!("sent {}", bytes(total)),
    });
    Ok(())
}
