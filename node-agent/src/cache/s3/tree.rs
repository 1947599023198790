//! Assembles one version of a dataset in a directory that only the agent can reach.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use berth_object_store::{FileTransfer, StoreClient, StoreError};
use berth_types::UnixAccount;

use super::listing::DatasetListing;
use crate::task::directories::{MODE_PRIVATE, MODE_TRAVERSABLE, ensure_dir, entries, set_mode};
use crate::task::mounts::chown_to_account;

const OBJECTS_DIR: &str = "objects";
const USER_DIR: &str = "user";
pub(super) const DATA_DIR: &str = "user/data";
/// Bounds the memory for one call to the store.
const BATCH_OBJECTS: usize = 10_000;
/// How long a download outlasts an outage. Giving up frees the job's GPUs, but loses what has arrived.
const OUTAGE_PATIENCE: Duration = Duration::from_secs(120);

/// Files are written in order, so one of full length is complete.
fn is_complete(file: &Path, bytes: u64) -> bool {
    file.metadata()
        .is_ok_and(|metadata| metadata.len() == bytes)
}

/// Links the objects that `older` versions have into `item`. Returns the bytes that remain to be downloaded.
pub(super) fn link_unchanged(
    listing: &DatasetListing,
    item: &Path,
    older: &[PathBuf],
) -> io::Result<u64> {
    ensure_dir(&item.join(OBJECTS_DIR), MODE_PRIVATE)?;
    let mut missing_bytes = 0;
    for (path, object) in &listing.objects {
        let relative = Path::new(OBJECTS_DIR).join(object.file_name(path));
        let file = item.join(&relative);
        // An older version may be evicted meanwhile.
        let link_from = |version: &PathBuf| {
            let old = version.join(&relative);
            is_complete(&old, object.bytes) && fs::hard_link(&old, &file).is_ok()
        };
        if !is_complete(&file, object.bytes) && !older.iter().any(link_from) {
            missing_bytes += object.bytes;
        }
    }
    Ok(missing_bytes)
}

pub(super) fn download_missing(
    store: &StoreClient,
    listing: &DatasetListing,
    item: &Path,
) -> Result<(), StoreError> {
    let mut batch = Vec::new();
    for (path, object) in &listing.objects {
        batch.push(PendingFile {
            path: item.join(OBJECTS_DIR).join(object.file_name(path)),
            transfer: FileTransfer {
                url: listing.url_of(path)?,
                bytes: object.bytes,
                sha256: None,
                etag: Some(object.etag.clone()),
            },
        });
        if batch.len() == BATCH_OBJECTS {
            download_batch(store, std::mem::take(&mut batch))?;
        }
    }
    download_batch(store, batch)
}

struct PendingFile {
    path: PathBuf,
    transfer: FileTransfer,
}

fn download_batch(store: &StoreClient, mut batch: Vec<PendingFile>) -> Result<(), StoreError> {
    let is_missing = |file: &PendingFile| !is_complete(&file.path, file.transfer.bytes);
    batch.retain(is_missing);
    let mut stalled_since = None;
    loop {
        let transfers = Vec::from_iter(batch.iter().map(|file| file.transfer.clone()));
        // The store pauses between its own retries.
        let result = store.download(&transfers, &mut |index| File::create(&batch[index].path));
        if !result.as_ref().is_err_and(StoreError::is_transient) {
            return result;
        }
        batch.retain(is_missing);
        if batch.len() < transfers.len() {
            stalled_since = None;
        }
        if stalled_since.get_or_insert_with(Instant::now).elapsed() > OUTAGE_PATIENCE {
            return result;
        }
    }
}

/// Gives the objects their paths, read-only and private to `account`, and flushes them.
pub(super) fn build(
    listing: &DatasetListing,
    item: &Path,
    account: Option<&UnixAccount>,
) -> io::Result<()> {
    let data = item.join(DATA_DIR);
    let directories = || {
        listing
            .directories
            .iter()
            .map(|dir| data.join(dir))
            .chain([data.clone()])
    };
    for dir in directories() {
        fs::create_dir_all(dir)?;
    }
    for (path, object) in &listing.objects {
        let file = item.join(OBJECTS_DIR).join(object.file_name(path));
        set_mode(&file, 0o444)?;
        fs::hard_link(file, data.join(path))?;
    }
    remove_unlisted(listing, &item.join(OBJECTS_DIR))?;
    for dir in directories() {
        set_mode(&dir, 0o555)?;
    }
    set_mode(&item.join(USER_DIR), 0o500)?;
    chown_to_account(&item.join(USER_DIR), account)?;
    set_mode(item, MODE_TRAVERSABLE)?;
    Ok(rustix::fs::syncfs(File::open(item)?)?)
}

/// Removes the files of objects that changed during the download.
fn remove_unlisted(listing: &DatasetListing, dir: &Path) -> io::Result<()> {
    if entries(dir).count() == listing.objects.len() {
        return Ok(());
    }
    let listed = BTreeSet::from_iter(
        listing
            .objects
            .iter()
            .map(|(path, object)| object.file_name(path)),
    );
    for file in entries(dir) {
        if !listed.contains(&*file.file_name().unwrap_or_default().to_string_lossy()) {
            fs::remove_file(file)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;
    use crate::cache::s3::listing::tests::listing;

    #[test]
    fn versions_are_private_and_share_unchanged_files() {
        let dir = tempfile::tempdir().unwrap();
        let [old, new] = ["old", "new"].map(|name| dir.path().join(name));
        let first = listing(&[("a/kept", "1"), ("gone", "22")]).unwrap();
        assert_eq!(link_unchanged(&first, &old, &[]).unwrap(), 3);
        for (path, object) in &first.objects {
            fs::write(
                old.join(OBJECTS_DIR).join(object.file_name(path)),
                &object.etag,
            )
            .unwrap();
        }
        build(&first, &old, None).unwrap();
        let mode = |path: &str| old.join(path).metadata().unwrap().mode() & 0o777;
        let paths = [
            OBJECTS_DIR,
            USER_DIR,
            DATA_DIR,
            "user/data/a",
            "user/data/a/kept",
        ];
        assert_eq!(paths.map(mode), [0o700, 0o500, 0o555, 0o555, 0o444]);

        // The dataset changes again while its second version is fetched.
        let older = std::slice::from_ref(&old);
        let second = listing(&[("a/kept", "1"), ("gone", "22"), ("more", "4444")]).unwrap();
        assert_eq!(link_unchanged(&second, &new, older).unwrap(), 4);
        let third = listing(&[("a/kept", "1")]).unwrap();
        assert_eq!(link_unchanged(&third, &new, older).unwrap(), 0);
        build(&third, &new, None).unwrap();
        let inode = |item: &Path| item.join("user/data/a/kept").metadata().unwrap().ino();
        assert_eq!(inode(&old), inode(&new));
        assert_eq!(entries(&new.join(OBJECTS_DIR)).count(), 1);
        crate::task::directories::remove(dir.path()).unwrap();
    }
}

#[cfg(test)]
mod namespaces {
    use super::*;
    use crate::cache::s3::listing::tests::listing;
    use crate::impersonate::as_account;

    #[test]
    fn only_the_users_account_reads_a_copy() {
        let [ada, bob] = [60_001, 60_002].map(|uid| UnixAccount {
            name: String::new(),
            uid,
            gid: 100,
            groups: vec![100],
            home: String::new(),
            shell: String::new(),
        });
        let item = tempfile::tempdir_in("/tmp").unwrap();
        let dataset = listing(&[("file", "1")]).unwrap();
        link_unchanged(&dataset, item.path(), &[]).unwrap();
        let object = item
            .path()
            .join(OBJECTS_DIR)
            .join(dataset.objects["file"].file_name("file"));
        fs::write(&object, "1").unwrap();
        build(&dataset, item.path(), Some(&ada)).unwrap();

        let file = item.path().join(DATA_DIR).join("file");
        let reads = |account: &UnixAccount, path: &Path| {
            as_account(Some(account), || fs::read(path).is_ok()).unwrap()
        };
        assert!(reads(&ada, &file));
        assert!(!reads(&bob, &file) && !reads(&bob, &object));
        assert!(as_account(Some(&ada), || fs::write(&file, "2").is_err()).unwrap());
    }
}
