//! The `berth.v1.Supplies` service: stores and serves upload chunks, and tells nodes where to fetch cached items.
//!
//! Chunks bypass the Raft log. The master that a client calls forwards them until a majority has them, and a forwarded
//! call touches only the local store.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use berth_proto::chunk::{MAX_GET_CHUNKS, MAX_QUERY_CHUNKS};
use berth_proto::v1::supplies_client::SuppliesClient;
use berth_proto::{CHUNK_BYTES, DecodeError, to_status, v1};
use berth_types::AccessRole;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::access::{caller, check_identity};
use super::{ResponseStream, forwarded, is_forwarded, no_leader, node_owners};
use crate::chunk_store;
use crate::shared::MasterContext;

/// A finished transfer stays open this long, since the node's report that it has the item may still be in flight.
const REPORT_GRACE: Duration = Duration::from_secs(1);

pub(super) struct UploadsService(pub(super) MasterContext);

/// The authenticated user, which overrides the one in the request. `None` for a master or a local admin.
fn calling_user<T>(request: &Request<T>) -> Option<String> {
    let leaf = caller(request).filter(|leaf| leaf.identity.role != AccessRole::Master)?;
    Some(leaf.identity.name.clone())
}

fn check_limit(field: &str, count: usize, max: usize) -> Result<(), DecodeError> {
    if count > max {
        let message = format!("{count} is too much");
        return Err(DecodeError::new(field, message, format!("at most {max}")));
    }
    Ok(())
}

/// Number of other masters that form a majority with this one.
fn rest_of_majority(masters: usize) -> usize {
    masters / 2
}

impl v1::supplies_server::Supplies for UploadsService {
    async fn missing_chunks(
        &self,
        request: Request<v1::ChunkNames>,
    ) -> Result<Response<v1::ChunkNames>, Status> {
        let user = calling_user(&request);
        let local_only = is_forwarded(&request);
        let mut names = request.into_inner();
        names.user = user.unwrap_or(names.user);
        check_limit("sha256", names.sha256.len(), MAX_QUERY_CHUNKS)?;

        let copy = names.clone();
        let local = chunk_store::with_local(&self.0, move |store| store.missing(&copy)).await?;
        let mut missing = BTreeSet::from_iter(local);
        // A chunk counts as missing if any master of the majority lacks it.
        if !local_only {
            let query = |mut master: SuppliesClient<_>| {
                let request = forwarded(names.clone());
                async move { master.missing_chunks(request).await }
            };
            let responses = chunk_store::call_peers(&self.0, rest_of_majority, query).await?;
            missing.extend(responses.into_iter().flat_map(|response| response.sha256));
        }
        names.sha256 = missing.into_iter().collect();
        Ok(Response::new(names))
    }

    async fn put_chunks(&self, request: Request<v1::Chunks>) -> Result<Response<v1::Done>, Status> {
        let user = calling_user(&request);
        let local_only = is_forwarded(&request);
        let mut chunks = request.into_inner();
        chunks.user = user.unwrap_or(chunks.user);
        check_limit("data", chunks.data.len(), MAX_QUERY_CHUNKS)?;
        for data in &chunks.data {
            check_limit("data", data.len(), CHUNK_BYTES)?;
        }

        let copy = chunks.clone();
        chunk_store::with_local(&self.0, move |store| store.put(&copy))
            .await?
            .map_err(|e| to_status(&e))?;
        if !local_only {
            let send = |mut master: SuppliesClient<_>| {
                let request = forwarded(chunks.clone());
                async move { master.put_chunks(request).await }
            };
            chunk_store::call_peers(&self.0, rest_of_majority, send).await?;
        }
        Ok(Response::new(v1::Done::default()))
    }

    async fn get_chunks(
        &self,
        request: Request<v1::ChunkNames>,
    ) -> Result<Response<v1::Chunks>, Status> {
        let local_only = is_forwarded(&request);
        node_owners::check_user(caller(&request).as_deref(), &request.get_ref().user)?;
        let v1::ChunkNames { user, sha256 } = request.into_inner();
        check_limit("sha256", sha256.len(), MAX_GET_CHUNKS)?;
        let mut data = Vec::new();
        for name in sha256 {
            let found = if local_only {
                let owner = user.clone();
                chunk_store::with_local(&self.0, move |store| store.get(&owner, &name)).await?
            } else {
                chunk_store::get_or_fetch(&self.0, &user, &name).await
            };
            let missing = || Status::not_found("no master has all of it; submit the job again");
            data.push(found.ok_or_else(missing)?);
        }
        Ok(Response::new(v1::Chunks { user, data }))
    }

    type LocateStream = ResponseStream<v1::LocateResponse>;

    /// Tells a node where to fetch an item, waiting until a source is free.
    async fn locate(
        &self,
        request: Request<v1::LocateRequest>,
    ) -> Result<Response<Self::LocateStream>, Status> {
        check_identity(caller(&request).as_deref(), &request.get_ref().node)
            .map_err(|e| to_status(&e))?;
        if !node_owners::may_locate(caller(&request).as_deref(), &request.get_ref().name) {
            let origin = v1::LocateResponse { holder: None };
            return Ok(Response::new(Box::pin(tokio_stream::once(
                Ok::<_, Status>(origin),
            ))));
        }
        let request = request.into_inner();
        let tracker = Arc::clone(&self.0.transfers);
        let transfer_id = self.0.sessions.next_id();
        let source = loop {
            // Subscribe before trying, so that no change is missed in between.
            let changed = tracker.changed.notified();
            if !self.0.leader.borrow().is_self {
                return Err(no_leader());
            }
            match tracker.begin(transfer_id, &request) {
                Some(source) => break source,
                None => changed.await,
            }
        };

        // The transfer lasts as long as the node keeps the response stream open.
        let (sender, receiver) = tokio::sync::mpsc::channel(1);
        tokio::spawn(async move {
            let _ = sender.send(Ok(source)).await;
            sender.closed().await;
            tokio::time::sleep(REPORT_GRACE).await;
            tracker.end(request.name, transfer_id);
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }
}
