//! Turns the objects at a URL into the files of a dataset, within limits.

use std::collections::{BTreeMap, BTreeSet};

use berth_agent_core::PrepareError;
use berth_object_store::{ObjectInfo, StoreClient, StoreError, StoreErrorKind};
use berth_types::StoreUrl;
use berth_types::job_inputs::hex;
use sha2::{Digest, Sha256};

use super::SyncError;
use crate::cache::CacheStore;

/// Objects and directories together. Enough for ImageNet, unpacked.
const MAX_ENTRIES: usize = 2_000_000;
/// Bounds the memory for paths and ETags.
const MAX_TEXT_BYTES: usize = 256 << 20;
/// Linux's `NAME_MAX`.
const MAX_NAME_BYTES: usize = 255;
const BLOCK_BYTES: u64 = 4_096;
/// The ending of Hadoop's directory markers.
const FOLDER_SUFFIX: &str = "_$folder$";

pub(super) fn digest(parts: impl IntoIterator<Item = impl AsRef<[u8]>>) -> String {
    let mut hash = Sha256::new();
    for part in parts {
        hash.update(part);
        hash.update([0]);
    }
    hex(&hash.finalize()[..16])
}

#[derive(Debug)]
pub(super) struct ObjectVersion {
    pub(super) bytes: u64,
    pub(super) etag: String,
    /// 0 if there is an ETag, so that writing the same content again changes nothing.
    modified_ms: u64,
}

impl ObjectVersion {
    pub(super) fn file_name(&self, path: &str) -> String {
        let numbers = format!("{} {}", self.bytes, self.modified_ms);
        digest([path, self.etag.as_str(), numbers.as_str()])
    }
}

#[derive(Debug)]
pub(super) struct DatasetListing {
    url: StoreUrl,
    is_single_object: bool,
    /// By relative path.
    pub(super) objects: BTreeMap<String, ObjectVersion>,
    pub(super) directories: BTreeSet<String>,
    pub(super) disk_bytes: u64,
    entries: usize,
    text_bytes: usize,
}

impl DatasetListing {
    fn new(url: &StoreUrl) -> Self {
        Self {
            url: url.clone(),
            is_single_object: false,
            objects: BTreeMap::new(),
            directories: BTreeSet::new(),
            disk_bytes: 0,
            entries: 0,
            text_bytes: 0,
        }
    }

    /// Lists the objects below `url`, or else the one at it. Stops as soon as a limit is exceeded.
    pub(super) fn read(
        store: &StoreClient,
        url: &StoreUrl,
        cache: &CacheStore,
    ) -> Result<Self, SyncError> {
        let mut listing = Self::new(url);
        let mut refusal = None;
        for object in store.list(url) {
            match object {
                Ok(object) => listing.add(object)?,
                // A single object can be readable in a bucket that cannot be listed.
                Err(error) if error.kind == StoreErrorKind::Denied && listing.entries == 0 => {
                    refusal = Some(error)
                }
                Err(error) => return Err(error.into()),
            }
            cache.check_size(listing.disk_bytes)?;
        }
        if listing.objects.is_empty() {
            listing.is_single_object = true;
            listing.add(single_object(store, url).map_err(|error| refusal.unwrap_or(error))?)?;
            cache.check_size(listing.disk_bytes)?;
        }
        listing.drop_markers()?;
        Ok(listing)
    }

    fn add(&mut self, object: ObjectInfo) -> Result<(), PrepareError> {
        let ObjectInfo {
            path,
            bytes,
            etag,
            modified_ms,
            ..
        } = object;
        self.count_entry(path.len() + etag.len(), bytes)?;
        if bytes == 0 && path.ends_with(FOLDER_SUFFIX) {
            return Ok(());
        }
        let is_invalid =
            |name: &str| matches!(name, "" | "." | "..") || name.len() > MAX_NAME_BYTES;
        if path.split('/').any(is_invalid) {
            return Err(PrepareError::job_error(format!(
                "a key has a part that is empty, `.`, `..` or over {MAX_NAME_BYTES} bytes: rename {path:?}"
            )));
        }
        for (end, _) in path.rmatch_indices('/') {
            if !self.directories.insert(path[..end].to_owned()) {
                break;
            }
            self.count_entry(end, BLOCK_BYTES)?;
        }
        let modified_ms = if etag.is_empty() { modified_ms } else { 0 };
        self.objects.insert(
            path,
            ObjectVersion {
                bytes,
                etag,
                modified_ms,
            },
        );
        Ok(())
    }

    fn count_entry(&mut self, text_bytes: usize, bytes: u64) -> Result<(), PrepareError> {
        self.entries += 1;
        self.text_bytes += text_bytes;
        // Even an empty file counts, since it takes an inode.
        let blocks = bytes.div_ceil(BLOCK_BYTES).max(1);
        self.disk_bytes = self
            .disk_bytes
            .saturating_add(blocks.saturating_mul(BLOCK_BYTES));
        if self.entries > MAX_ENTRIES || self.text_bytes > MAX_TEXT_BYTES {
            return Err(PrepareError::job_error(format!(
                "it has more than {MAX_ENTRIES} objects and directories, or {} MiB of names: pack them into archives",
                MAX_TEXT_BYTES >> 20
            )));
        }
        Ok(())
    }

    /// Some tools mark a directory by an empty object of the same name.
    fn drop_markers(&mut self) -> Result<(), PrepareError> {
        for dir in &self.directories {
            if self
                .objects
                .remove(dir)
                .is_some_and(|object| object.bytes > 0)
            {
                return Err(PrepareError::job_error(format!(
                    "an object has the name of a directory: rename {dir:?}"
                )));
            }
        }
        Ok(())
    }

    pub(super) fn url_of(&self, path: &str) -> Result<StoreUrl, StoreError> {
        if self.is_single_object {
            return Ok(self.url.clone());
        }
        Ok(self.url.join(path)?)
    }

    pub(super) fn fingerprint(&self) -> String {
        digest(
            self.objects
                .iter()
                .map(|(path, object)| object.file_name(path)),
        )
    }
}

fn single_object(store: &StoreClient, url: &StoreUrl) -> Result<ObjectInfo, StoreError> {
    if !url.key().is_empty() {
        match store.head(url) {
            Err(error) if error.kind == StoreErrorKind::NotFound => {}
            result => return result,
        }
    }
    Err(StoreError {
        kind: StoreErrorKind::NotFound,
        message: format!("{url}: nothing is there"),
        hint: Some("check the path"),
    })
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// An object's content serves as its ETag.
    pub(in crate::cache::s3) fn listing(
        objects: &[(&str, &str)],
    ) -> Result<DatasetListing, PrepareError> {
        let url = StoreUrl::parse("s3://lab/data").unwrap();
        let mut listing = DatasetListing::new(&url);
        for (&(path, content), modified_ms) in objects.iter().zip(1..) {
            listing.add(ObjectInfo {
                url: url.clone(),
                path: path.to_owned(),
                bytes: content.len() as u64,
                etag: content.to_owned(),
                modified_ms,
            })?;
        }
        listing.drop_markers()?;
        Ok(listing)
    }

    #[test]
    fn fingerprint_follows_paths_and_etags_but_not_order_or_time() {
        let of = |objects: &[(&str, &str)]| listing(objects).unwrap().fingerprint();
        let first = of(&[("a", "1"), ("b", "2")]);
        assert_eq!(first, of(&[("b", "2"), ("a", "1")]));
        assert_ne!(first, of(&[("a", "1"), ("b", "3")]));
        assert_ne!(first, of(&[("a", "1"), ("c", "2")]));
        assert_ne!(first, of(&[("a", "1")]));
    }

    #[test]
    fn markers_are_dropped_and_empty_files_kept() {
        let found = listing(&[("a", ""), ("a_$folder$", ""), ("a/b/empty", "")]).unwrap();
        assert_eq!(Vec::from_iter(found.objects.into_keys()), ["a/b/empty"]);
        assert_eq!(Vec::from_iter(found.directories), ["a", "a/b"]);
    }

    #[test]
    fn key_that_is_no_safe_path_fails_the_job() {
        let long = "x".repeat(MAX_NAME_BYTES + 1);
        for path in ["../x", "/x", "a//x", "a/./x", "file/x", long.as_str()] {
            let error = listing(&[("file", "1"), (path, "2")]).unwrap_err();
            assert!(
                !error.is_node_fault() && error.to_string().contains("rename"),
                "{path}"
            );
        }
    }

    #[test]
    fn entries_and_names_are_bounded() {
        let mut many = listing(&[("a/b", "1")]).unwrap();
        for _ in 2..MAX_ENTRIES {
            many.count_entry(1, u64::MAX).unwrap();
        }
        assert!(many.count_entry(1, 0).is_err());
        assert!(
            listing(&[])
                .unwrap()
                .count_entry(MAX_TEXT_BYTES + 1, 0)
                .is_err()
        );
    }
}
