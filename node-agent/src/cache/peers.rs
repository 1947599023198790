//! Fetches a cache item from another node, or from its origin if the leader knows of no node that has it.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use std::time::Duration;

use berth_agent_core::PrepareError;
use berth_proto::v1::copies_client::CopiesClient;
use berth_proto::v1::supplies_client::SuppliesClient;
use berth_proto::{MAX_RESPONSE_BYTES, v1};
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::NodeCache;
use super::store::{ItemGuard, disk_error};
use crate::checkpoint::copies::{DIAL_TIMEOUT, IDLE_TIMEOUT};
use crate::checkpoint::files;
use crate::impersonate::open_regular;
use crate::task::directories;

/// With `RETRY_DELAY`, far longer than a leader election takes.
const MAX_LEADER_TRIES: usize = 60;
const RETRY_DELAY: Duration = Duration::from_millis(500);

impl NodeCache {
    /// Calls the current leader, retrying across leader changes.
    pub(super) fn call_leader<T>(
        &self,
        call: impl AsyncFn(SuppliesClient<Channel>) -> Result<T, Status>,
    ) -> Result<T, PrepareError> {
        let mut last_error = String::new();
        for _ in 0..MAX_LEADER_TRIES {
            let address = self.leader.borrow().clone();
            let response = self.copies.runtime.block_on(async {
                let channel = self
                    .copies
                    .tls
                    .connect(&address, DIAL_TIMEOUT)
                    .await
                    .map_err(|e| Status::unavailable(berth_tls::describe_failure(&e)))?;
                call(SuppliesClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES))
                    .await
            });
            match response {
                Ok(response) => return Ok(response),
                Err(status) if status.code() == Code::NotFound => {
                    return Err(PrepareError::job_error(status.message()));
                }
                Err(status) => status.message().clone_into(&mut last_error),
            }
            std::thread::sleep(RETRY_DELAY);
        }
        Err(PrepareError::node_error(format!(
            "no leader answers: {last_error}"
        )))
    }

    /// Ensures that a file is in the store. `sha256` is its expected hash, if known. If no peer has the file,
    /// `fetch_origin` writes it to the given path.
    pub(super) fn obtain_item(
        &self,
        name: String,
        sha256: Option<&str>,
        fetch_origin: impl FnOnce(&Path) -> Result<(), PrepareError>,
    ) -> Result<ItemGuard<'_>, PrepareError> {
        let guard = self.store.lock_item(name);
        if guard.touch_if_present() {
            return Ok(guard);
        }
        let temp_dir = self.store.temp_dir()?;
        let partial = temp_dir.path().join("part");
        let mut request = v1::LocateRequest {
            node: self.node.clone(),
            name: guard.name.clone(),
            not_from: Vec::new(),
        };
        loop {
            // The leader grants a download slot, which this node holds for as long as the stream stays open.
            let (response, _download_slot) = self.call_leader(async |mut leader| {
                let mut responses = leader.locate(request.clone()).await?.into_inner();
                let first = responses.message().await?;
                let first = first.ok_or_else(|| Status::unavailable("no answer"))?;
                Ok((first, responses))
            })?;
            let Some(v1::ItemHolder {
                node,
                address,
                item: Some(item),
            }) = response.holder
            else {
                fetch_origin(&partial)?;
                verify_and_commit(&guard, &partial, sha256)?;
                tracing::info!(name = guard.name, "an item came from its origin");
                return Ok(guard);
            };

            self.store.evict_to_fit(item.bytes, item.bytes)?;
            let copy = self.copy_from_peer(&node, &address, &item, &partial);
            let expected = sha256.unwrap_or(&item.sha256);
            let stored = match self.copies.runtime.block_on(copy) {
                Ok(()) => verify_and_commit(&guard, &partial, Some(expected)),
                Err(error) => Err(PrepareError::node_error(error)),
            };
            match stored {
                Ok(()) => {
                    tracing::info!(
                        name = guard.name,
                        from = node,
                        "an item came from another node"
                    );
                    return Ok(guard);
                }
                Err(error) => {
                    tracing::warn!(name = guard.name, from = node, %error, "an item cannot be copied")
                }
            }
            let _ = std::fs::remove_file(&partial);
            request.not_from.push(node);
        }
    }

    async fn copy_from_peer(
        &self,
        node: &str,
        address: &str,
        item: &v1::StoredItem,
        destination: &Path,
    ) -> io::Result<()> {
        let channel = self
            .copies
            .tls
            .connect_node(node, address, DIAL_TIMEOUT)
            .await
            .map_err(io::Error::other)?;
        let mut peer = CopiesClient::new(channel);
        let response = timeout(IDLE_TIMEOUT, peer.read_item(item.clone())).await?;
        let mut chunks = response.map_err(io::Error::other)?.into_inner();

        let mut file = File::create(destination)?;
        let mut remaining = item.bytes;
        while let Some(chunk) = timeout(IDLE_TIMEOUT, chunks.message())
            .await?
            .map_err(io::Error::other)?
        {
            remaining = remaining
                .checked_sub(chunk.data.len() as u64)
                .ok_or(io::ErrorKind::FileTooLarge)?;
            file.write_all(&chunk.data)?;
        }
        Ok(())
    }
}

/// Makes a download agent-owned, read-only and durable, and moves it into the store unless its hash is wrong.
fn verify_and_commit(
    guard: &ItemGuard<'_>,
    partial: &Path,
    expected: Option<&str>,
) -> Result<(), PrepareError> {
    let seal = || {
        let file = open_regular(partial)?;
        std::os::unix::fs::fchown(&file, Some(rustix::process::geteuid().as_raw()), None)?;
        directories::set_mode(partial, 0o444)?;
        let actual = files::digest(&file)?;
        file.sync_all()?;
        Ok((actual, file.metadata()?.len()))
    };
    let (actual, bytes) = seal().map_err(disk_error)?;
    match expected {
        Some(expected) if expected != actual => Err(PrepareError::job_error(format!(
            "it has changed: its SHA-256 is {actual}, not {expected}"
        ))),
        _ => guard.commit(partial, actual, bytes),
    }
}
