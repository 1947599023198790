//! A job's upload, unpacked once for all of its tasks on this node.

use std::fs::File;
use std::io::{BufReader, Write};
use std::path::{Path, PathBuf};

use berth_agent_core::PrepareFault;
use berth_proto::chunk::{self, MAX_GOT, MAX_UPLOAD_BYTES};
use berth_proto::v1;
use berth_types::{Account, Upload};

use super::NodeCache;
use super::store::of_disk;
use crate::impersonate::acting;
use crate::task::directories;

impl NodeCache {
    /// The working directory. A later attempt finds there what an earlier one has left.
    pub(crate) fn unpack(
        &self,
        user: &str,
        upload: &Upload,
        job_dir: &Path,
        account: Option<&Account>,
    ) -> Result<PathBuf, PrepareFault> {
        let own = job_dir.join(format!("work-{:.8}", upload.sha256));
        let (part, dir) = (own.join("part"), own.join("upload"));
        let name = format!("upload:{}", upload.sha256);
        let turn = self.obtain(name, Some(&upload.sha256), |to| {
            self.assemble(user, upload, to)
        })?;
        directories::give(&own, account).map_err(of_disk)?;
        let archive = File::open(turn.path()).map_err(of_disk)?;
        let unpacked = acting(account, || {
            if dir.exists() {
                return Ok(());
            }
            directories::remove(&part)?;
            tar::Archive::new(BufReader::new(archive)).unpack(&part)?;
            std::fs::rename(&part, &dir)
        });
        unpacked.flatten().map_err(PrepareFault::of_job)?;
        Ok(dir)
    }

    fn assemble(&self, user: &str, upload: &Upload, to: &Path) -> Result<(), PrepareFault> {
        let mut left = upload.bytes.min(MAX_UPLOAD_BYTES);
        self.items.make_room(left, left)?;
        let get = |names: &[String]| {
            let names = v1::ChunkNames {
                user: user.to_owned(),
                sha256: names.to_vec(),
            };
            self.at_leader(async |mut leader| {
                Ok(leader.get_chunks(names.clone()).await?.into_inner().data)
            })
        };
        let mut file = File::create(to).map_err(of_disk)?;
        for names in
            chunk::listed(&get(std::slice::from_ref(&upload.index))?.concat()).chunks(MAX_GOT)
        {
            for data in get(names)? {
                left = left
                    .checked_sub(data.len() as u64)
                    .ok_or_else(|| PrepareFault::of_job("it is larger than the job says"))?;
                file.write_all(&data).map_err(of_disk)?;
            }
        }
        Ok(())
    }
}
