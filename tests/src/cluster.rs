//! A test cluster of real processes on loopback, in its own directory.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, bail};
use berth_fake_host::clock::SkewedClock;
use berth_fake_host::disk::FaultyDisk;
use berth_fake_nvml::ScenarioPlayer;
use berth_fake_nvml::playback::SCENARIO_ENV;
use berth_fake_nvml::scenario::NvmlScenario;
use berth_proto::v1;

use crate::binaries::TestBinaries;
use crate::client::TestClient;
use crate::config::{AgentConfigFile, MasterConfigFile, MasterSettings, configure};
use crate::ports::{self, PortAllocator};
use crate::process::{self, DaemonProcess};
use crate::proxy::{LinkEnd, ProxyNetwork};
use crate::scratch::ScratchDir;
use crate::{procfs, wait};

/// Limit for start-up, shutdown and CLI runs, with margin for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Ports that each agent allocates to gangs.
const PORTS_PER_AGENT: u16 = 40;
/// Where proxies listen. Masters themselves listen at 127.0.0.1, on the same port.
const PROXY_IP: &str = "127.0.0.2";

/// Size and fault-injection features of a test cluster.
#[derive(Clone, Debug)]
pub struct ClusterOptions {
    pub masters: u64,
    pub agents: usize,
    /// Simulated GPUs per agent.
    pub gpus: u32,
    /// If set, each agent discovers this many GPUs through the fake NVML library, instead of using simulated ones.
    pub nvml_gpus: Option<u32>,
    /// Declared CPUs per agent.
    pub cpus: u32,
    /// Whether the masters' wall clocks can be skewed.
    pub skewed_clocks: bool,
    /// Whether the masters' disks can hang and lose power.
    pub faulty_disks: bool,
    /// Whether each master is behind a proxy, which allows network partitions.
    pub proxied: bool,
    /// Detect lost nodes and leaders as fast as in production: for tests about failures. Otherwise the timeouts are so
    /// long that a busy machine loses neither.
    pub production_timeouts: bool,
    pub settings: MasterSettings,
    /// Parent of the cluster's directory; the system's temporary directory if `None`.
    pub dir: Option<PathBuf>,
}

impl Default for ClusterOptions {
    fn default() -> Self {
        Self {
            masters: 3,
            agents: 3,
            gpus: 2,
            nvml_gpus: None,
            cpus: 16,
            skewed_clocks: false,
            faulty_disks: false,
            proxied: false,
            production_timeouts: false,
            settings: MasterSettings::default(),
            dir: None,
        }
    }
}

/// Whether a master is one of a new cluster's members, or joins a running cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StartMode {
    Bootstrap,
    Join,
}

/// A master: its files, and its process while it runs.
#[derive(Debug)]
pub struct TestMaster {
    pub id: u64,
    /// Advertised address, which is the proxy's if there is one.
    pub address: String,
    pub data_dir: PathBuf,
    pub config: PathBuf,
    /// Set if `ClusterOptions::skewed_clocks` is.
    pub clock: Option<SkewedClock>,
    /// Set if `ClusterOptions::faulty_disks` is.
    pub disk: Option<FaultyDisk>,
    /// `None` while the master is stopped.
    pub daemon: Option<DaemonProcess>,
}

/// An agent: its files, and its process while it runs.
#[derive(Debug)]
pub struct TestAgent {
    /// The node's name.
    pub name: String,
    pub data_dir: PathBuf,
    pub config: PathBuf,
    /// Controls the agent's GPUs. Set if `ClusterOptions::nvml_gpus` is.
    pub nvml: Option<ScenarioPlayer>,
    /// `None` while the agent is stopped.
    pub daemon: Option<DaemonProcess>,
}

/// A running task, as found in `/proc`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LiveTask {
    pub pid: i32,
    /// Index into `TestCluster::agents`.
    pub agent: usize,
    pub job: u64,
    pub epoch: u32,
    pub rank: u32,
}

/// The result of running `berth`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CliOutput {
    /// Exit code; `None` if a signal ended it.
    pub code: Option<i32>,
    pub stdout: String,
    pub stderr: String,
}

impl CliOutput {
    /// Returns standard output, or an error unless the exit code was 0.
    pub fn ok(self) -> anyhow::Result<String> {
        if self.code != Some(0) {
            bail!("exit code {:?}: {}{}", self.code, self.stdout, self.stderr);
        }
        Ok(self.stdout)
    }
}

/// A cluster of masters and agents. Dropping it kills every process that it started, and their descendants.
#[derive(Debug)]
pub struct TestCluster {
    /// Masters by id.
    pub masters: BTreeMap<u64, TestMaster>,
    pub agents: Vec<TestAgent>,
    /// Set if `ClusterOptions::proxied` is.
    pub network: Option<ProxyNetwork>,
    /// Also available for other servers that a test starts.
    pub ports: PortAllocator,
    options: ClusterOptions,
    binaries: TestBinaries,
    // Declared last, so that the daemons are killed before their files are removed.
    scratch: ScratchDir,
}

impl TestCluster {
    /// Starts all daemons, and waits for a leader and for every agent. Keeps the files if the cluster does not become
    /// ready.
    pub async fn start(options: ClusterOptions) -> anyhow::Result<Self> {
        let mut cluster = Self::prepare(options).await?;
        cluster.start_all().await?;
        Ok(cluster)
    }

    /// Writes the cluster's files without starting any daemon.
    pub async fn prepare(options: ClusterOptions) -> anyhow::Result<Self> {
        let mut cluster = Self {
            masters: BTreeMap::new(),
            agents: Vec::new(),
            network: options.proxied.then(ProxyNetwork::new),
            binaries: TestBinaries::find()?,
            ports: PortAllocator::new(),
            scratch: ScratchDir::new(options.dir.as_deref())?,
            options,
        };
        for id in 1..=cluster.options.masters {
            cluster.prepare_master(id).await?;
        }
        for id in 1..=cluster.options.masters {
            cluster.write_master_config(id, StartMode::Bootstrap)?;
        }
        for index in 0..cluster.options.agents {
            cluster.prepare_agent(index)?;
        }
        Ok(cluster)
    }

    /// Starts the daemons after [`Self::prepare`], and waits until they are ready. Keeps the files if they never are.
    pub async fn start_all(&mut self) -> anyhow::Result<()> {
        for id in self.masters.keys().copied().collect::<Vec<_>>() {
            self.start_master(id)?;
        }
        for index in 0..self.agents.len() {
            self.start_agent(index)?;
        }
        let ready = self.wait_ready().await;
        self.keep_on_error(ready)
    }

    /// Waits up to a minute until a leader reaches every master, and every node accepts every kind of job.
    pub async fn wait_ready(&mut self) -> anyhow::Result<()> {
        let client = self.client()?;
        let (outcome, _) = wait::until("the cluster is up", TIMEOUT, async || {
            if let Err(ended) = self.check_alive() {
                // The outer `Ok` ends the wait at once.
                return Ok(Err(ended));
            }
            let status = client.status().await.map_err(|e| format!("{e:#}"))?;
            if let Some(master) = status.masters.iter().find(|m| !m.leader && !m.reachable) {
                return Err(format!("the leader does not reach master {}", master.id));
            }
            let nodes = client.nodes().await.map_err(|e| format!("{e:#}"))?;
            let is_ready =
                |node: &&v1::Node| node.connected && node.state() == v1::NodeState::Ready;
            // A node that registered before the masters agreed on a version reports its capabilities only in its next
            // heartbeat.
            let has_capabilities =
                |node: &&v1::Node| node.spec.iter().any(|spec| spec.takes_services);
            let ready = nodes
                .iter()
                .filter(is_ready)
                .filter(has_capabilities)
                .count();
            if ready >= self.agents.len() {
                Ok(Ok(()))
            } else {
                Err(format!("{ready} of {} nodes are ready", self.agents.len()))
            }
        })
        .await?;
        outcome
    }

    /// Fails if a daemon has exited unexpectedly.
    fn check_alive(&mut self) -> anyhow::Result<()> {
        let masters = self.masters.values_mut().map(|m| m.daemon.as_mut());
        let agents = self.agents.iter_mut().map(|a| a.daemon.as_mut());
        for daemon in masters.chain(agents).flatten() {
            if let Some(status) = daemon.exit_status() {
                bail!(
                    "{} ended: {status}\n{}",
                    daemon.log_path().display(),
                    daemon.output()
                );
            }
        }
        Ok(())
    }

    pub fn dir(&self) -> &Path {
        self.scratch.path()
    }

    pub fn binaries(&self) -> &TestBinaries {
        &self.binaries
    }

    /// If `result` is an error, keeps the cluster's files and adds their location to it.
    pub fn keep_on_error<T>(&mut self, result: anyhow::Result<T>) -> anyhow::Result<T> {
        if result.is_err() {
            self.scratch.keep();
        }
        result.with_context(|| format!("files and logs are kept in {}", self.dir().display()))
    }

    /// Keeps the cluster's directory after it is dropped.
    pub fn keep_files(&mut self) {
        self.scratch.keep();
    }

    /// Addresses of all masters, ordered by id.
    pub fn addresses(&self) -> Vec<String> {
        self.masters.values().map(|m| m.address.clone()).collect()
    }

    /// Creates a client for the current masters.
    pub fn client(&self) -> anyhow::Result<TestClient> {
        TestClient::new(&self.addresses())
    }

    // --- masters ---

    async fn prepare_master(&mut self, id: u64) -> anyhow::Result<()> {
        let port = self.ports.allocate()?;
        let backend = ports::loopback(port);
        let mut address = backend.clone();
        if let Some(network) = &self.network {
            address = format!("{PROXY_IP}:{port}");
            network
                .start_proxy(id, address.parse()?, backend.parse()?)
                .await?;
        }
        let home = self.dir().join(format!("master-{id}"));
        std::fs::create_dir_all(&home)?;
        let data_dir = home.join("data");
        let disk = if self.options.faulty_disks {
            Some(FaultyDisk::new(&data_dir, &home.join("synced"))?)
        } else {
            None
        };
        let master = TestMaster {
            id,
            address,
            data_dir,
            config: home.join("master.toml"),
            clock: self.options.skewed_clocks.then(|| SkewedClock::new(&home)),
            disk,
            daemon: None,
        };
        self.masters.insert(id, master);
        Ok(())
    }

    fn write_master_config(&self, id: u64, mode: StartMode) -> anyhow::Result<()> {
        let join = mode == StartMode::Join;
        let master = self.master(id)?;
        let listen = ports::loopback(ports::parse_port(&master.address)?);
        // A joining master lists only the existing members.
        let listed = self.masters.values().filter(|m| !join || m.id != id);
        let masters: Vec<(u64, String)> = listed.map(|m| (m.id, m.address.clone())).collect();
        let file = MasterConfigFile {
            id,
            data_dir: &master.data_dir,
            listen: &listen,
            masters: &masters,
            join,
            production_timeouts: self.options.production_timeouts,
            settings: &self.options.settings,
        };
        std::fs::write(&master.config, file.to_toml())
            .with_context(|| format!("cannot write {}", master.config.display()))
    }

    /// Starts a new master in join mode, and returns its address. The caller must add it to the membership.
    pub async fn start_joining_master(&mut self, id: u64) -> anyhow::Result<String> {
        self.prepare_master(id).await?;
        self.write_master_config(id, StartMode::Join)?;
        self.start_master(id)?;
        Ok(self.master(id)?.address.clone())
    }

    pub fn master(&self, id: u64) -> anyhow::Result<&TestMaster> {
        self.masters.get(&id).context("no such master")
    }

    /// Starts a stopped master.
    pub fn start_master(&mut self, id: u64) -> anyhow::Result<()> {
        let master = self.masters.get_mut(&id).context("no such master")?;
        let log = master.config.with_file_name("log");
        let mut command = Command::new(&self.binaries.scheduler);
        command.arg("--config").arg(&master.config);
        if let Some(disk) = &master.disk {
            disk.attach_to(&mut command)?;
        }
        if let Some(clock) = &master.clock {
            clock.attach_to(&mut command)?;
        }
        let daemon = DaemonProcess::start(&mut command, &log)?;
        if let Some(network) = &self.network {
            network.register_pid(LinkEnd::Master(id), daemon.pid());
        }
        master.daemon = Some(daemon);
        Ok(())
    }

    /// Skews a master's wall clock. Requires `ClusterOptions::skewed_clocks`.
    pub fn set_clock_offset(&self, id: u64, offset_ms: i64) -> anyhow::Result<()> {
        let clock = self.master(id)?.clock.as_ref();
        let clock = clock.context("`skewed_clocks` is not set")?;
        clock.set_offset(offset_ms).context("cannot set a clock")
    }

    /// Kills a master with SIGKILL.
    pub fn kill_master(&mut self, id: u64) {
        if let Some(mut daemon) = self.masters.get_mut(&id).and_then(|m| m.daemon.take()) {
            daemon.kill();
        }
    }

    /// Cuts the power to these masters together, and returns the number of files and directories that lost changes.
    /// Requires `ClusterOptions::faulty_disks`.
    pub fn cut_power(&mut self, ids: &[u64], seed: u64) -> anyhow::Result<usize> {
        for id in ids {
            self.kill_master(*id);
        }
        let mut changed = 0;
        for id in ids {
            let disk = self.master(*id)?.disk.as_ref();
            let disk = disk.context("`faulty_disks` is not set")?;
            changed += disk.cut_power(seed ^ *id)?;
        }
        Ok(changed)
    }

    /// Stops a master with SIGTERM, and waits for it to exit.
    pub async fn stop_master(&mut self, id: u64) -> anyhow::Result<()> {
        match self.masters.get_mut(&id).and_then(|m| m.daemon.take()) {
            Some(mut daemon) => daemon.terminate(TIMEOUT).await.map(drop),
            None => Ok(()),
        }
    }

    /// Kills a master that has left the membership, and stops tracking it.
    pub fn forget_master(&mut self, id: u64) {
        self.kill_master(id);
        self.masters.remove(&id);
    }

    // --- agents, partitions and reconfiguration ---

    fn prepare_agent(&mut self, index: usize) -> anyhow::Result<()> {
        let name = format!("n{}", index + 1);
        let home = self.dir().join(&name);
        std::fs::create_dir_all(&home)?;
        let port_first = self.ports.allocate_range(PORTS_PER_AGENT)?;
        let masters = self.addresses();
        let agent = TestAgent {
            data_dir: home.join("data"),
            config: home.join("agent.toml"),
            name,
            nvml: self.options.nvml_gpus.map(|_| ScenarioPlayer::new(&home)),
            daemon: None,
        };
        let library = match self.options.nvml_gpus {
            Some(_) => Some(berth_fake_nvml::library_path().map_err(anyhow::Error::msg)?),
            None => None,
        };
        let file = AgentConfigFile {
            name: &agent.name,
            data_dir: &agent.data_dir,
            masters: &masters,
            cpus: self.options.cpus,
            gpus: self.options.gpus,
            nvml_library: library.as_deref(),
            port_first,
            port_count: PORTS_PER_AGENT,
            production_timeouts: self.options.production_timeouts,
        };
        std::fs::write(&agent.config, file.to_toml())
            .with_context(|| format!("cannot write {}", agent.config.display()))?;
        self.agents.push(agent);
        if let Some(gpus) = self.options.nvml_gpus {
            self.play_nvml(index, &NvmlScenario::healthy(gpus))?;
        }
        Ok(())
    }

    /// Starts a scenario on an agent's GPUs. Requires `ClusterOptions::nvml_gpus`.
    pub fn play_nvml(&mut self, index: usize, scenario: &NvmlScenario) -> anyhow::Result<()> {
        let agent = self.agents.get_mut(index).context("no such agent")?;
        let nvml = agent.nvml.as_mut().context("`nvml_gpus` is not set")?;
        nvml.play(scenario).context("cannot write a scenario")
    }

    /// Starts one more node, and waits until it is ready.
    pub async fn add_agent(&mut self) -> anyhow::Result<()> {
        let index = self.agents.len();
        self.prepare_agent(index)?;
        self.start_agent(index)?;
        self.wait_ready().await
    }

    /// Starts a stopped agent.
    pub fn start_agent(&mut self, index: usize) -> anyhow::Result<()> {
        let agent = self.agents.get_mut(index).context("no such agent")?;
        let log = agent.config.with_file_name("log");
        let mut command = Command::new(&self.binaries.agent);
        command.arg("--config").arg(&agent.config);
        if let Some(nvml) = &agent.nvml {
            command.env(SCENARIO_ENV, nvml.file());
        }
        let daemon = DaemonProcess::start(&mut command, &log)?;
        if let Some(network) = &self.network {
            network.register_pid(LinkEnd::Agent(index), daemon.pid());
        }
        agent.daemon = Some(daemon);
        Ok(())
    }

    /// Kills an agent with SIGKILL. Its tasks keep running, as does the keeper process that supervises them.
    pub fn kill_agent(&mut self, index: usize) {
        if let Some(mut daemon) = self.agents[index].daemon.take() {
            daemon.kill();
        }
    }

    /// Stops an agent with SIGTERM. Its keeper and tasks keep running.
    pub async fn stop_agent(&mut self, index: usize) -> anyhow::Result<()> {
        match self.agents[index].daemon.take() {
            Some(mut daemon) => daemon.terminate(TIMEOUT).await.map(drop),
            None => Ok(()),
        }
    }

    /// Kills an agent, its keeper and its tasks, as a power loss would.
    pub fn kill_node(&mut self, index: usize) {
        self.kill_agent(index);
        let dir = &self.agents[index].data_dir;
        // Repeat until none is left, since a process may fork between the scan and the kill.
        loop {
            let remaining = procfs::belonging_to(dir);
            if remaining.is_empty() {
                return;
            }
            for survivor in remaining {
                process::kill(survivor.pid);
            }
            std::thread::yield_now();
        }
    }

    /// Cuts an agent off from all masters. Does nothing without `ClusterOptions::proxied`.
    pub fn partition_agent(&self, index: usize) {
        if let Some(network) = &self.network {
            for id in self.masters.keys() {
                network.cut(LinkEnd::Agent(index), LinkEnd::Master(*id));
            }
        }
    }

    /// Cuts a master off from the other masters. Does nothing without `ClusterOptions::proxied`.
    pub fn partition_master(&self, id: u64) {
        if let Some(network) = &self.network {
            for other in self.masters.keys().filter(|other| **other != id) {
                network.cut(LinkEnd::Master(id), LinkEnd::Master(*other));
            }
        }
    }

    /// Ends all network partitions.
    pub fn heal(&self) {
        if let Some(network) = &self.network {
            network.heal();
        }
    }

    /// Finds an agent by its node name.
    pub fn agent_index(&self, name: &str) -> anyhow::Result<usize> {
        let index = self.agents.iter().position(|agent| agent.name == name);
        index.with_context(|| format!("no agent is called {name}"))
    }

    /// Reconfigures a master as the cluster's only one, as after a restore.
    pub fn write_single_master_config(&mut self, id: u64) -> anyhow::Result<()> {
        self.masters.retain(|other, _| *other == id);
        self.write_master_config(id, StartMode::Bootstrap)
    }

    /// Kills all masters, deletes their data, and configures the same ids on new ports, without starting them.
    pub async fn move_masters(&mut self) -> anyhow::Result<()> {
        let ids: Vec<u64> = self.masters.keys().copied().collect();
        for id in &ids {
            self.kill_master(*id);
            std::fs::remove_dir_all(&self.master(*id)?.data_dir)?;
            self.prepare_master(*id).await?;
        }
        ids.iter()
            .try_for_each(|id| self.write_master_config(*id, StartMode::Bootstrap))
    }

    /// Writes the current master addresses to an agent's configuration, without restarting it.
    pub fn update_agent_masters(&self, index: usize) -> anyhow::Result<()> {
        let file = &self.agents.get(index).context("no such agent")?.config;
        configure(file, &format!("masters = {:?}", self.addresses()))
    }

    // --- the CLI ---

    /// Runs `berth` against this cluster, and waits up to a minute for it to exit.
    pub async fn berth(&self, args: &[&str]) -> anyhow::Result<CliOutput> {
        self.berth_at(&self.addresses().join(","), args).await
    }

    /// Runs `berth` against the masters at these comma-separated addresses.
    pub async fn berth_at(&self, addresses: &str, args: &[&str]) -> anyhow::Result<CliOutput> {
        let mut command = self.berth_command(addresses, args);
        let run = tokio::task::spawn_blocking(move || command.output());
        let joined = tokio::time::timeout(TIMEOUT, run).await.with_context(|| {
            format!(
                "`berth {}` is still running after {TIMEOUT:?}",
                args.join(" ")
            )
        })?;
        let output = joined??;
        let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
        Ok(CliOutput {
            code: output.status.code(),
            stdout: text(output.stdout),
            stderr: text(output.stderr),
        })
    }

    /// Builds a `berth` command that ignores the calling user's configuration.
    pub fn berth_command(&self, addresses: &str, args: &[&str]) -> Command {
        self.command(&self.binaries.berth, addresses, args)
    }

    /// Builds a bash command in which `berth` is the binary under test and talks to this cluster.
    pub fn bash(&self, script: &str) -> tokio::process::Command {
        let bin_dir = self.binaries.berth.with_file_name("");
        let addresses = self.addresses().join(",");
        let bash = self.command(Path::new("bash"), &addresses, &["-c", script]);
        let mut bash = tokio::process::Command::from(bash);
        bash.env("PATH", format!("{}:/usr/bin:/bin", bin_dir.display()));
        bash.kill_on_drop(true);
        bash
    }

    fn command(&self, program: &Path, addresses: &str, args: &[&str]) -> Command {
        let mut command = Command::new(program);
        command
            .args(args)
            .current_dir(self.dir())
            .env_remove("BERTH_DIR")
            .env("BERTH_ADDR", addresses)
            .env("XDG_CONFIG_HOME", self.dir())
            .env("NO_COLOR", "1")
            .stdin(Stdio::null());
        command
    }

    // --- tasks ---

    /// Lists the running tasks from `/proc`, without asking any daemon.
    pub fn tasks(&self) -> Vec<LiveTask> {
        let mut tasks: Vec<LiveTask> = procfs::all_processes()
            .into_iter()
            // A task is the leader of its process group, so this skips its children.
            .filter(|process| process.group == process.pid)
            .filter_map(|process| self.task_for_pid(process.pid))
            .collect();
        tasks.sort_by_key(|task| (task.job, task.epoch, task.rank, task.pid));
        tasks
    }

    /// Lists a job's running tasks, across all attempts.
    pub fn tasks_of(&self, job: u64) -> Vec<LiveTask> {
        let mut tasks = self.tasks();
        tasks.retain(|task| task.job == job);
        tasks
    }

    fn task_for_pid(&self, pid: i32) -> Option<LiveTask> {
        let environment = procfs::environment(pid);
        // The socket's path tells which agent, if any of this cluster's, started the process.
        let socket = Path::new(environment.get("BERTH_SOCKET")?);
        let agent = self
            .agents
            .iter()
            .position(|agent| socket.starts_with(&agent.data_dir))?;
        Some(LiveTask {
            pid,
            agent,
            job: environment.get("BERTH_JOB_ID")?.parse().ok()?,
            epoch: environment.get("BERTH_ATTEMPT")?.parse().ok()?,
            rank: environment.get("RANK")?.parse().ok()?,
        })
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        if let Some(network) = &self.network {
            network.close();
        }
    }
}
