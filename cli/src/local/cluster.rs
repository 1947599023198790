//! The life cycle of a local cluster: configuring, starting, waiting for readiness, and stopping.

use std::net::TcpListener;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use berth_client::Client;
use berth_client::local_cluster::{AgentEntry, LocalClusterFile, MasterEntry};

use berth_types::{NodeState, NodeView};

use super::daemons::{
    self, BootstrapMode, DaemonBinaries, LocalAgentSettings, LocalMasterSettings,
    NEW_CLUSTER_POLICY,
};
use super::gateway;
use super::layout::{self, DaemonPaths};
use super::process::{ProcessId, spawn};
use crate::failure::CliError;

/// The time between SIGTERM and SIGKILL for a daemon.
const DAEMON_GRACE: Duration = Duration::from_secs(5);
/// How long a keeper may take to stop its tasks.
const KEEPER_GRACE: Duration = Duration::from_secs(20);
/// The number of log lines shown when a daemon exits unexpectedly.
const LOG_TAIL_LINES: usize = 8;

/// The local cluster to start.
#[derive(Clone, Debug)]
pub(crate) struct LocalClusterSpec {
    pub(crate) masters: u32,
    /// The first master's port; a free one if 0.
    pub(crate) first_port: u16,
    pub(crate) agents: u32,
    /// Whether nodes are named by their loopback addresses instead of `n1`, `n2` and so on.
    pub(crate) name_by_address: bool,
    pub(crate) master: LocalMasterSettings,
    pub(crate) agent: LocalAgentSettings,
    /// Other Unix accounts that may use the cluster. `None` keeps the current list.
    pub(crate) invited: Option<Vec<String>>,
    /// Master settings as (table, key, value). Also applied to an existing cluster.
    pub(crate) settings: Vec<(&'static str, &'static str, toml::Value)>,
}

/// A local cluster whose daemons this process has started.
pub(crate) struct RunningCluster {
    pub(crate) dir: PathBuf,
    pub(crate) cluster: LocalClusterFile,
    /// The gateway's URL.
    pub(crate) gateway: String,
    children: Vec<(String, DaemonPaths, Child)>,
}

/// Makes the directory, writes all configurations and starts all daemons.
pub(crate) fn start(dir: &Path, spec: &LocalClusterSpec) -> Result<RunningCluster, CliError> {
    let binaries = DaemonBinaries::find()?;
    layout::create_private_dir(dir)?;
    let dir = dir.canonicalize().map_err(|e| CliError::file(dir, e))?;
    let cluster = if LocalClusterFile::exists(&dir) {
        ensure_stopped(&dir)?;
        // The gateway outlives masters that were killed.
        stop_daemon(&gateway::paths(&dir))?;
        // Existing masters and agents keep their configuration and data.
        LocalClusterFile::load(&dir)?
    } else {
        write_configs(&dir, spec)?
    };
    daemons::upgrade_configs(&dir, &cluster, spec.invited.as_deref())?;
    daemons::set_master_keys(&dir, &cluster, &spec.settings)?;
    let mut started = RunningCluster {
        dir: dir.clone(),
        cluster: cluster.clone(),
        gateway: String::new(),
        children: Vec::new(),
    };
    let result = (|| {
        for master in &cluster.masters {
            let paths = layout::master(&dir, master.id);
            started.launch(format!("master {}", master.id), paths, &binaries.scheduler)?;
        }
        for agent in &cluster.agents {
            let paths = layout::agent(&dir, &agent.name);
            started.launch(format!("agent {}", agent.name), paths, &binaries.agent)?;
        }
        let (url, child) = gateway::start(&dir)?;
        started.gateway = url;
        started
            .children
            .push(("the gateway".to_owned(), gateway::paths(&dir), child));
        Ok(())
    })();
    if let Err(error) = result {
        stop(&dir, false)?;
        return Err(error);
    }
    Ok(started)
}

fn write_configs(dir: &Path, spec: &LocalClusterSpec) -> Result<LocalClusterFile, CliError> {
    let ports = free_ports(spec.masters as usize, spec.first_port)?;
    let masters: Vec<MasterEntry> = (1..)
        .zip(ports)
        .map(|(id, port)| MasterEntry {
            id,
            address: format!("127.0.0.1:{port}"),
        })
        .collect();
    let agents: Vec<AgentEntry> = (1..=spec.agents)
        .zip(0..)
        .map(|(n, index)| AgentEntry {
            name: if spec.name_by_address {
                daemons::agent_address(index)
            } else {
                format!("n{n}")
            },
        })
        .collect();
    let mut settings = spec.master.clone();
    settings
        .policy
        .get_or_insert_with(|| NEW_CLUSTER_POLICY.to_owned());
    for master in &masters {
        let paths = layout::master(dir, master.id);
        daemons::write_master(&paths, master, BootstrapMode::Initial, &masters, &settings)?;
    }
    let addresses: Vec<String> = masters.iter().map(|m| m.address.clone()).collect();
    for (index, agent) in (0..).zip(&agents) {
        let paths = layout::agent(dir, &agent.name);
        daemons::write_agent(&paths, &agent.name, index, &addresses, &spec.agent)?;
    }
    let cluster = LocalClusterFile { masters, agents };
    cluster.save(dir)?;
    Ok(cluster)
}

/// Returns distinct free ports, by keeping all listeners open until the last is bound. A non-zero `first` fixes the
/// first port.
fn free_ports(count: usize, first: u16) -> Result<Vec<u16>, CliError> {
    let mut listeners = Vec::new();
    for index in 0..count {
        let port = if index == 0 { first } else { 0 };
        let listener = TcpListener::bind(("127.0.0.1", port)).map_err(|e| {
            CliError::local(
                format!("cannot listen at 127.0.0.1:{port}: {e}"),
                "choose another port, or end what uses it",
            )
        })?;
        listeners.push(listener);
    }
    let port = |l: &TcpListener| l.local_addr().map(|a| a.port());
    Ok(listeners.iter().map(port).collect::<Result<_, _>>()?)
}

fn ensure_stopped(dir: &Path) -> Result<(), CliError> {
    let running = running_daemons(dir)?;
    match running.first() {
        None => Ok(()),
        Some((name, id)) => Err(CliError::local(
            format!(
                "{name} of the cluster in {} runs already, as process {}",
                dir.display(),
                id.pid
            ),
            format!(
                "end it with `berth down --dir {}`, or start a master that died again with `berth masters replace ID`",
                dir.display()
            ),
        )),
    }
}

/// Lists the cluster's running masters and agents, according to their pid files.
pub(crate) fn running_daemons(dir: &Path) -> Result<Vec<(String, ProcessId)>, CliError> {
    let cluster = LocalClusterFile::load(dir)?;
    let masters = cluster
        .masters
        .iter()
        .map(|m| (format!("master {}", m.id), layout::master(dir, m.id)));
    let agents = cluster
        .agents
        .iter()
        .map(|a| (format!("agent {}", a.name), layout::agent(dir, &a.name)));
    let entries = masters.chain(agents);
    Ok(entries
        .filter_map(|(name, paths)| Some((name, ProcessId::load(&paths.pid())?)))
        .filter(|(_, id)| id.is_alive())
        .collect())
}

/// The running masters' processes, by id.
pub(crate) fn master_processes(dir: &Path) -> Vec<(u64, ProcessId)> {
    let Ok(cluster) = LocalClusterFile::load(dir) else {
        return Vec::new();
    };
    let process = |m: &MasterEntry| {
        let id = ProcessId::load(&layout::master(dir, m.id).pid())?;
        id.is_alive().then_some((m.id, id))
    };
    cluster.masters.iter().filter_map(process).collect()
}

impl RunningCluster {
    fn launch(&mut self, name: String, paths: DaemonPaths, program: &Path) -> Result<(), CliError> {
        let child = launch(&paths, program)?;
        self.children.push((name, paths, child));
        Ok(())
    }

    /// Waits until a leader answers and every agent has registered, and returns the nodes.
    pub(crate) async fn wait_ready(
        &mut self,
        timeout: Duration,
    ) -> Result<Vec<NodeView>, CliError> {
        let addresses = self.cluster.masters.iter().map(|m| m.address.clone());
        let client = Client::new(addresses.collect(), Duration::from_secs(2));
        let deadline = Instant::now() + timeout;
        let expected = self.cluster.agents.len();
        loop {
            self.check_children()?;
            // Restarted masters still list their former nodes, so count only connected ones.
            let status = match client.nodes().await {
                Ok(nodes) => {
                    let registered = nodes.iter().filter(|node| is_registered(node)).count();
                    if registered >= expected {
                        return Ok(nodes);
                    }
                    format!("{registered} of {expected} agents have registered")
                }
                Err(error) => error.to_string(),
            };
            if Instant::now() > deadline {
                return Err(CliError::local(
                    format!(
                        "the cluster is not ready after {} s: {status}",
                        timeout.as_secs()
                    ),
                    format!(
                        "look into the files called `log` below {}",
                        self.dir.display()
                    ),
                ));
            }
            tokio::time::sleep(Duration::from_millis(25)).await;
        }
    }

    /// Fails if a daemon has ended.
    pub(crate) fn check_children(&mut self) -> Result<(), CliError> {
        for (name, paths, child) in &mut self.children {
            if let Ok(Some(status)) = child.try_wait() {
                return Err(CliError::local(
                    format!("{name} ended: {status}\n{}", last_lines(&paths.log())),
                    format!(
                        "look into {}; `berth up` starts this cluster again as it is, unless `berth down --dir {} --purge` removes it",
                        paths.log().display(),
                        self.dir.display()
                    ),
                ));
            }
        }
        Ok(())
    }
}

/// True if the node's agent has registered with the current leader.
pub(crate) fn is_registered(node: &NodeView) -> bool {
    node.connected && node.state != NodeState::Lost
}

/// Starts one daemon and writes its pid file.
fn launch(paths: &DaemonPaths, program: &Path) -> Result<Child, CliError> {
    let args = daemons::run_args(paths)?;
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let child = spawn(program, &args, &paths.log())?;
    let id = i32::try_from(child.id()).ok().and_then(ProcessId::from_pid);
    if let Some(id) = id {
        id.save(&paths.pid())?;
    }
    Ok(child)
}

fn last_lines(log: &Path) -> String {
    let text = std::fs::read_to_string(log).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n")
}

/// Stops all daemons and, unless `keep_tasks`, the keepers and their tasks. Returns the names of those stopped.
pub(crate) fn stop(dir: &Path, keep_tasks: bool) -> Result<Vec<String>, CliError> {
    let cluster = LocalClusterFile::load(dir)?;
    // Agents and tasks identify each other by canonical paths.
    let dir = &dir.canonicalize().map_err(|e| CliError::file(dir, e))?;
    let mut stopped = Vec::new();
    let mut last_error = None;
    record_stop(
        stop_daemon(&gateway::paths(dir)),
        "gateway".to_owned(),
        &mut stopped,
        &mut last_error,
    );
    // Stop agents before masters, or they would keep trying to reconnect.
    let agents: Vec<DaemonPaths> = cluster
        .agents
        .iter()
        .map(|a| layout::agent(dir, &a.name))
        .collect();
    for (agent, paths) in cluster.agents.iter().zip(&agents) {
        record_stop(
            stop_daemon(paths),
            format!("agent {}", agent.name),
            &mut stopped,
            &mut last_error,
        );
    }
    if !keep_tasks {
        for (agent, paths) in cluster.agents.iter().zip(&agents) {
            record_stop(
                stop_keeper(paths),
                format!("keeper of {}", agent.name),
                &mut stopped,
                &mut last_error,
            );
        }
    }
    for master in &cluster.masters {
        let paths = layout::master(dir, master.id);
        record_stop(
            stop_daemon(&paths),
            format!("master {}", master.id),
            &mut stopped,
            &mut last_error,
        );
    }
    last_error.map_or(Ok(stopped), Err)
}

/// Records the result of stopping a daemon, so that one error does not leave the others running.
fn record_stop(
    result: Result<bool, CliError>,
    name: String,
    stopped: &mut Vec<String>,
    last_error: &mut Option<CliError>,
) {
    match result {
        Ok(true) => stopped.push(name),
        Ok(false) => {}
        Err(error) => *last_error = Some(error),
    }
}

/// Stops a daemon. Returns true if it was running.
pub(crate) fn stop_daemon(paths: &DaemonPaths) -> Result<bool, CliError> {
    let Some(id) = ProcessId::load(&paths.pid()) else {
        return Ok(false);
    };
    let was_running = id.terminate(DAEMON_GRACE)?;
    let _ = std::fs::remove_file(paths.pid());
    Ok(was_running)
}

/// Stops an agent's keeper and its tasks, also tasks that have lost their keeper. True if there was a keeper.
fn stop_keeper(paths: &DaemonPaths) -> Result<bool, CliError> {
    if !paths.data().join("keeper").exists() {
        return Ok(false);
    }
    let keeper = keeper_process(paths);
    let program = DaemonBinaries::find()?.agent;
    let mut child = Command::new(&program)
        .args(daemons::keeper_stop_args(paths)?)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .map_err(|e| CliError::file(&program, e))?;
    let deadline = Instant::now() + KEEPER_GRACE;
    while child.try_wait()?.is_none() {
        if Instant::now() > deadline {
            child.kill()?;
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    // Kill a keeper that ignored the request.
    if let Some(keeper) = keeper.filter(|k| k.is_alive()) {
        keeper.terminate(Duration::from_secs(1))?;
    }
    Ok(keeper.is_some())
}

/// Returns an agent's keeper process, if it is running.
pub(crate) fn keeper_process(paths: &DaemonPaths) -> Option<ProcessId> {
    let text = std::fs::read_to_string(paths.data().join("keeper/pid")).ok()?;
    let pid: i32 = text.split_whitespace().next()?.parse().ok()?;
    // The keeper's pid file has no start time, so its command line must identify it.
    let command = std::fs::read(format!("/proc/{pid}/cmdline")).ok()?;
    let data = paths.data();
    let is_keeper = command
        .split(|b| *b == 0)
        .any(|arg| arg == data.as_os_str().as_bytes());
    ProcessId::from_pid(pid).filter(|id| is_keeper && id.is_alive())
}

/// Starts an additional master, which waits to be added to the cluster.
pub(crate) fn start_joining_master(dir: &Path, id: u64) -> Result<MasterEntry, CliError> {
    let binaries = DaemonBinaries::find()?;
    let dir = dir.canonicalize().map_err(|e| CliError::file(dir, e))?;
    let mut cluster = LocalClusterFile::load(&dir)?;
    let port = free_ports(1, 0)?[0];
    let entry = MasterEntry {
        id,
        address: format!("127.0.0.1:{port}"),
    };
    let paths = layout::master(&dir, id);
    let settings = LocalMasterSettings {
        policy: daemons::master_setting(&dir, &cluster.masters, "policy"),
        storage: None,
    };
    daemons::write_master(
        &paths,
        &entry,
        BootstrapMode::Join,
        &cluster.masters,
        &settings,
    )?;
    launch(&paths, &binaries.scheduler)?;
    cluster.masters.push(entry.clone());
    cluster.save(&dir)?;
    Ok(entry)
}

/// Stops a master and removes it from the cluster file.
pub(crate) fn remove_master(dir: &Path, id: u64) -> Result<(), CliError> {
    stop_daemon(&layout::master(dir, id))?;
    let mut cluster = LocalClusterFile::load(dir)?;
    cluster.masters.retain(|m| m.id != id);
    Ok(cluster.save(dir)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn free_ports_are_distinct_and_a_taken_one_is_refused() {
        let ports = free_ports(5, 0).unwrap();
        let mut unique = ports.clone();
        unique.sort_unstable();
        unique.dedup();
        assert_eq!(unique.len(), 5);
        let holder = TcpListener::bind("127.0.0.1:0").unwrap();
        let taken = holder.local_addr().unwrap().port();
        assert!(free_ports(1, taken).is_err());
    }

    #[test]
    fn stale_pid_file_stops_no_process() {
        let dir = tempfile::tempdir().unwrap();
        layout::tests::example().save(dir.path()).unwrap();
        let paths = layout::master(dir.path(), 1);
        std::fs::create_dir_all(&paths.dir).unwrap();
        // This test's own pid, with a start time that is not its own.
        std::fs::write(paths.pid(), format!("{} 1\n", std::process::id())).unwrap();
        assert!(running_daemons(dir.path()).unwrap().is_empty());
        assert!(stop(dir.path(), false).unwrap().is_empty());
        assert!(!paths.pid().exists());
    }
}
