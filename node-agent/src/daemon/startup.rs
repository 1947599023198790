//! Agent start-up: locks the data directory, connects to the keeper, and starts the background tasks.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use berth_host::service::ServiceWatchdog;
use berth_tls::{MasterDialler, TlsError};
use berth_types::{AccessRole, CertIdentity};
use rustix::fs::{FlockOperation, flock};
use thiserror::Error;
use tokio::net::UnixListener;

use crate::cache::{CacheStore, NodeCache};
use crate::checkpoint::copies::CheckpointCopier;
use crate::config::DaemonConfig;
use crate::daemon::agent::Agent;
use crate::daemon::event::EventSender;
use crate::daemon::event_loop::{EventLoop, SteadyClock};
use crate::health::{address, hardware, host_load, interruption};
use crate::keeper::client::{KeeperClient, KeeperClientError};
use crate::keeper::confinement::is_service;
use crate::launch::accounts::AccountResolver;
use crate::launch::prepare::TaskPreparer;
use crate::launch::{python_files, slurm};
use crate::layout::DataLayout;
use crate::link::config_reload;
use crate::link::dialler::LeaderDialler;
use crate::metrics;
use crate::retention::{RetentionHandle, RetentionInbox};
use crate::task::mounts::TaskMounts;
use crate::task::scratch::ScratchDirs;
use crate::task::{directories, socket};

/// An error that prevents the agent from running.
#[derive(Debug, Error)]
pub enum DaemonError {
    #[error("another agent already runs for {0}")]
    AlreadyRunning(PathBuf),
    /// The keeper could be neither reached nor started.
    #[error("no keeper")]
    Keeper(#[from] KeeperClientError),
    #[error("this node has no usable certificate")]
    Tls(#[from] TlsError),
    #[error(
        "the certificate in tls_dir is {found}'s, and this is node {node}: join as it with `berth join`, or set `name`"
    )]
    IdentityMismatch { found: CertIdentity, node: String },
    #[error("{action}")]
    Io {
        action: String,
        #[source]
        source: std::io::Error,
    },
}

pub(super) fn io_error(action: impl Into<String>) -> impl FnOnce(std::io::Error) -> DaemonError {
    let action = action.into();
    move |source| DaemonError::Io { action, source }
}

/// Runs the agent until SIGTERM or SIGINT. Tasks and the keeper keep running afterwards. `program` is the agent binary,
/// used to start a keeper.
pub async fn run(config: DaemonConfig, program: PathBuf) -> Result<(), DaemonError> {
    let accounts = AccountResolver::new(&config);
    let tls = load_dialler(&config, &accounts)?;
    let (layout, _lock) = lock_data_dir(&config.data_dir, &accounts)?;
    let cgroup_mode = config.isolation.cgroup.keeper_mode();
    let keeper = KeeperClient::connect_or_start(&layout, &program, &cgroup_mode).await?;
    tracing::info!(pid = keeper.pid, tasks = keeper.tasks.len(), "keeper found");

    let (sender, events) = EventSender::new();
    let listener = bind_task_socket(&layout, &accounts)?;
    tokio::spawn(socket::serve(listener, layout.tasks_dir(), sender.clone()));
    let configured_masters =
        config_reload::watch_masters(config.file.clone(), config.masters.clone());
    // Copy what is still needed after `Agent::new` has consumed the configuration.
    let silence = config.silence;
    let telemetry = config.telemetry.clone();
    let metrics = config.metrics;
    let tls_dir = config.tls_dir.clone();
    let sysfs = config.sysfs.clone();
    hardware::watch(&config, &layout, sender.clone()).map_err(io_error("start a thread"))?;
    interruption::watch(&config, sender.clone());
    // Without certificates, all nodes are on one host.
    if tls.is_tls() {
        address::announce_beacon(&config.node.address, &sender).await;
    }
    let limits = config.retention();
    let (preparer, inbox) =
        build_preparer(&config, layout, accounts, tls.clone(), &program, &sender)?;
    let acceptor = preparer.copies.acceptor().clone();
    let clock = SteadyClock::start();
    let mut agent = Agent::new(config, preparer, clock, program.clone(), sender.clone())
        .map_err(io_error("open the agent's files"))?;

    let (learned, configured) = (agent.masters(), configured_masters.clone());
    let all_masters = move || [&learned.borrow().addresses[..], &configured.borrow()].concat();
    tokio::spawn(berth_tls::renew_forever(tls.clone(), all_masters));
    // The incarnation is random, so agents do not all dial the same master first.
    let seed = keeper.incarnation;
    let dialler = LeaderDialler::new(configured_masters, agent.masters(), tls, silence, seed);
    if let Some(telemetry) = telemetry {
        agent.start_gpu_monitor(telemetry, sysfs);
    }

    let mut event_loop = EventLoop {
        agent,
        keeper: None,
        dialler: Some(dialler),
        program,
        cgroup_mode,
        watchdog: ServiceWatchdog::from_env(),
        events: sender.clone(),
    };
    event_loop.on_keeper_connected(Ok(keeper));
    (event_loop.agent.start_retention(limits, inbox)).map_err(io_error("watch the disk"))?;
    event_loop.agent.start_health_checks();
    host_load::watch(sender.clone());
    event_loop.agent.process_inputs();
    if let Some(address) = metrics {
        let endpoint = metrics::MetricsEndpoint {
            address,
            acceptor,
            tls_dir,
        };
        tokio::spawn(metrics::serve(endpoint, sender.clone()));
    }
    event_loop.run(events).await
}

/// Sets up what preparing a task needs: the node cache and checkpoint copies, which are also served to other nodes, the
/// Python package, Slurm's commands, and the directories for scratch space and secrets.
fn build_preparer(
    config: &DaemonConfig,
    layout: DataLayout,
    accounts: AccountResolver,
    tls: MasterDialler,
    program: &Path,
    sender: &EventSender,
) -> Result<(TaskPreparer, RetentionInbox), DaemonError> {
    let (retention, inbox) = RetentionHandle::new(layout.root(), config.disk.reserve);
    let store_error =
        || io_error("keep images, uploads and datasets (see `[store]` of the configuration)");
    let store = Arc::new(
        CacheStore::load(
            &config.store.dir,
            config.store.size_bytes,
            sender.clone(),
            retention.clone(),
        )
        .map_err(store_error())?,
    );
    let copies = CheckpointCopier::start(
        &config.copies,
        tls,
        &config.node.address,
        layout.clone(),
        Arc::clone(&store),
        sender.clone(),
    )
    .map_err(io_error(
        "keep copies of checkpoints (see `[copies]` of the configuration)",
    ))?;
    copies.report_inventory();

    if let Err(error) = python_files::unpack(&layout.python_dir()) {
        tracing::warn!(%error, "tasks get no Python package, and report less");
    }
    let cli_path = link_cli(&layout, program);
    // systemd's runtime directory is in memory, which keeps secrets off the disk.
    let runtime_dir = match std::env::var_os("RUNTIME_DIRECTORY") {
        Some(dir) if is_service() => PathBuf::from(dir),
        _ => layout.root().join("run"),
    };
    let preparer = TaskPreparer {
        retention,
        step_images: store.task_mounts.for_steps(),
        image_fetches: Default::default(),
        scratch: accounts
            .is_per_user()
            .then(|| ScratchDirs::open(config))
            .transpose()
            .map_err(io_error("make the directory `isolation.scratch`"))?,
        cache: NodeCache::new(config, store, Arc::clone(&copies), accounts.is_per_user())
            .map_err(store_error())?,
        secrets: TaskMounts::new(&runtime_dir),
        has_driver: config.telemetry.is_some(),
        cli_path,
        layout,
        accounts,
        copies,
    };
    Ok((preparer, inbox))
}

/// Links Slurm's commands to the `berth` binary next to the agent's, and returns its path on success.
fn link_cli(layout: &DataLayout, program: &Path) -> Option<PathBuf> {
    let cli = program.with_file_name("berth");
    if !cli.exists() {
        return None;
    }
    if let Err(error) = slurm::link_commands(layout, &cli) {
        tracing::warn!(%error, "tasks get none of Slurm's commands");
        return None;
    }
    Some(cli)
}

/// Builds the dialler. With `tls_dir`, checks that the certificate matches the node's name, as masters will.
fn load_dialler(
    config: &DaemonConfig,
    accounts: &AccountResolver,
) -> Result<MasterDialler, DaemonError> {
    let Some(dir) = &config.tls_dir else {
        // Without TLS, any local user could pose as a master, so restrict which accounts are trusted.
        return Ok(if config.private {
            MasterDialler::plain_to_owner(rustix::process::geteuid().as_raw())
        } else if accounts.is_per_user() {
            MasterDialler::plain_to_system(config.account_rules.min_uid)
        } else {
            MasterDialler::plain()
        });
    };
    let dialler = MasterDialler::from_dir(dir)?;
    if let Some(found) = dialler.leaf().map(|leaf| leaf.identity)
        && (found.role != AccessRole::Node || found.name != config.node.name)
    {
        let node = config.node.name.clone();
        return Err(DaemonError::IdentityMismatch { found, node });
    }
    Ok(dialler)
}

/// Creates the data directory and locks it against other agents.
fn lock_data_dir(
    dir: &Path,
    accounts: &AccountResolver,
) -> Result<(DataLayout, File), DaemonError> {
    std::fs::DirBuilder::new()
        .recursive(true)
        .mode(directories::MODE_TRAVERSABLE)
        .create(dir)
        .map_err(io_error(format!("make {}", dir.display())))?;
    let root = dir
        .canonicalize()
        .map_err(io_error(format!("find {}", dir.display())))?;
    let layout = DataLayout::new(root);

    let path = layout.agent_lock();
    let lock = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .open(&path)
        .map_err(io_error(format!("open {}", path.display())))?;
    flock(&lock, FlockOperation::NonBlockingLockExclusive).map_err(|errno| match errno {
        rustix::io::Errno::WOULDBLOCK => DaemonError::AlreadyRunning(dir.to_path_buf()),
        _ => io_error(format!("lock {}", path.display()))(errno.into()),
    })?;

    let failed = io_error(format!("set the permissions in {}", dir.display()));
    if accounts.is_per_user() {
        directories::open_to_accounts(&layout).map_err(failed)?;
    } else {
        directories::close_to_accounts(&layout).map_err(failed)?;
    }
    Ok((layout, lock))
}

fn bind_task_socket(
    layout: &DataLayout,
    accounts: &AccountResolver,
) -> Result<UnixListener, DaemonError> {
    let path = layout.task_socket();
    // This process holds the agent lock, so an existing socket is stale.
    let _ = std::fs::remove_file(&path);
    let listen_error = || io_error(format!("listen on {}", path.display()));
    let listener = UnixListener::bind(&path).map_err(listen_error())?;
    // The socket may be world-writable, because peer credentials identify each caller.
    let mode = if accounts.is_per_user() { 0o666 } else { 0o600 };
    directories::set_mode(&path, mode).map_err(listen_error())?;
    Ok(listener)
}
