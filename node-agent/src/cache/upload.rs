//! A job's upload, unpacked once for all of its tasks on this node.

use std::fs::File;
use std::io::{BufReader, Write};
use std::path::{Path, PathBuf};

use berth_agent_core::PrepareError;
use berth_proto::chunk::{self, MAX_GET_CHUNKS, MAX_UPLOAD_BYTES};
use berth_proto::v1;
use berth_types::{DirectoryUpload, UnixAccount};

use super::NodeCache;
use super::store::disk_error;
use crate::impersonate::as_account;
use crate::task::directories;

/// The name of an unpacked upload in its [`owned_dir`].
pub(crate) const UNPACKED_DIR: &str = "upload";

/// The account's directory around an unpacked upload.
pub(super) fn owned_dir(parent: &Path, upload: &DirectoryUpload) -> PathBuf {
    parent.join(format!("work-{:.8}", upload.sha256))
}

impl NodeCache {
    /// Unpacks the upload and returns the working directory. A later attempt reuses the directory as the earlier one
    /// left it.
    ///
    /// `user` is the Berth user whose chunks the leader holds. `account` is the Unix account that will own the files.
    pub(crate) fn unpack(
        &self,
        user: &str,
        upload: &DirectoryUpload,
        job_dir: &Path,
        account: Option<&UnixAccount>,
    ) -> Result<PathBuf, PrepareError> {
        let owned_dir = owned_dir(job_dir, upload);
        let staging_dir = owned_dir.join("part");
        let work_dir = owned_dir.join(UNPACKED_DIR);
        let item_name = format!("upload:{}", upload.sha256);
        // Holding the item's lock also keeps the job's tasks from unpacking at the same time.
        let guard = self.obtain_item(item_name, Some(&upload.sha256), |destination| {
            self.download_chunks(user, upload, destination)
        })?;
        directories::create_owned(&owned_dir, account).map_err(disk_error)?;
        let archive = File::open(guard.path()).map_err(disk_error)?;
        // The archive and the directory are under the user's control, so write with only their permissions.
        let unpacked = as_account(account, || {
            if work_dir.exists() {
                return Ok(());
            }
            directories::remove(&staging_dir)?;
            tar::Archive::new(BufReader::new(archive)).unpack(&staging_dir)?;
            std::fs::rename(&staging_dir, &work_dir)
        });
        unpacked.flatten().map_err(PrepareError::job_error)?;
        Ok(work_dir)
    }

    /// Downloads the archive from the leader: first the index chunk, and then the chunks that it lists.
    fn download_chunks(
        &self,
        user: &str,
        upload: &DirectoryUpload,
        destination: &Path,
    ) -> Result<(), PrepareError> {
        let mut remaining_bytes = upload.bytes.min(MAX_UPLOAD_BYTES);
        // Nothing is written yet, so the whole archive must fit both in the store and in the free disk space.
        self.store.evict_to_fit(remaining_bytes, remaining_bytes)?;
        let get_chunks = |names: &[String]| {
            let names = v1::ChunkNames {
                user: user.to_owned(),
                sha256: names.to_vec(),
            };
            self.call_leader(async |mut leader| {
                Ok(leader.get_chunks(names.clone()).await?.into_inner().data)
            })
        };
        let mut file = File::create(destination).map_err(disk_error)?;
        let index = get_chunks(std::slice::from_ref(&upload.index))?.concat();
        for names in chunk::parse_index(&index).chunks(MAX_GET_CHUNKS) {
            for data in get_chunks(names)? {
                remaining_bytes = remaining_bytes
                    .checked_sub(data.len() as u64)
                    .ok_or_else(|| PrepareError::job_error("it is larger than the job says"))?;
                file.write_all(&data).map_err(disk_error)?;
            }
        }
        Ok(())
    }
}
