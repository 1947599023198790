//! The master's own requests to object stores: those that the replica asks for, probes, and the retention of
//! checkpoints in the site's store.

pub(crate) mod health;
pub(crate) mod probes;
pub(crate) mod retention;
pub(crate) mod workers;

use std::sync::Mutex;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use berth_object_store::{CheckpointPosition, StoreClient, StoreError, StoreErrorKind};
use berth_replica::Input;
use berth_replica::object_store::{
    SiteStore, StoreAnswer, StoreFailure, StoreOperation, StoreRequest,
};
use berth_types::object_store::checkpoint_url;
use berth_types::{
    CheckpointKey, CheckpointRecord, JobId, StoreAccess, StoreLocation, StoreOwner, StoreUrl,
};
use tokio::runtime::Handle;

use self::workers::{StorePurpose, StoreWorkers};
use crate::inbox::InboxMessage;
use crate::service::store_access::unseal;
use crate::shared::MasterContext;

/// Includes the wait for a thread, so that requests to a dead store do not pile up.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(600);

pub(crate) struct MasterStores {
    runtime: Handle,
    workers: StoreWorkers,
    probes: probes::ProbeCache,
    /// The result of the last probe of the site's store.
    site_health: Mutex<Option<Result<(), String>>>,
    pub(crate) sweep_failures: AtomicU64,
}

impl MasterStores {
    /// Must be called within the runtime.
    pub(crate) fn new() -> Self {
        Self {
            runtime: Handle::current(),
            workers: StoreWorkers::default(),
            probes: probes::ProbeCache::default(),
            site_health: Mutex::default(),
            sweep_failures: AtomicU64::new(0),
        }
    }
}

fn store_error(kind: StoreErrorKind, message: String) -> StoreError {
    StoreError {
        kind,
        message,
        hint: None,
    }
}

fn site_location(site: &SiteStore) -> StoreLocation {
    StoreLocation {
        url: site.url.clone(),
        access: StoreAccess::site(""),
    }
}

/// Opens a store whose access is still sealed. Reads small files.
pub(crate) fn open(
    shared: &MasterContext,
    location: &StoreLocation,
) -> Result<StoreClient, StoreError> {
    match unseal(shared, &location.access).and_then(|access| access.credentials()) {
        Ok(credentials) => StoreClient::open(&location.url, &credentials),
        Err(reason) => Err(store_error(StoreErrorKind::Denied, reason)),
    }
}

/// Calls `work` on a thread, with the location's store and URL. Dropping the future cancels it.
pub(crate) async fn with_store<T: Send + 'static>(
    shared: &MasterContext,
    location: StoreLocation,
    purpose: StorePurpose,
    timeout: Duration,
    work: impl FnOnce(&StoreClient, &StoreUrl) -> Result<T, StoreError> + Send + 'static,
) -> Result<T, StoreError> {
    let slots = shared.stores.workers.slots(&location.access, purpose);
    let shared = shared.clone();
    let running = workers::run(slots, move |cancellation| {
        let store = open(&shared, &location)?.with_cancellation(cancellation);
        work(&store, &location.url)
    });
    match tokio::time::timeout(timeout, running).await {
        Ok(result) => result,
        Err(_) => Err(StoreError {
            kind: StoreErrorKind::Unreachable,
            message: "the store did not answer in time".to_owned(),
            hint: Some("check its endpoint, or try again later"),
        }),
    }
}

/// Starts a request of the replica, which always gets an answer.
pub(crate) fn start_request(shared: &MasterContext, request: StoreRequest) {
    shared.stores.runtime.spawn(answer(shared.clone(), request));
}

async fn answer(shared: MasterContext, request: StoreRequest) {
    let job = request.job;
    let operation = request.operation.clone();
    let needs_claim = request.job_dir.access.owner == StoreOwner::Site
        && matches!(operation, StoreOperation::Commit { .. });
    let cluster_id = shared.cluster_id();
    let work = move |store: &StoreClient, job_dir: &StoreUrl| {
        if needs_claim {
            retention::claim(store, job_dir, cluster_id)?;
        }
        execute(store, job, job_dir, operation)
    };
    let result = with_store(
        &shared,
        request.job_dir,
        StorePurpose::Checkpoints,
        REQUEST_TIMEOUT,
        work,
    )
    .await;
    let answer = StoreAnswer {
        job,
        operation: request.operation,
        result: result.map_err(|error| StoreFailure {
            is_damage: error.is_damage() || error.kind == StoreErrorKind::Conflict,
            reason: error.to_string(),
        }),
    };
    let input = Input::StoreAnswer(Box::new(answer));
    shared.inbox.send(InboxMessage::Input(input)).await;
}

fn execute(
    store: &StoreClient,
    job: JobId,
    job_dir: &StoreUrl,
    operation: StoreOperation,
) -> Result<Vec<CheckpointRecord>, StoreError> {
    match operation {
        StoreOperation::Commit {
            epoch,
            step,
            shards,
        } => {
            let url = checkpoint_url(job_dir, epoch, step);
            Ok(vec![store.commit_checkpoint(&url, shards)?])
        }
        StoreOperation::Prune { .. } => {
            store.prune_checkpoints(job_dir, &|CheckpointPosition { epoch, step }| {
                operation.deletes(CheckpointKey { job, epoch, step })
            })?;
            Ok(Vec::new())
        }
        StoreOperation::List { limit } => store.find_checkpoints(job_dir, limit),
    }
}
