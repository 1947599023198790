//! The shadow directory, which holds synced file contents and directory listings under keys that are never reused.

use std::fs::{self, File, Metadata, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::UNIX_EPOCH;

/// Environment variable that names the shadow directory.
pub(crate) const DIR_ENV: &str = "FAKE_DISK_SHADOW";

/// Environment variable that names a file. Syncs block while that file exists.
pub(crate) const HANG_MARKER_ENV: &str = "FAKE_DISK_HANGS";

/// Environment variable with the number of syncs that succeed before the power fails.
pub(crate) const SYNC_LIMIT_ENV: &str = "FAKE_DISK_LASTS";

const CHUNK_BYTES: usize = 64 << 10;

/// Identifies a file by inode and creation time, because inode numbers are reused.
pub(crate) fn key(metadata: &Metadata) -> String {
    let created = metadata.created().unwrap_or(UNIX_EPOCH);
    let since_epoch = created.duration_since(UNIX_EPOCH).unwrap_or_default();
    format!("{}-{}", metadata.ino(), since_epoch.as_nanos())
}

/// Copies a file into the shadow directory, writing only the chunks that changed.
pub(crate) fn save_contents(shadow: &Path, file: &File, metadata: &Metadata) -> io::Result<()> {
    let copy = OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(shadow.join(key(metadata)))?;
    let mut current = vec![0; CHUNK_BYTES];
    let mut saved = vec![0; CHUNK_BYTES];
    let mut offset = 0;
    loop {
        let count = read_at(file, &mut current, offset)?;
        if count == 0 {
            return copy.set_len(offset);
        }
        let saved_count = read_at(&copy, &mut saved[..count], offset)?;
        if current[..count] != saved[..saved_count] {
            copy.write_all_at(&current[..count], offset)?;
        }
        offset += count as u64;
    }
}

/// Reads until the buffer is full or the file ends.
fn read_at(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
    let mut count = 0;
    while count < buffer.len() {
        match file.read_at(&mut buffer[count..], offset + count as u64)? {
            0 => break,
            read => count += read,
        }
    }
    Ok(count)
}

/// Formats a directory entry as its key, `d` or `f`, and its name.
pub(crate) fn entry_line(metadata: &Metadata, name: &str) -> String {
    let kind = if metadata.is_dir() { 'd' } else { 'f' };
    format!("{} {kind} {name}", key(metadata))
}

/// Records a directory's entries, one per line.
pub(crate) fn save_entries(shadow: &Path, dir: &Path, metadata: &Metadata) -> io::Result<()> {
    static NEXT_TEMP_ID: AtomicU64 = AtomicU64::new(0);
    let mut lines = String::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        // The entry may have been removed concurrently.
        let Ok(entry_metadata) = entry.metadata() else {
            continue;
        };
        let name = entry.file_name();
        let name = name.to_str().ok_or(io::ErrorKind::InvalidFilename)?;
        lines.push_str(&entry_line(&entry_metadata, name));
        lines.push('\n');
    }
    let temp_id = NEXT_TEMP_ID.fetch_add(1, Ordering::Relaxed);
    let temp_file = shadow.join(format!("part-{}-{temp_id}", std::process::id()));
    fs::write(&temp_file, lines)?;
    fs::rename(temp_file, shadow.join(key(metadata)))
}
