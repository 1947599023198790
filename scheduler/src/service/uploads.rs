//! `berth.v1.Supplies`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use berth_proto::chunk::{MAX_ASKED, MAX_GOT};
use berth_proto::v1::supplies_client::SuppliesClient;
use berth_proto::{CHUNK_BYTES, DecodeError, to_status, v1};
use berth_types::Role;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::access::{caller, speaks_for};
use super::{Answers, PASSED_ON, no_leader, passed_on};
use crate::chunk_store;
use crate::shared::Shared;

/// After a node has ended its turn, its word that it has the item may still be on its way.
const LATE: Duration = Duration::from_secs(1);

pub(super) struct Supplies(pub(super) Shared);

/// The person who calls, whose chunks are meant whatever the request says.
fn person<T>(request: &Request<T>) -> Option<String> {
    let leaf = caller(request).filter(|leaf| leaf.identity.role != Role::Master)?;
    Some(leaf.identity.name.clone())
}

fn is_passed_on<T>(request: &Request<T>) -> bool {
    request.metadata().contains_key(PASSED_ON)
}

fn at_most(field: &str, found: usize, most: usize) -> Result<(), DecodeError> {
    match found > most {
        true => Err(DecodeError::new(
            field,
            format!("{found} is too much"),
            format!("at most {most}"),
        )),
        false => Ok(()),
    }
}

/// How many others make a majority together with this master.
fn rest_of_majority(masters: usize) -> usize {
    masters / 2
}

#[tonic::async_trait]
impl v1::supplies_server::Supplies for Supplies {
    async fn missing_chunks(
        &self,
        request: Request<v1::ChunkNames>,
    ) -> Result<Response<v1::ChunkNames>, Status> {
        let (person, alone) = (person(&request), is_passed_on(&request));
        let mut names = request.into_inner();
        names.user = person.unwrap_or(names.user);
        at_most("sha256", names.sha256.len(), MAX_ASKED)?;
        let own = names.clone();
        let mut missing = BTreeSet::from_iter(
            chunk_store::here(&self.0, move |depot| depot.missing(&own)).await?,
        );
        if !alone {
            let ask = |mut master: SuppliesClient<_>| {
                let request = passed_on(names.clone());
                async move { master.missing_chunks(request).await }
            };
            let answers = chunk_store::at_others(&self.0, rest_of_majority, ask).await?;
            missing.extend(answers.into_iter().flat_map(|answer| answer.sha256));
        }
        names.sha256 = missing.into_iter().collect();
        Ok(Response::new(names))
    }

    async fn put_chunks(&self, request: Request<v1::Chunks>) -> Result<Response<v1::Done>, Status> {
        let (person, alone) = (person(&request), is_passed_on(&request));
        let mut chunks = request.into_inner();
        chunks.user = person.unwrap_or(chunks.user);
        at_most("data", chunks.data.len(), MAX_ASKED)?;
        chunks
            .data
            .iter()
            .try_for_each(|data| at_most("data", data.len(), CHUNK_BYTES))?;
        let own = chunks.clone();
        chunk_store::here(&self.0, move |depot| depot.put(&own))
            .await?
            .map_err(|e| to_status(&e))?;
        if !alone {
            let send = |mut master: SuppliesClient<_>| {
                let request = passed_on(chunks.clone());
                async move { master.put_chunks(request).await }
            };
            chunk_store::at_others(&self.0, rest_of_majority, send).await?;
        }
        Ok(Response::new(v1::Done::default()))
    }

    async fn get_chunks(
        &self,
        request: Request<v1::ChunkNames>,
    ) -> Result<Response<v1::Chunks>, Status> {
        let alone = is_passed_on(&request);
        let v1::ChunkNames { user, sha256 } = request.into_inner();
        at_most("sha256", sha256.len(), MAX_GOT)?;
        let mut data = Vec::new();
        for name in sha256 {
            let own = user.clone();
            let found = match alone {
                true => chunk_store::here(&self.0, move |depot| depot.get(&own, &name)).await?,
                false => chunk_store::get(&self.0, &user, &name).await,
            };
            data.push(found.ok_or_else(|| {
                Status::not_found("no master has all of it; submit the job again")
            })?);
        }
        Ok(Response::new(v1::Chunks { user, data }))
    }

    type LocateStream = Answers<v1::LocateResponse>;

    async fn locate(
        &self,
        request: Request<v1::LocateRequest>,
    ) -> Result<Response<Self::LocateStream>, Status> {
        speaks_for(caller(&request).as_deref(), &request.get_ref().node)
            .map_err(|e| to_status(&e))?;
        let (asked, stores, number) = (
            request.into_inner(),
            Arc::clone(&self.0.stores),
            self.0.sessions.next_id(),
        );
        let turn = loop {
            let changed = stores.changed.notified();
            if !self.0.leader.borrow().is_self {
                return Err(no_leader());
            }
            match stores.begin(number, &asked) {
                Some(turn) => break turn,
                None => changed.await,
            }
        };
        let (answer, answers) = tokio::sync::mpsc::channel(1);
        tokio::spawn(async move {
            let _ = answer.send(Ok(turn)).await;
            answer.closed().await;
            tokio::time::sleep(LATE).await;
            stores.end(asked.name, number);
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(answers))))
    }
}
