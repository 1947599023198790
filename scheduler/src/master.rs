//! A master: its threads, its services, its start and its stop.

use std::fs::File;
use std::io::Read;
use std::net::SocketAddr;
use std::sync::atomic::AtomicU64;
use std::sync::mpsc::Receiver;
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use berth_planner::PlanLimits;
use berth_planner::policy::Policy;
use berth_policy::guard::{Both, Guard, rules_for};
use berth_proto::channel::{KEEPALIVE_INTERVAL, KEEPALIVE_TIMEOUT};
use berth_raft_store::{Backend, HistoryStore, LogStore, StoreError, StoreOptions};
use berth_replica::Replica;
use berth_replica::ReplicaError;
use berth_tls::{Acceptor, Authority, Dialler, SealingKeys, TlsError};
use berth_types::{MasterId, MasterInfo};
use thiserror::Error;
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::{Notify, broadcast, oneshot, watch};
use tokio_stream::StreamExt;
use tonic::transport::Server;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;
use tracing::{info, warn};

use crate::audit::Audit;
use crate::chunk_store::{self, Depot};
use crate::clock::Clock;
use crate::config::Config;
use crate::disk_space::Room;
use crate::event_loop::{self, End, EventLoop, Outlets};
use crate::history;
use crate::history_gap;
use crate::image_imports;
use crate::inbox::{Inbox, Message, inbox};
use crate::metrics;
use crate::peers::{self, Peers};
use crate::planning::Planning;
use crate::provider::Provider;
use crate::readers::Readers;
use crate::service;
use crate::sessions::Sessions;
use crate::shared::{EVENT_BATCHES, Leader, Shared};
use crate::snapshots;
use crate::storage;

/// What the health service knows; the empty name is the master as a whole.
const SERVICES: [&str; 4] = ["", "berth.v1.Jobs", "berth.v1.Nodes", "berth.v1.Cluster"];
/// Certificates are looked at so often.
const TEND_EVERY: Duration = Duration::from_secs(1);
/// How long open connections may take to end once the master stops.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(300);
/// How long the disk may take then. What it has not taken by then was acknowledged to nobody.
const DISK_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a master did not start.
#[derive(Debug, Error)]
pub enum StartError {
    /// The address is taken, or not this host's.
    #[error("cannot listen on {address}")]
    Listen {
        /// Where.
        address: SocketAddr,
        /// Why.
        #[source]
        source: std::io::Error,
    },
    /// The store is damaged, another master's, or in use.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// What the store holds makes no sense to the replica.
    #[error(
        "master {id} cannot use its data; if it stays so, replace it: berth masters replace {id} NEW_ID NEW_ADDRESS"
    )]
    Replica {
        /// This master.
        id: u64,
        /// Why.
        #[source]
        source: ReplicaError,
    },
    /// The authority's files are missing or make no sense.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// No such policy or backend, or a file of the configuration cannot be used.
    #[error("{0}")]
    Setting(String),
    /// The operating system refused a thread or randomness.
    #[error("the operating system refused")]
    Os(#[from] std::io::Error),
}

/// How a master ended.
#[derive(Debug, Error)]
pub enum RunError {
    /// It failed: what to tell the operator.
    #[error("{0}")]
    Fatal(String),
    /// Its server failed.
    #[error("the server failed")]
    Serve(#[from] tonic::transport::Error),
    /// A thread panicked.
    #[error("the {0} thread panicked")]
    Panicked(&'static str),
}

/// A policy that never fails and looks at nothing but order.
const FALLBACK: &str = "fifo";

fn policy(name: &str) -> Result<Box<dyn Policy>, StartError> {
    berth_baselines::by_name(name).map_err(|e| StartError::Setting(e.to_string()))
}

/// With the learned policy beside it, as far as it is switched on. It gets half of a round's time.
fn guarded(policy: Box<dyn Policy>, deadline: Duration) -> Box<dyn Policy> {
    let began = Instant::now();
    let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    let clock = Box::new(move || millis(began.elapsed()));
    let both: Both = Box::new(|one, other| {
        std::thread::scope(|scope| {
            scope.spawn(one);
            other();
        });
    });
    Box::new(Guard::new(policy, clock, both, millis(deadline / 2)))
}

/// A number that no other start has drawn.
fn random() -> std::io::Result<u64> {
    let mut bytes = [0; 8];
    File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    Ok(u64::from_le_bytes(bytes).max(1))
}

/// The threads around the event loop, and what each of them reads.
struct Threads {
    handles: Vec<(&'static str, JoinHandle<()>)>,
    ended: oneshot::Receiver<End>,
    gap: tokio::task::JoinHandle<()>,
}

/// A running master.
pub struct Master {
    address: SocketAddr,
    inbox: Inbox,
    threads: Threads,
    close: oneshot::Sender<()>,
    server: tokio::task::JoinHandle<Result<(), tonic::transport::Error>>,
    health: HealthReporter,
}

impl Master {
    /// Opens the store, starts all threads and serves. Must be called within a multi-threaded tokio runtime.
    ///
    /// # Errors
    /// [`StartError`]; nothing keeps running then.
    pub async fn start(config: &Config) -> Result<Master, StartError> {
        let address = config.listen;
        let listen_error = |source| StartError::Listen { address, source };
        let listener = TcpListener::bind(address).await.map_err(listen_error)?;
        let address = listener.local_addr().map_err(listen_error)?;
        let metrics = match config.metrics {
            Some(address) => {
                let error = |source| StartError::Listen { address, source };
                Some(TcpListener::bind(address).await.map_err(error)?)
            }
            None => None,
        };
        let acceptor = acceptor(config)?;
        SealingKeys::load(config.people.secret_keys.as_deref(), None).map_err(|error| {
            StartError::Setting(format!("`secret_keys`: {}", berth_tls::why(&error)))
        })?;
        let audit = Audit::open(config)?;
        let local = service::socket::listen(config.people.socket.as_deref())?;
        let (inbox, messages) = inbox();
        let (shared, threads) =
            start_threads(config, address, acceptor.clone(), inbox.clone(), messages)?;
        if let Some(listener) = metrics {
            tokio::spawn(metrics::serve(listener, shared.clone()));
        }
        let (close, closed) = oneshot::channel();
        let (health, health_service) = tonic_health::server::health_reporter();
        for name in SERVICES {
            health
                .set_service_status(name, ServingStatus::Serving)
                .await;
        }
        let routes = with_reflection(service::routes(&shared).add_service(health_service));
        let routes = service::auth::guarded(routes, &shared, audit);
        tokio::spawn(look_after(shared.clone(), config.clone()));
        if let Some(acceptor) = &acceptor {
            tokio::spawn(tend(Arc::downgrade(acceptor)));
        }
        let routes = metrics::beside(routes, config, &shared);
        let server = Server::builder()
            .accept_http1(true)
            .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
            .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
            .add_routes(routes)
            .serve_with_incoming_shutdown(
                berth_tls::incoming(listener, acceptor).merge(local),
                async {
                    let _ = closed.await;
                },
            );
        let server = tokio::spawn(server);
        Ok(Master {
            address,
            inbox,
            threads,
            close,
            server,
            health,
        })
    }

    /// Where it listens.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Runs until `stop` is ready, then hands over leadership, makes everything durable and ends.
    ///
    /// # Errors
    /// [`RunError`] if it ended by itself.
    pub async fn run_until(mut self, stop: impl Future<Output = ()>) -> Result<(), RunError> {
        let panicked = |_| End::Panicked;
        let end = tokio::select! {
            end = &mut self.threads.ended => end.unwrap_or_else(panicked),
            () = stop => {
                for name in SERVICES {
                    self.health.set_service_status(name, ServingStatus::NotServing).await;
                }
                event_loop::stop(&self.inbox).await;
                (&mut self.threads.ended).await.unwrap_or_else(panicked)
            }
        };
        let _ = self.close.send(());
        // Streams of agents, watchers and other masters have no end of their own.
        let closed = tokio::time::timeout(CLOSE_TIMEOUT, &mut self.server).await;
        self.server.abort();
        self.threads.gap.abort();
        let _ = self.threads.gap.await;
        let handles = self.threads.handles;
        let joined = tokio::task::spawn_blocking(move || join(handles));
        let joined = match tokio::time::timeout(DISK_TIMEOUT, joined).await {
            Ok(joined) => joined.unwrap_or(Err("closing")),
            Err(_) => {
                warn!("disk writes are stalled: stopping without waiting for them");
                Ok(())
            }
        };
        match end {
            End::Fatal(reason) => return Err(RunError::Fatal(reason)),
            End::Panicked => return Err(RunError::Panicked("replica")),
            End::Stopped => {}
        }
        joined.map_err(RunError::Panicked)?;
        if let Ok(Ok(Err(error))) = closed {
            return Err(RunError::Serve(error));
        }
        Ok(())
    }
}

/// Ends with the first thread that panicked.
fn join(handles: Vec<(&'static str, JoinHandle<()>)>) -> Result<(), &'static str> {
    let results: Vec<_> = handles
        .into_iter()
        .map(|(name, thread)| (name, thread.join()))
        .collect();
    results
        .into_iter()
        .try_for_each(|(name, result)| result.map_err(|_| name))
}

/// What the store held, opened.
struct Opened {
    replica: (Replica, Vec<berth_replica::Effect>),
    limits: PlanLimits,
    log: Box<dyn LogStore>,
    history: Arc<dyn HistoryStore>,
}

fn open(config: &Config) -> Result<Opened, StartError> {
    let wanted: Backend = config.storage.parse().map_err(StartError::Setting)?;
    // A directory keeps the engine that it was made with, whatever new ones get.
    let backend = berth_raft_store::backend_in(&config.data_dir)?.unwrap_or(wanted);
    let options = StoreOptions::new(config.id.0);
    let (recovered, log, history) = berth_raft_store::open(&config.data_dir, backend, options)?;
    info!(
        last_index = recovered.last_index(),
        term = recovered.hard_state.term,
        finished = history.last_seq().unwrap_or(0),
        "opened the store"
    );
    let replica_config = config.replica(random()?, random()?);
    let limits = replica_config.plan_limits.clone();
    let id = config.id.0;
    let replica = Replica::new(replica_config, recovered)
        .map_err(|source| StartError::Replica { id, source })?;
    Ok(Opened {
        replica,
        limits,
        log,
        history,
    })
}

fn start_threads(
    config: &Config,
    listens: SocketAddr,
    acceptor: Option<Arc<Acceptor>>,
    inbox: Inbox,
    messages: Receiver<Message>,
) -> Result<(Shared, Threads), StartError> {
    let configured = rules_for(&config.policy).unwrap_or_else(|| config.policy.clone());
    let reviewer = berth_planner::Reviewer::new(Box::new(Guard::timeless(policy(&configured)?)));
    let (policy, fallback) = (policy(&configured)?, policy(FALLBACK)?);
    let Opened {
        replica,
        limits,
        log,
        history: store,
    } = open(config)?;
    let (leader, leader_known) = watch::channel(Leader::default());
    let (masters, masters_known) = watch::channel(Vec::new());
    let (history_through, through) = watch::channel(replica.0.state().finished);
    let known = (leader_known, masters_known.clone());
    let shared = share(
        config,
        acceptor,
        inbox.clone(),
        Arc::downgrade(&store),
        known,
    )?;
    let (history, history_thread, gap) =
        start_history(config, store, &shared, through, masters_known)?;
    let room = Room::new(config.data_dir.clone(), config.disk_reserve_bytes);
    let (storage, storage_thread) = storage::start(log, room, inbox.clone())?;
    let (snapshots, snapshot_thread) = snapshots::start(history.clone(), inbox.clone())?;
    let peers = others(config, listens, &shared);
    let deadline = config.timeouts.policy;
    let policy = guarded(policy, deadline);
    let out = Outlets {
        storage,
        history,
        snapshots,
        provider: Provider::new(&config.pools, inbox.clone()),
        planning: Planning::start(policy, reviewer, fallback, limits, deadline, inbox)?,
        peers,
        leader,
        masters,
        history_through,
        shared: shared.clone(),
    };
    let event_loop = EventLoop::new(replica, Clock::start(), config.timeouts.tick, messages, out);
    let (replica_thread, ended) = event_loop.start()?;
    let handles = vec![
        ("replica", replica_thread),
        ("storage", storage_thread),
        ("snapshot", snapshot_thread),
        ("history", history_thread),
    ];
    Ok((
        shared,
        Threads {
            handles,
            ended,
            gap,
        },
    ))
}

/// The thread that keeps finished jobs, and the task that fetches what is missing of them.
fn start_history(
    config: &Config,
    store: Arc<dyn HistoryStore>,
    shared: &Shared,
    through: watch::Receiver<u64>,
    masters: watch::Receiver<Vec<(MasterId, MasterInfo)>>,
) -> Result<(history::Tasks, JoinHandle<()>, tokio::task::JoinHandle<()>), StartError> {
    let index = history::Index::open(&config.data_dir);
    let has_gap = Arc::new(Notify::new());
    let (tasks, thread) = history::start(store, index, has_gap.clone(), config.history.clone())?;
    let dialler = shared.dialler.clone();
    let fill = history_gap::fill(config.id, dialler, through, masters, tasks.clone(), has_gap);
    Ok((tasks, thread, tokio::spawn(fill)))
}

/// What the services share.
fn share(
    config: &Config,
    acceptor: Option<Arc<Acceptor>>,
    inbox: Inbox,
    history: Weak<dyn HistoryStore>,
    (leader, masters): (
        watch::Receiver<Leader>,
        watch::Receiver<Vec<(MasterId, MasterInfo)>>,
    ),
) -> std::io::Result<Shared> {
    let dialler = match &acceptor {
        Some(acceptor) => acceptor.dialler().clone(),
        None => Dialler::plain(),
    };
    Ok(Shared {
        readers: Readers::start(config.timeouts.call)?,
        id: config.id,
        inbox,
        sessions: Sessions::default(),
        history,
        leader,
        events: broadcast::channel(EVENT_BATCHES).0,
        cluster_id: Arc::new(AtomicU64::new(0)),
        cluster_version: Arc::default(),
        clocks: Arc::default(),
        disk_waits_ms: Arc::new(AtomicU64::new(0)),
        outage: Arc::new(crate::outage::Outage::watch(config)?),
        call_timeout: config.timeouts.call,
        masters,
        dialler,
        acceptor,
        data_dir: Arc::from(config.data_dir.as_path()),
        people: Arc::new(config.people.clone()),
        messages: Arc::new(config.messages.clone()),
        hook: config
            .people
            .submit_hook
            .clone()
            .map(crate::submit_hook::Hook::new),
        groups: crate::groups::Groups::new(config.people.sends_accounts.clone()),
        has_caught_up: Arc::default(),
        depot: Arc::new(Depot::new(config)),
        stores: Arc::default(),
    })
}

/// With `tls_dir`: what signs, and who is let in.
fn acceptor(config: &Config) -> Result<Option<Arc<Acceptor>>, StartError> {
    let Some(dir) = &config.tls_dir else {
        return Ok(None);
    };
    let acceptor = Acceptor::new(Authority::load(dir)?, config.id.0)?;
    Ok(Some(Arc::new(acceptor)))
}

/// Renews this master's certificate and ends connections whose certificates have ended, while there is somebody to tend.
async fn tend(acceptor: Weak<Acceptor>) {
    loop {
        tokio::time::sleep(TEND_EVERY).await;
        let Some(acceptor) = acceptor.upgrade() else {
            return;
        };
        if let Err(error) = acceptor.tick(berth_tls::now_ms()) {
            warn!(%error, "this master's certificate could not be renewed");
        }
    }
}

/// Until the event loop has ended.
async fn look_after(shared: Shared, config: Config) {
    let mut leader = shared.leader.clone();
    tokio::select! {
        _ = leader.wait_for(|_| false) => {}
        () = image_imports::run(&shared) => {}
        () = crate::notifications::run(&shared) => {}
        () = chunk_store::tend(&shared) => {}
        () = crate::training::every_day(&shared, config.train_at, &config.policy) => {}
    }
}

/// The ways to the other masters.
fn others(config: &Config, listens: SocketAddr, shared: &Shared) -> Peers {
    let own = peers::Own {
        id: config.id,
        listens: advertised(config, listens),
        cluster_id: Arc::clone(&shared.cluster_id),
        dialler: shared.dialler.clone(),
    };
    let inbox = shared.inbox.clone();
    let mut peers = Peers::new(own, inbox, Handle::current());
    if config.join {
        // Until the log has told it where the masters listen, it answers those that the file names.
        peers.set(&config.masters);
    }
    peers
}

/// Where the others reach this master until the log says so: as its file has it, or else where it listens.
fn advertised(config: &Config, listens: SocketAddr) -> String {
    let listed = config.masters.iter().find(|(id, _)| *id == config.id);
    listed.map_or_else(|| listens.to_string(), |(_, info)| info.address.clone())
}

/// Adds both versions of gRPC reflection, since Python's client knows only v1alpha.
fn with_reflection(routes: tonic::service::Routes) -> tonic::service::Routes {
    let builder = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(berth_proto::DESCRIPTORS)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    let valid = "the descriptors were compiled with this binary";
    routes
        .add_service(builder().build_v1().expect(valid))
        .add_service(builder().build_v1alpha().expect(valid))
}
