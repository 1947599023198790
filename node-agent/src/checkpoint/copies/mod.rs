//! Replicates checkpoints between nodes, so that losing a machine's disk loses no work.
//!
//! ```text
//! leader --copy this--> fetch --(Read, TLS between nodes)--> serve, on a node that has it
//!                        `--> partial: STEP.part/ --checked, flushed, renamed--> store: JOB/EPOCH/STEP/ --> leader
//! ```
//! A checkpoint that a task resumes from is fetched the same way if it is not on this node, or merged from its shards,
//! or downloaded from an object store. Each becomes a copy, which the leader drops when it is obsolete.
//!
//! Connections have a thread and a runtime of their own: encrypting a checkpoint must not delay a heartbeat.

mod fetch;
mod merge;
mod object_store;
mod partial;
mod rate_limit;
mod resume;
pub(crate) mod serve;
mod store;
mod takeover;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::path::Path;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use berth_agent_core::AgentInput;
use berth_object_store::CancellationToken;
use berth_proto::channel::{KEEPALIVE_INTERVAL, KEEPALIVE_TIMEOUT};
use berth_proto::v1::copies_server::CopiesServer;
use berth_tls::{ConnectionInfo, MasterDialler, NodeAcceptor, PeerAuth};
use berth_types::{AccessRole, CheckpointCopyOrder, CheckpointCopyStore, CheckpointKey, JobId};
use tokio::runtime::{Builder, Handle};
use tokio::sync::Semaphore;

use crate::attach::legacy_input;
use crate::cache::CacheStore;
use crate::config::{CopyConfig, join_host_port};
use crate::daemon::event::{AgentEvent, EventSender};
use crate::layout::DataLayout;
use crate::outputs::{MovedOutputs, OutputOffer};
use crate::retention::RetentionHandle;
use crate::task::mounts::TaskMounts;
use fetch::FetchError;
pub(crate) use fetch::{DIAL_TIMEOUT, IDLE_TIMEOUT};
use object_store::{MAX_UPLOADS, RecentOutage};
use rate_limit::BandwidthLimiter;
use serve::CopyService;
use store::CopyDirectory;

/// Stores this node's checkpoint copies, serves them, and fetches those of other nodes.
#[derive(Debug)]
pub(crate) struct CheckpointCopier {
    store: Arc<CopyDirectory>,
    layout: DataLayout,
    pub(crate) tls: MasterDialler,
    /// Accepts connections from other nodes, and from users for [`legacy_input`].
    acceptor: NodeAcceptor,
    pub(crate) runtime: Handle,
    /// Exposes copies to resuming tasks that run under user accounts.
    pub(crate) task_mounts: TaskMounts,
    /// The `host:port` that other nodes fetch from; empty if this node does not listen.
    pub(crate) address: String,
    pub(crate) offer: Arc<OutputOffer>,
    pub(crate) moved: Arc<MovedOutputs>,
    pub(crate) retention: RetentionHandle,
    events: EventSender,
    /// Limits background copying to one checkpoint at a time.
    background_slot: Arc<Semaphore>,
    upload_slots: Semaphore,
    /// By the core's id. Apart from `transfers`, whose lock is held during I/O, because the event loop uses it.
    uploads: Mutex<BTreeMap<u64, CancellationToken>>,
    transfers: Mutex<TransferState>,
    fetch_finished: Condvar,
}

#[derive(Debug)]
struct TransferState {
    limiter: BandwidthLimiter,
    in_flight: BTreeSet<CheckpointKey>,
    /// The number of fetches that a task is waiting for. While non-zero, the rate limit is suspended.
    urgent_fetches: u32,
    outages: BTreeMap<CheckpointKey, RecentOutage>,
}

/// Releases what a fetch holds, when dropped.
struct TransferGuard<'a> {
    copier: &'a CheckpointCopier,
    hold: TransferHold,
}

enum TransferHold {
    CheckpointLock(CheckpointKey),
    RateLimitSuspension,
}

impl Drop for TransferGuard<'_> {
    fn drop(&mut self) {
        let mut transfers = self.copier.transfers();
        match &self.hold {
            TransferHold::CheckpointLock(key) => {
                transfers.in_flight.remove(key);
            }
            TransferHold::RateLimitSuspension => transfers.urgent_fetches -= 1,
        }
        self.copier.fetch_finished.notify_all();
    }
}

impl CheckpointCopier {
    /// Opens the store and listens. `host` is how other nodes reach this one.
    pub(crate) fn start(
        config: &CopyConfig,
        tls: MasterDialler,
        host: &str,
        layout: DataLayout,
        cache: Arc<CacheStore>,
        events: EventSender,
    ) -> std::io::Result<Arc<Self>> {
        let store = Arc::new(CopyDirectory::open(config.dir.clone(), config.reserve)?);
        let listener = config.listen.map(|listen| bind(listen, host)).transpose()?;
        let address = match &listener {
            Some(listener) => join_host_port(host, listener.local_addr()?.port()),
            None => String::new(),
        };

        let acceptor = NodeAcceptor::new(tls.clone()).allow_users();
        let server_acceptor = acceptor.clone();
        let retention = cache.retention.clone();
        let offer = Arc::new(OutputOffer::new(layout.clone()));
        let moved = Arc::new(MovedOutputs::new(config, retention.clone())?);
        let service = CopyService {
            offer: Arc::clone(&offer),
            moved: Arc::clone(&moved),
            store: Arc::clone(&store),
            layout: layout.clone(),
            cache,
        };
        let runtime = spawn_runtime_thread(async move {
            if let Some(listener) = listener
                && let Err(error) = serve(listener, &server_acceptor, service).await
            {
                tracing::error!(error, "other nodes cannot fetch checkpoints from this one");
            }
            // Keep the runtime alive: outgoing fetches use it too.
            std::future::pending::<()>().await;
        })?;

        Ok(Arc::new(Self {
            store,
            layout,
            tls,
            acceptor,
            runtime,
            task_mounts: TaskMounts::new(&config.dir),
            address,
            offer,
            moved,
            retention,
            events,
            background_slot: Arc::new(Semaphore::new(1)),
            upload_slots: Semaphore::new(MAX_UPLOADS),
            uploads: Mutex::default(),
            transfers: Mutex::new(TransferState {
                limiter: BandwidthLimiter::new(config.bandwidth, Instant::now()),
                in_flight: BTreeSet::new(),
                urgent_fetches: 0,
                outages: BTreeMap::new(),
            }),
            fetch_finished: Condvar::new(),
        }))
    }

    /// Reports the stored copies to the agent's event loop. Blocks.
    pub(crate) fn report_inventory(&self) {
        // Holding the lock ensures that the last report sent is the newest.
        let _guard = self.transfers();
        let store = CheckpointCopyStore {
            address: self.address.clone(),
            copies: self.store.list(),
        };
        self.events
            .send(AgentEvent::CoreInput(AgentInput::CopyStore(store)));
    }

    /// The acceptor for incoming connections, which tracks revoked certificates.
    pub(crate) fn acceptor(&self) -> &NodeAcceptor {
        &self.acceptor
    }

    /// Copies a checkpoint in the background, and reports the outcome.
    pub(crate) fn spawn_copy(self: &Arc<Self>, order: CheckpointCopyOrder) {
        let copier = Arc::clone(self);
        tokio::spawn(async move {
            let permit = Arc::clone(&copier.background_slot).acquire_owned().await;
            crate::blocking::spawn(move || {
                let job = order.job;
                let step = order.record.step;
                match copier.fetch(&order) {
                    Ok(_) => {
                        tracing::info!(%job, step, "a checkpoint was copied here");
                        copier.retention.on_job_changed(job);
                        copier.report_inventory();
                    }
                    Err(
                        FetchError::Lost(reason)
                        | FetchError::Transient(reason)
                        | FetchError::Outage(reason),
                    ) => {
                        tracing::warn!(%job, step, reason, "a checkpoint cannot be copied here");
                        let checkpoint = order.key();
                        let failed = AgentInput::CopyFailed { checkpoint, reason };
                        copier.events.send(AgentEvent::CoreInput(failed));
                    }
                }
                drop(permit);
            });
        });
    }

    /// Deletes copies in the background.
    pub(crate) fn delete_copies(self: &Arc<Self>, keys: Vec<CheckpointKey>) {
        let copier = Arc::clone(self);
        crate::blocking::spawn(move || {
            for key in keys {
                copier.store.remove(key);
                copier.retention.on_job_changed(key.job);
            }
            copier.report_inventory();
        });
    }

    /// Blocks.
    pub(crate) fn delete_copies_of(&self, job: JobId) {
        for key in self.store.list().into_iter().filter(|key| key.job == job) {
            self.store.remove(key);
        }
        self.report_inventory();
    }

    /// Has a directory for each job with copies.
    pub(crate) fn dir(&self) -> &Path {
        &self.store.dir
    }

    fn transfers(&self) -> MutexGuard<'_, TransferState> {
        // Every update leaves the state consistent, so poisoning can be ignored.
        self.transfers
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until no other thread is fetching this checkpoint, then claims it.
    fn lock_checkpoint(&self, key: CheckpointKey) -> TransferGuard<'_> {
        let is_busy = |transfers: &mut TransferState| transfers.in_flight.contains(&key);
        let waited = self.fetch_finished.wait_while(self.transfers(), is_busy);
        let mut transfers = waited.unwrap_or_else(PoisonError::into_inner);
        transfers.in_flight.insert(key);
        TransferGuard {
            copier: self,
            hold: TransferHold::CheckpointLock(key),
        }
    }

    fn suspend_rate_limit(&self) -> TransferGuard<'_> {
        self.transfers().urgent_fetches += 1;
        TransferGuard {
            copier: self,
            hold: TransferHold::RateLimitSuspension,
        }
    }

    pub(crate) fn throttle_delay(&self, bytes: usize, now: Instant) -> Duration {
        let mut transfers = self.transfers();
        match transfers.urgent_fetches {
            0 => transfers.limiter.delay_after(bytes, now),
            _ => Duration::ZERO,
        }
    }
}

/// Runs `future` on a dedicated thread and runtime.
fn spawn_runtime_thread(
    future: impl Future<Output = ()> + Send + 'static,
) -> std::io::Result<Handle> {
    let (sender, receiver) = std::sync::mpsc::sync_channel(1);
    let run = move || match Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => {
            // The receiver is waiting at the end of this function.
            let _ = sender.send(Ok(runtime.handle().clone()));
            runtime.block_on(future);
        }
        Err(error) => drop(sender.send(Err(error))),
    };
    let thread = std::thread::Builder::new().name("copies".to_owned());
    thread.spawn(run)?;
    receiver.recv().map_err(std::io::Error::other)?
}

fn bind(listen: SocketAddr, host: &str) -> std::io::Result<TcpListener> {
    let ip = match host.parse::<IpAddr>() {
        // Agents that share a host have a loopback address each.
        Ok(host_ip) if host_ip.is_loopback() && listen.ip().is_loopback() => host_ip,
        _ => listen.ip(),
    };
    TcpListener::bind((ip, listen.port()))
}

async fn serve(
    listener: TcpListener,
    acceptor: &NodeAcceptor,
    service: CopyService,
) -> Result<(), String> {
    listener.set_nonblocking(true).map_err(|e| e.to_string())?;
    let listener = tokio::net::TcpListener::from_std(listener).map_err(|e| e.to_string())?;
    let incoming = acceptor.incoming(listener);
    // A peer that lost power must not hold a file and a thread for ever.
    let mut server = tonic::transport::Server::builder()
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT));
    let router = server
        .add_service(legacy_input::service(service.layout.clone()))
        .add_service(CopiesServer::with_interceptor(service, require_node_peer));
    let served = router.serve_with_incoming(incoming).await;
    served.map_err(|e| e.to_string())
}

/// Rejects peers that are not nodes. Without TLS, only this host can reach the listener.
fn require_node_peer(request: tonic::Request<()>) -> Result<tonic::Request<()>, tonic::Status> {
    let remote = request.extensions().get::<ConnectionInfo>();
    match remote.map(|remote| &remote.peer) {
        Some(PeerAuth::Local) => Ok(request),
        Some(PeerAuth::Certified(leaf)) if leaf.identity.role == AccessRole::Node => Ok(request),
        _ => Err(tonic::Status::permission_denied(
            "only nodes fetch from a node",
        )),
    }
}
