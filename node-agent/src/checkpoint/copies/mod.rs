//! Copies of checkpoints from node to node, so that a dead machine's disk loses nothing.
//!
//! ```text
//! leader --copy this--> fetch --(Read, TLS between nodes)--> serve, on a node that has it
//!                        `--> part: STEP.part/ --checked, flushed, renamed--> store: JOB/EPOCH/STEP/ --told to the leader
//! ```
//! A task that is to resume from a checkpoint that is not here has it fetched the same way.
//!
//! Connections have a thread and a runtime of their own: encrypting a checkpoint must not delay a heartbeat.

mod fetch;
mod partial;
mod rate_limit;
pub(crate) mod serve;
mod store;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::net::TcpListener;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use berth_agent_core::{DamagedCheckpoint, Input, PrepareFault};
use berth_agent_protocol::LaunchTask;
use berth_proto::channel::{KEEPALIVE_INTERVAL, KEEPALIVE_TIMEOUT};
use berth_proto::v1::copies_server::CopiesServer;
use berth_tls::{Dialler, NodeAcceptor, Peer, Remote};
use berth_types::{Account, CheckpointKey, CheckpointRecord, CopyOrder, CopyStore, Role};
use tokio::runtime::{Builder, Handle};
use tokio::sync::Semaphore;

use crate::attach::legacy_input;
use crate::cache::Items;
use crate::checkpoint::files;
use crate::config::{CopyKeys, dialled};
use crate::daemon::event::{Event, EventSender};
use crate::impersonate::acting;
use crate::layout::Layout;
use crate::task::mounts::{self, TaskMounts};
use fetch::Trouble;
pub(crate) use fetch::{DIAL, SILENCE};
use rate_limit::Pace;
use serve::Reader;
use store::Store;

/// This node's copies, and the way to those of others.
#[derive(Debug)]
pub(crate) struct Copies {
    store: Arc<Store>,
    pub(crate) tls: Dialler,
    /// Lets other nodes in, and people for [`legacy_input`].
    acceptor: NodeAcceptor,
    pub(crate) runtime: Handle,
    /// Copies that tasks of accounts resume from.
    pub(crate) task_mounts: TaskMounts,
    /// Where other nodes fetch, `host:port`; empty if nowhere.
    pub(crate) address: String,
    out: EventSender,
    /// One copy at a time is made in the background.
    background: Arc<Semaphore>,
    traffic: Mutex<Traffic>,
    turned: Condvar,
}

#[derive(Debug)]
struct Traffic {
    pace: Pace,
    /// What is being fetched.
    busy: BTreeSet<CheckpointKey>,
    /// How many tasks wait for a checkpoint: while there are any, nothing is held back.
    hurried: u32,
}

/// Ends somebody's hurry, or turn, when dropped.
struct Leave<'a>(&'a Copies, Option<CheckpointKey>);

impl Drop for Leave<'_> {
    fn drop(&mut self) {
        let mut traffic = self.0.traffic();
        match &self.1 {
            Some(key) => drop(traffic.busy.remove(key)),
            None => traffic.hurried -= 1,
        }
        self.0.turned.notify_all();
    }
}

impl Copies {
    /// Opens the store and listens. `host` is how other nodes reach this one.
    pub(crate) fn start(
        keys: &CopyKeys,
        tls: Dialler,
        host: &str,
        (layout, items): (Layout, Arc<Items>),
        out: EventSender,
    ) -> std::io::Result<Arc<Self>> {
        let store = Arc::new(Store::open(keys.dir.clone(), keys.reserve)?);
        // Agents that share a host have a loopback address each.
        let own = host.parse().ok().filter(std::net::IpAddr::is_loopback);
        let listen = keys.listen.map(|at| {
            (
                own.filter(|_| at.ip().is_loopback()).unwrap_or(at.ip()),
                at.port(),
            )
        });
        let listener = listen.map(TcpListener::bind).transpose()?;
        let address = match &listener {
            Some(listener) => dialled(host, listener.local_addr()?.port()),
            None => String::new(),
        };
        let acceptor = NodeAcceptor::new(tls.clone()).for_people();
        let (own, reader) = (
            acceptor.clone(),
            Reader {
                store: Arc::clone(&store),
                layout,
                items,
            },
        );
        let serve = async move {
            if let Some(listener) = listener {
                serve(listener, &own, reader).await;
            }
            // What is fetched needs this thread, too.
            std::future::pending::<()>().await;
        };
        let runtime = run_beside(serve)?;
        Ok(Arc::new(Self {
            store,
            tls,
            acceptor,
            runtime,
            task_mounts: TaskMounts::below(&keys.dir),
            address,
            out,
            background: Arc::new(Semaphore::new(1)),
            traffic: Mutex::new(Traffic {
                pace: Pace::new(keys.bandwidth, Instant::now()),
                busy: BTreeSet::new(),
                hurried: 0,
            }),
            turned: Condvar::new(),
        }))
    }

    /// Tells what there is. Blocks.
    pub(crate) fn tell(&self) {
        // Held, so that what is told last is the newest.
        let _order = self.traffic();
        let store = CopyStore {
            address: self.address.clone(),
            copies: self.store.list(),
        };
        self.out.send(Event::Fact(Input::CopyStore(store)));
    }

    /// What lets others in. Knows whose certificates are void.
    pub(crate) fn acceptor(&self) -> &NodeAcceptor {
        &self.acceptor
    }

    /// Copies a checkpoint in the background, and tells how it went.
    pub(crate) fn copy(self: &Arc<Self>, order: CopyOrder) {
        let copies = Arc::clone(self);
        tokio::spawn(async move {
            let permit = Arc::clone(&copies.background).acquire_owned().await;
            crate::blocking::spawn(move || {
                let (job, step) = (order.job, order.record.step);
                match copies.fetch(&order, false) {
                    Ok(_) => {
                        tracing::info!(%job, step, "a checkpoint was copied here");
                        copies.tell();
                    }
                    Err(Trouble::Gone(reason) | Trouble::NotNow(reason)) => {
                        tracing::warn!(%job, step, reason, "a checkpoint cannot be copied here");
                        let checkpoint = order.key();
                        let failed = Input::CopyFailed { checkpoint, reason };
                        copies.out.send(Event::Fact(failed));
                    }
                }
                drop(permit);
            });
        });
    }

    /// Deletes copies in the background.
    pub(crate) fn drop_copies(self: &Arc<Self>, keys: Vec<CheckpointKey>) {
        let copies = Arc::clone(self);
        crate::blocking::spawn(move || {
            keys.into_iter().for_each(|key| copies.store.remove(key));
            copies.tell();
        });
    }

    /// The newest checkpoint that a task can resume from, and newer ones that are damaged: where its job wrote it, else a copy
    /// here, else one that is fetched. Blocks.
    ///
    /// # Errors
    /// If another node has a newer one and does not give it now. To fall back would lose work, and ranks on other nodes may
    /// have got it.
    pub(crate) fn choose(
        &self,
        launch: &LaunchTask,
        account: Option<&Account>,
    ) -> Result<(Option<CheckpointRecord>, Vec<DamagedCheckpoint>), PrepareFault> {
        let mut damaged = Vec::new();
        for record in launch.resume_from.iter() {
            let Err(fault) =
                acting(account, || files::check(record)).map_err(PrepareFault::of_node)?
            else {
                return Ok((Some(record.clone()), damaged));
            };
            let holders = launch.holders.iter();
            let holders = holders.filter(|h| (h.epoch, h.step) == (record.epoch, record.step));
            let order = CopyOrder {
                job: launch.key.job,
                record: record.clone(),
                holders: holders.cloned().collect(),
            };
            let reason = match self.fetch(&order, true) {
                Ok(mut copy) => {
                    self.tell();
                    if account.is_some() {
                        copy.path = self
                            .mount_copy(launch, &copy, account)
                            .map_err(PrepareFault::of_node)?;
                    }
                    return Ok((Some(copy), damaged));
                }
                Err(Trouble::NotNow(error)) => {
                    let step = record.step;
                    return Err(PrepareFault::Fetch { step, error });
                }
                Err(Trouble::Gone(_)) if order.holders.is_empty() => fault.to_string(),
                Err(Trouble::Gone(why)) => format!("{fault}; {why}"),
            };
            damaged.push(DamagedCheckpoint {
                epoch: record.epoch,
                step: record.step,
                reason,
            });
        }
        Ok((None, damaged))
    }

    /// Where the task's account can read a copy.
    fn mount_copy(
        &self,
        launch: &LaunchTask,
        copy: &CheckpointRecord,
        account: Option<&Account>,
    ) -> std::io::Result<String> {
        let task_mount = self.task_mounts.begin(launch.key)?;
        let dir = task_mount.join(copy.step.to_string());
        mounts::link_tree(copy.path.as_ref(), &dir)?;
        mounts::hand_over(&task_mount, account)?;
        Ok(dir.display().to_string())
    }

    fn traffic(&self) -> MutexGuard<'_, Traffic> {
        // Every change is complete in itself.
        self.traffic.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until nobody else fetches this checkpoint.
    fn turn(&self, key: CheckpointKey) -> Leave<'_> {
        let is_busy = |traffic: &mut Traffic| traffic.busy.contains(&key);
        let free = self.turned.wait_while(self.traffic(), is_busy);
        let mut traffic = free.unwrap_or_else(PoisonError::into_inner);
        traffic.busy.insert(key);
        Leave(self, Some(key))
    }

    fn hurry(&self) -> Leave<'_> {
        self.traffic().hurried += 1;
        Leave(self, None)
    }

    fn pause_after(&self, bytes: usize, now: Instant) -> Duration {
        let mut traffic = self.traffic();
        match traffic.hurried {
            0 => traffic.pace.after(bytes, now),
            _ => Duration::ZERO,
        }
    }
}

/// Runs this for ever on a thread and a runtime of its own.
fn run_beside(future: impl Future<Output = ()> + Send + 'static) -> std::io::Result<Handle> {
    let (built, handle) = std::sync::mpsc::sync_channel(1);
    let run = move || match Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => {
            // Who waits for it is in the function below.
            let _ = built.send(Ok(runtime.handle().clone()));
            runtime.block_on(future);
        }
        Err(error) => drop(built.send(Err(error))),
    };
    let thread = std::thread::Builder::new().name("copies".to_owned());
    thread.spawn(run)?;
    handle.recv().map_err(std::io::Error::other)?
}

async fn serve(listener: TcpListener, acceptor: &NodeAcceptor, reader: Reader) {
    let listener = listener
        .set_nonblocking(true)
        .and_then(|()| tokio::net::TcpListener::from_std(listener));
    let served = match listener {
        Ok(listener) => {
            let incoming = acceptor.incoming(listener);
            // A reader that lost its power must not hold a file and a thread for ever.
            let mut server = tonic::transport::Server::builder()
                .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
                .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT));
            let router = server
                .add_service(legacy_input::service(reader.layout.clone()))
                .add_service(CopiesServer::with_interceptor(reader, only_nodes));
            let served = router.serve_with_incoming(incoming).await;
            served.map_err(|e| e.to_string())
        }
        Err(error) => Err(error.to_string()),
    };
    if let Err(error) = served {
        tracing::error!(error, "other nodes cannot fetch checkpoints from this one");
    }
}

/// Without certificates only this host gets to the listener.
fn only_nodes(request: tonic::Request<()>) -> Result<tonic::Request<()>, tonic::Status> {
    let remote = request.extensions().get::<Remote>();
    match remote.map(|remote| &remote.peer) {
        Some(Peer::Local) => Ok(request),
        Some(Peer::Certified(leaf)) if leaf.identity.role == Role::Node => Ok(request),
        _ => Err(tonic::Status::permission_denied(
            "only nodes fetch from a node",
        )),
    }
}
