//! Probes of users' stores. Submissions share a probe that is running or has just passed.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use berth_object_store::{StoreClient, StoreError, StoreErrorKind};
use berth_types::{StoreLocation, StoreUrl};
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use sha2::{Digest, Sha256};

use super::with_store;
use super::workers::{StorePurpose, worker_error};
use crate::shared::MasterContext;

/// A probe ends by itself sooner, but may have to wait for a thread.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_secs(20);
const CACHE_TTL: Duration = Duration::from_secs(30);
const MAX_CACHED: usize = 1_024;

type ProbeResult = Shared<BoxFuture<'static, Result<(), StoreError>>>;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ProbeKind {
    Read,
    Write,
}

/// Identifies a URL together with its user and settings.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LocationHash([u8; 32]);

impl LocationHash {
    pub(crate) fn new(location: &StoreLocation) -> Self {
        let encoded = serde_json::to_vec(location).expect("a location is plain data");
        Self(Sha256::digest(encoded).into())
    }
}

struct CachedProbe {
    started: Instant,
    result: ProbeResult,
}

impl CachedProbe {
    /// A refusal is not reused once it has been reported, since the user may have repaired the bucket.
    fn is_reusable(&self) -> bool {
        self.started.elapsed() < CACHE_TTL && !matches!(self.result.peek(), Some(Err(_)))
    }
}

#[derive(Default)]
pub(super) struct ProbeCache(Mutex<BTreeMap<(LocationHash, ProbeKind), CachedProbe>>);

/// A store that reports an outage passes. The probe outlives its caller, whose retry then gets the result.
pub(crate) fn probe(
    shared: &MasterContext,
    location: StoreLocation,
    kind: ProbeKind,
) -> ProbeResult {
    let key = (LocationHash::new(&location), kind);
    let ProbeCache(cache) = &shared.stores.probes;
    let mut cache = cache.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(cached) = cache.get(&key)
        && cached.is_reusable()
    {
        return cached.result.clone();
    }
    cache.retain(|_, cached| cached.is_reusable());
    if cache.len() >= MAX_CACHED {
        cache.pop_first();
    }
    let task = tokio::spawn(run(shared.clone(), location, kind));
    let joined: BoxFuture<'static, Result<(), StoreError>> =
        Box::pin(async move { task.await.map_err(worker_error)? });
    let result = joined.shared();
    let cached = CachedProbe {
        started: Instant::now(),
        result: result.clone(),
    };
    cache.insert(key, cached);
    result
}

async fn run(
    shared: MasterContext,
    location: StoreLocation,
    kind: ProbeKind,
) -> Result<(), StoreError> {
    let work = move |store: &StoreClient, url: &StoreUrl| match kind {
        ProbeKind::Read => store.probe_read(url),
        ProbeKind::Write => store.probe_write(url),
    };
    match with_store(
        &shared,
        location,
        StorePurpose::Submission,
        PROBE_TIMEOUT,
        work,
    )
    .await
    {
        Err(error) if error.kind == StoreErrorKind::Unavailable => Ok(()),
        result => result,
    }
}
