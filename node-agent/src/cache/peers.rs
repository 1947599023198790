//! Getting a file of the store from another node, or from its origin when the leader says that no node has it.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use std::time::Duration;

use berth_agent_core::PrepareFault;
use berth_proto::v1::copies_client::CopiesClient;
use berth_proto::v1::supplies_client::SuppliesClient;
use berth_proto::{MAX_ANSWER_BYTES, v1};
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::NodeCache;
use super::store::{Turn, of_disk};
use crate::checkpoint::copies::{DIAL, SILENCE};
use crate::checkpoint::files;
use crate::impersonate::open_plain;
use crate::task::directories;

/// A cluster that has lost its leader has another long before these are over.
const TRIES: usize = 60;
const PAUSE: Duration = Duration::from_millis(500);

impl NodeCache {
    /// Makes a call at the leader, whoever that is by then.
    pub(super) fn at_leader<T>(
        &self,
        call: impl AsyncFn(SuppliesClient<Channel>) -> Result<T, Status>,
    ) -> Result<T, PrepareFault> {
        let mut last = String::new();
        for _ in 0..TRIES {
            let address = self.leader.borrow().clone();
            let answer = self.copies.runtime.block_on(async {
                let channel = self
                    .copies
                    .tls
                    .connect(&address, DIAL)
                    .await
                    .map_err(|e| Status::unavailable(berth_tls::why(&e)))?;
                call(SuppliesClient::new(channel).max_decoding_message_size(MAX_ANSWER_BYTES)).await
            });
            match answer {
                Ok(answer) => return Ok(answer),
                Err(status) if status.code() == Code::NotFound => {
                    return Err(PrepareFault::of_job(status.message()));
                }
                Err(status) => status.message().clone_into(&mut last),
            }
            std::thread::sleep(PAUSE);
        }
        Err(PrepareFault::of_node(format!("no leader answers: {last}")))
    }

    /// Has a file in the store. `sha256` is its hash if that is known; `origin` writes it to the path that it gets.
    pub(super) fn obtain(
        &self,
        name: String,
        sha256: Option<&str>,
        origin: impl FnOnce(&Path) -> Result<(), PrepareFault>,
    ) -> Result<Turn<'_>, PrepareFault> {
        let turn = self.items.turn(name);
        if turn.is_here() {
            return Ok(turn);
        }
        let scratch = self.items.scratch()?;
        let part = scratch.path().join("part");
        let mut asked = v1::LocateRequest {
            node: self.node.clone(),
            name: turn.name.clone(),
            not_from: Vec::new(),
        };
        loop {
            let (answer, _until_dropped) = self.at_leader(async |mut leader| {
                let mut answers = leader.locate(asked.clone()).await?.into_inner();
                Ok((
                    answers
                        .message()
                        .await?
                        .ok_or_else(|| Status::unavailable("no answer"))?,
                    answers,
                ))
            })?;
            let Some(v1::ItemHolder {
                node,
                address,
                item: Some(item),
            }) = answer.holder
            else {
                origin(&part)?;
                keep(&turn, &part, sha256)?;
                tracing::info!(name = turn.name, "an item came from its origin");
                return Ok(turn);
            };
            self.items.make_room(item.bytes, item.bytes)?;
            let copied = self
                .copies
                .runtime
                .block_on(self.copy(&node, &address, &item, &part));
            match copied
                .map_err(PrepareFault::of_node)
                .and_then(|()| keep(&turn, &part, sha256.or(Some(&item.sha256))))
            {
                Ok(()) => {
                    tracing::info!(
                        name = turn.name,
                        from = node,
                        "an item came from another node"
                    );
                    return Ok(turn);
                }
                Err(error) => {
                    tracing::warn!(name = turn.name, from = node, %error, "an item cannot be copied")
                }
            }
            let _ = std::fs::remove_file(&part);
            asked.not_from.push(node);
        }
    }

    async fn copy(
        &self,
        node: &str,
        address: &str,
        item: &v1::StoredItem,
        to: &Path,
    ) -> io::Result<()> {
        let channel = self
            .copies
            .tls
            .connect_node(node, address, DIAL)
            .await
            .map_err(io::Error::other)?;
        let answer = timeout(SILENCE, CopiesClient::new(channel).read_item(item.clone())).await?;
        let mut pieces = answer.map_err(io::Error::other)?.into_inner();
        let (mut file, mut left) = (File::create(to)?, item.bytes);
        while let Some(piece) = timeout(SILENCE, pieces.message())
            .await?
            .map_err(io::Error::other)?
        {
            left = left
                .checked_sub(piece.data.len() as u64)
                .ok_or(io::ErrorKind::FileTooLarge)?;
            file.write_all(&piece.data)?;
        }
        Ok(())
    }
}

fn keep(turn: &Turn<'_>, part: &Path, expected: Option<&str>) -> Result<(), PrepareFault> {
    let checked = || {
        let file = open_plain(part)?;
        std::os::unix::fs::fchown(&file, Some(rustix::process::geteuid().as_raw()), None)?;
        directories::set_mode(part, 0o444)?;
        let found = files::digest(&file)?;
        file.sync_all()?;
        Ok((found, file.metadata()?.len()))
    };
    let (found, bytes) = checked().map_err(of_disk)?;
    match expected {
        Some(expected) if expected != found => Err(PrepareFault::of_job(format!(
            "it has changed: its SHA-256 is {found}, not {expected}"
        ))),
        _ => turn.keep(part, found, bytes),
    }
}
