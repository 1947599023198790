//! Start-up: the data directory, the keeper, and everything that runs beside the loop.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use berth_host::service::Watchdog;
use berth_tls::TlsError;
use berth_types::{Identity, Role};
use rustix::fs::{FlockOperation, flock};
use thiserror::Error;
use tokio::net::UnixListener;

use crate::cache::{Items, NodeCache};
use crate::checkpoint::copies::Copies;
use crate::config::Config;
use crate::daemon::agent::Agent;
use crate::daemon::event::EventSender;
use crate::daemon::event_loop::{Clock, EventLoop};
use crate::health::{host_load, infiniband};
use crate::keeper::client::{ClientError, KeeperClient};
use crate::keeper::confinement::is_service;
use crate::launch::accounts::Accounts;
use crate::launch::prepare::Preparer;
use crate::layout::Layout;
use crate::link::config_reload;
use crate::link::dialler::Dialler;
use crate::metrics;
use crate::task::mounts::TaskMounts;
use crate::task::scratch::Scratch;
use crate::task::{directories, socket};

/// Why the agent cannot run.
#[derive(Debug, Error)]
pub enum DaemonError {
    /// Another agent serves this directory.
    #[error("another agent already runs for {0}")]
    AlreadyRuns(PathBuf),
    /// No keeper.
    #[error("no keeper")]
    Keeper(#[from] ClientError),
    /// The certificate is missing or makes no sense.
    #[error("this node has no certificate that can be used")]
    Tls(#[from] TlsError),
    /// The certificate is somebody else's.
    #[error(
        "the certificate in tls_dir is {found}'s, and this is node {node}: join as it with `berth join`, or set `name`"
    )]
    OtherIdentity {
        /// Whose it is.
        found: Identity,
        /// This node's name.
        node: String,
    },
    /// The system said no.
    #[error("{what}")]
    Io {
        /// What was tried.
        what: String,
        /// The system's words.
        #[source]
        source: std::io::Error,
    },
}

pub(super) fn io(what: impl Into<String>) -> impl FnOnce(std::io::Error) -> DaemonError {
    let what = what.into();
    move |source| DaemonError::Io { what, source }
}

/// Runs the agent until it is told to end. Tasks and keeper stay. `program` is this binary, to start a keeper with.
///
/// # Errors
/// If it cannot start.
pub async fn run(config: Config, program: PathBuf) -> Result<(), DaemonError> {
    let accounts = Accounts::new(&config);
    let tls = certificate(&config, &accounts)?;
    let (layout, _lock) = take_directory(&config.data_dir, &accounts)?;
    let groups = config.isolation.cgroup.groups();
    let keeper = KeeperClient::connect_or_start(&layout, &program, &groups).await?;
    tracing::info!(pid = keeper.pid, tasks = keeper.tasks.len(), "keeper found");
    let (out, events) = EventSender::new();
    let listener = listen(&layout, &accounts)?;
    tokio::spawn(socket::serve(listener, layout.tasks(), out.clone()));
    let configured = config_reload::follow(config.file.clone(), config.masters.clone());
    let silence = config.silence;
    let (telemetry, metrics) = (config.telemetry.clone(), config.metrics);
    let (tls_dir, sysfs) = (config.tls_dir.clone(), config.sysfs.clone());
    infiniband::watch(sysfs.clone(), out.clone()).map_err(io("start a thread"))?;
    let preparer = preparer(&config, layout, accounts, tls.clone(), &program, &out)?;
    let acceptor = preparer.copies.acceptor().clone();
    let mut agent = Agent::new(
        config,
        preparer,
        Clock::start(),
        program.clone(),
        out.clone(),
    )
    .map_err(io("open the agent's files"))?;
    let (learned, named) = (agent.masters(), configured.clone());
    tokio::spawn(berth_tls::keep_fresh(tls.clone(), move || {
        let learned = learned.borrow();
        [learned.addresses.as_slice(), named.borrow().as_slice()].concat()
    }));
    let learned = agent.masters();
    let dialler = Dialler::new(configured, learned, tls, silence, keeper.incarnation);
    if let Some(telemetry) = telemetry {
        agent.watch_gpus(telemetry, sysfs);
    }
    let mut event_loop = EventLoop {
        agent,
        keeper: None,
        dialler: None,
        program,
        groups,
        watchdog: Watchdog::of_service_manager(),
        out: out.clone(),
    };
    event_loop.on_keeper(Ok(keeper));
    event_loop.agent.check_health();
    host_load::watch(out.clone());
    event_loop.agent.settle();
    if let Some(address) = metrics {
        let endpoint = metrics::Endpoint {
            address,
            acceptor,
            tls_dir,
        };
        tokio::spawn(metrics::serve(endpoint, out.clone()));
    }
    event_loop.dialler = Some(dialler);
    event_loop.run(events).await
}

/// Opens what the node keeps for tasks, and serves it to other nodes.
fn preparer(
    config: &Config,
    layout: Layout,
    accounts: Accounts,
    tls: berth_tls::Dialler,
    program: &Path,
    out: &EventSender,
) -> Result<Preparer, DaemonError> {
    let of_store = || io("keep images, uploads and datasets (see `[store]` of the configuration)");
    let items = Arc::new(
        Items::load(&config.store.dir, config.store.size_bytes, out.clone()).map_err(of_store())?,
    );
    let served = (layout.clone(), Arc::clone(&items));
    let copies = Copies::start(
        &config.copies,
        tls,
        &config.node.address,
        served,
        out.clone(),
    )
    .map_err(io(
        "keep copies of checkpoints (see `[copies]` of the configuration)",
    ))?;
    copies.tell();
    if let Err(error) = crate::launch::python::unpack(&layout.python()) {
        tracing::warn!(%error, "tasks get no Python package, and report less");
    }
    let berth = Some(program.with_file_name("berth")).filter(|berth| berth.exists());
    let linked = |berth: &PathBuf| {
        crate::launch::slurm::link_commands(&layout, berth)
            .inspect_err(|error| tracing::warn!(%error, "tasks get none of Slurm's commands"))
            .is_ok()
    };
    let berth = berth.filter(linked);
    let in_memory = std::env::var_os("RUNTIME_DIRECTORY").filter(|_| is_service());
    Ok(Preparer {
        step_images: items.task_mounts.of_steps(),
        fetching: Default::default(),
        scratch: (accounts
            .are_separate()
            .then(|| Scratch::open(config))
            .transpose())
        .map_err(io("make the directory `isolation.scratch`"))?,
        cache: NodeCache::new(config, items, Arc::clone(&copies), accounts.are_separate())
            .map_err(of_store())?,
        secrets: TaskMounts::below(
            &in_memory.map_or_else(|| layout.root().join("run"), PathBuf::from),
        ),
        has_driver: config.telemetry.is_some(),
        berth,
        layout,
        accounts,
        copies,
    })
}

/// With `tls_dir`: this node's certificate, which masters check against its name as well.
fn certificate(config: &Config, accounts: &Accounts) -> Result<berth_tls::Dialler, DaemonError> {
    let Some(dir) = &config.tls_dir else {
        return Ok(match accounts.are_separate() {
            _ if config.private => {
                berth_tls::Dialler::plain_to_own(rustix::process::geteuid().as_raw())
            }
            true => berth_tls::Dialler::plain_to_system(config.account_rules.min_uid),
            false => berth_tls::Dialler::plain(),
        });
    };
    let dialler = berth_tls::Dialler::from_dir(dir)?;
    match dialler.leaf() {
        Some(leaf)
            if leaf.identity.role != Role::Node || leaf.identity.name != config.node.name =>
        {
            let node = config.node.name.clone();
            let found = leaf.identity;
            Err(DaemonError::OtherIdentity { found, node })
        }
        _ => Ok(dialler),
    }
}

/// Makes the data directory, and makes sure that no other agent uses it.
fn take_directory(dir: &Path, accounts: &Accounts) -> Result<(Layout, File), DaemonError> {
    std::fs::DirBuilder::new()
        .recursive(true)
        .mode(directories::PASSABLE)
        .create(dir)
        .map_err(io(format!("make {}", dir.display())))?;
    let root = dir
        .canonicalize()
        .map_err(io(format!("find {}", dir.display())))?;
    let layout = Layout::new(root);
    let path = layout.agent_lock();
    let lock = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .open(&path)
        .map_err(io(format!("open {}", path.display())))?;
    match flock(&lock, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => {
            let set = match accounts.are_separate() {
                true => directories::open_to_accounts(&layout),
                false => directories::close_to_accounts(&layout),
            };
            set.map_err(io(format!("set the permissions in {}", dir.display())))?;
            Ok((layout, lock))
        }
        Err(rustix::io::Errno::WOULDBLOCK) => Err(DaemonError::AlreadyRuns(dir.to_path_buf())),
        Err(e) => Err(io(format!("lock {}", path.display()))(e.into())),
    }
}

fn listen(layout: &Layout, accounts: &Accounts) -> Result<UnixListener, DaemonError> {
    let path = layout.task_socket();
    // The lock is held: what lies there is a dead agent's.
    let _ = std::fs::remove_file(&path);
    let what = || io(format!("listen on {}", path.display()));
    let listener = UnixListener::bind(&path).map_err(what())?;
    // The kernel says who calls.
    directories::set_mode(
        &path,
        if accounts.are_separate() {
            0o666
        } else {
            0o600
        },
    )
    .map_err(what())?;
    Ok(listener)
}
