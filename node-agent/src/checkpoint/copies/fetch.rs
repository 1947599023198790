//! Fetching a checkpoint from another node.

use std::time::{Duration, Instant};

use berth_proto::v1;
use berth_proto::v1::checkpoint_piece::Kind;
use berth_proto::v1::copies_client::CopiesClient;
use berth_types::{CheckpointHolder, CheckpointRecord, CopyOrder};
use tokio::time::{sleep, timeout};
use tonic::{Code, Status};

use super::Copies;
use super::partial::Part;
use crate::checkpoint::files::Fault;

/// How long dialling may take.
pub(crate) const DIAL: Duration = Duration::from_secs(5);
/// A node that sends nothing for so long is given up.
pub(crate) const SILENCE: Duration = Duration::from_secs(30);

/// Why there is no copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Trouble {
    /// Nobody has it whole.
    Gone(String),
    /// There may be one later, or on another node.
    NotNow(String),
}

/// What went wrong with one holder.
enum Failure {
    /// It does not have the checkpoint whole: what came from it is thrown away.
    Bad(String),
    /// It cannot be reached, or the connection broke.
    Away(String),
    /// This node cannot take it.
    Here(String),
}

impl From<Fault> for Failure {
    fn from(fault: Fault) -> Self {
        match fault {
            Fault::Io { .. } => Failure::Here(fault.to_string()),
            _ => Failure::Bad(fault.to_string()),
        }
    }
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        match status.code() {
            Code::NotFound | Code::DataLoss => Failure::Bad(status.message().to_owned()),
            _ => Failure::Away(status.message().to_owned()),
        }
    }
}

impl Copies {
    /// Has a copy of a checkpoint on this node's disk, whole and checked, or none. Blocks, also while somebody else fetches
    /// the same one.
    pub(super) fn fetch(
        &self,
        order: &CopyOrder,
        in_a_hurry: bool,
    ) -> Result<CheckpointRecord, Trouble> {
        let (job, record) = (order.job, &order.record);
        let _hurry = in_a_hurry.then(|| self.hurry());
        let _turn = self.turn(order.key());
        if let Some(copy) = self.store.find(job, record) {
            return Ok(copy);
        }
        if order.holders.is_empty() {
            let why = "no node that can be asked has it";
            return Err(Trouble::Gone(why.to_owned()));
        }
        let not_now = |e: std::io::Error| Trouble::NotNow(format!("the disk for copies: {e}"));
        if !self.store.has_room(record.bytes).map_err(not_now)? {
            let why = format!("no room for {} bytes more", record.bytes);
            return Err(Trouble::NotNow(why));
        }
        let begin = || {
            let dir = self.store.begin(order.key()).map_err(not_now)?;
            Ok(Part::new(dir, &record.manifest_sha256))
        };
        let mut part = begin()?;
        let (mut reasons, mut may_come) = (Vec::new(), false);
        for holder in &order.holders {
            let came = self.runtime.block_on(self.read(order, holder, &mut part));
            let copy = came.and_then(|()| {
                let dir = part.finish()?;
                Ok(self.store.commit(job, record, dir)?)
            });
            let why = match copy {
                Ok(copy) => return Ok(copy),
                Err(Failure::Away(why)) => {
                    may_come = true;
                    why
                }
                Err(Failure::Bad(why)) => {
                    part = begin()?;
                    why
                }
                Err(Failure::Here(why)) => {
                    self.store.abandon(order.key());
                    return Err(Trouble::NotNow(why));
                }
            };
            reasons.push(format!("node {}: {why}", holder.node));
        }
        self.store.abandon(order.key());
        let reasons = reasons.join("; ");
        Err(match may_come {
            true => Trouble::NotNow(reasons),
            false => Trouble::Gone(reasons),
        })
    }

    /// Adds what one holder sends to what is there.
    async fn read(
        &self,
        order: &CopyOrder,
        holder: &CheckpointHolder,
        part: &mut Part,
    ) -> Result<(), Failure> {
        let away = |why: String| Failure::Away(why);
        let silent = |_| Failure::Away("it does not respond".to_owned());
        let dialled = self.tls.connect_node(&holder.node, &holder.address, DIAL);
        let channel = dialled.await.map_err(|e| away(root(&e)))?;
        let request = v1::ReadCheckpointRequest {
            job: order.job.0,
            record: Some((&order.record).into()),
            offset: part.bytes(),
        };
        part.begin();
        let mut client = CopiesClient::new(channel);
        let answer = timeout(SILENCE, client.read(request)).await;
        let mut pieces = answer.map_err(silent)??.into_inner();
        while let Some(piece) = timeout(SILENCE, pieces.message()).await.map_err(silent)?? {
            match piece.kind {
                Some(Kind::Manifest(piece)) => part.on_manifest(&piece)?,
                Some(Kind::Files(piece)) => {
                    part.on_files(&piece)?;
                    sleep(self.pause_after(piece.len(), Instant::now())).await;
                }
                None => return Err(Failure::Bad("it sent something unknown".to_owned())),
            }
        }
        Ok(())
    }
}

/// The last cause, which says most.
fn root(error: &dyn std::error::Error) -> String {
    let mut error = error;
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}
