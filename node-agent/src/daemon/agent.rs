//! The core with all that the loop keeps beside it: feeds it facts and carries out its effects.

use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use berth_agent_core::env::hook_env;
use berth_agent_core::{
    AgentConfig, AgentCore, Effect, HookRun, Hooks, Input, KeptPhase, KeptTask, KnownMasters,
    PrepareFault, Prepared, StopSignal, TaskMessage,
};
use berth_agent_protocol::{AgentReport, Directive};
use berth_host::service;
use berth_proto::env_vars::USUAL_UMASK;
use berth_proto::v1;
use berth_types::{Abilities, Account, Admission, Isolation, JobId, NodeSpec, TaskExit, TaskKey};
use tokio::sync::{Semaphore, oneshot, watch};
use tokio::time::Instant;

use crate::attach::legacy_input::InputAddress;
use crate::attach::pipes::Pipes;
use crate::attach::steps;
use crate::config::{Config, Health, RunAs};
use crate::daemon::batch_pool::Batches;
use crate::daemon::event::{Event, EventSender};
use crate::daemon::event_loop::Clock;
use crate::daemon::session::Session;
use crate::exec_setup::Entry;
use crate::gpu::inventory::{Gpu, Gpus};
use crate::health::hooks;
use crate::keeper::protocol::Request;
use crate::launch::cpu_affinity::Cores;
use crate::launch::devices;
use crate::launch::legacy;
use crate::launch::plan::NodeFacts;
use crate::launch::prepare::{Preparer, Start};
use crate::launch::program::DEFAULT_PATH;
use crate::layout::Layout;
use crate::link::fence_file::FenceFile;
use crate::link::masters_file::MastersFile;
use crate::metrics::Counts;
use crate::task::logs::{Logs, Writers};
use crate::task::manifest::TaskManifest;
use crate::task::output;
use crate::task::retention::{self, Retention};
use crate::task::signals;
use crate::task::socket::{self, Claim, Outbox};
use crate::task::stacks::{self, ByItself};
use crate::task::usage::Sampler;

/// Checkpoints verified at once: hashing takes a core each.
const VERIFIERS: usize = 2;
/// What tasks inherit of the agent's own environment.
const INHERITED: [&str; 10] = [
    "PATH", "HOME", "USER", "LOGNAME", "SHELL", "LANG", "LC_ALL", "LC_CTYPE", "TZ", "TMPDIR",
];

/// The agent without its event sources.
#[derive(Debug)]
pub(crate) struct Agent {
    pub(crate) core: AgentCore,
    pub(crate) layout: Layout,
    pub(crate) clock: Clock,
    pub(crate) out: EventSender,
    pub(crate) keeper_requests: Vec<Request>,
    pub(crate) inputs: VecDeque<Input>,
    pub(crate) fence_file: FenceFile,
    masters_file: MastersFile,
    /// To whoever looks for a leader.
    masters: watch::Sender<KnownMasters>,
    pub(crate) verifiers: Arc<Semaphore>,
    pub(crate) preparer: Arc<Preparer>,
    /// Prepares the tasks that fetch nothing.
    pub(super) batches: Batches,
    /// Whether jobs are to see only their own GPUs; if not, why.
    is_to_hide: Result<(), &'static str>,
    /// How they are, if they are.
    hiding: Option<devices::Hiding>,
    /// Callers that want a step beside a task which is still starting, and wait for its first process.
    pub(super) early: Vec<(TaskKey, oneshot::Sender<Option<u32>>)>,
    /// Accounts that masters have sent, by user: a prolog runs before its tasks are prepared.
    sent: BTreeMap<String, Account>,
    /// For the same reason, unusual umasks of jobs until one of their tasks has ended.
    umasks: BTreeMap<JobId, u32>,
    /// This binary.
    pub(super) program: PathBuf,
    /// Of tasks that are ready, until the keeper has them.
    pub(super) starts: BTreeMap<TaskKey, Start>,
    pub(crate) tasks: BTreeMap<TaskKey, Vec<Outbox>>,
    /// Tasks that show their stacks themselves.
    stacks: BTreeMap<TaskKey, ByItself>,
    pub(crate) writers: Writers,
    /// Read from a driver; none if they are declared.
    pub(crate) gpus: Option<Gpus>,
    pub(crate) counts: Counts,
    pub(super) sampler: Sampler,
    pub(super) standbys: super::standby::Standbys,
    /// Most processes of one task.
    pub(crate) task_pids: u64,
    pub(super) hooks: crate::config::Hooks,
    /// How Slurm's commands in hooks reach the masters.
    pub(super) hook_access: BTreeMap<String, String>,
    pub(super) disk: crate::config::Disk,
    pub(super) machine: super::host::Machine,
    cores: Arc<Cores>,
    /// Most memory of all tasks together.
    tasks_mem_bytes: Option<u64>,
    pub(crate) base_env: BTreeMap<String, String>,
    pub(crate) node: NodeSpec,
    pub(crate) health: Health,
    pub(super) session: Option<Session>,
    pub(super) report: AgentReport,
    pub(super) report_at: Option<Instant>,
    pub(super) logs: Logs,
    pub(super) pipes: Pipes,
    /// The keeper can start programs beside tasks.
    pub(crate) starts_steps: bool,
    /// A terminal is closed after so long without use.
    pub(crate) idle: Duration,
    retention: Option<Retention>,
    keep: (usize, Duration),
    ready: bool,
}

impl Agent {
    pub(crate) fn new(
        config: Config,
        preparer: Preparer,
        clock: Clock,
        program: PathBuf,
        out: EventSender,
    ) -> std::io::Result<Self> {
        let layout = preparer.layout.clone();
        let is_to_hide = devices::is_to_hide(&config, &preparer.accounts);
        let (copies, host) = (Arc::clone(&preparer.copies), config.node.address.clone());
        let input_address = InputAddress::new(layout.clone(), copies, host);
        let fence_file = FenceFile::open(&layout.fence())?;
        let writers = Writers::default();
        let masters_file = MastersFile::new(layout.masters());
        let core = AgentCore::new(core_config(&config), fence_file.saved(), clock.now_ms())
            .knowing(masters_file.read());
        let gpus = config.telemetry.is_some().then(|| Gpus::open(&layout));
        let node = offer(&config, &preparer, gpus.as_ref());
        Ok(Self {
            masters: watch::Sender::new(core.masters().clone()),
            core,
            hook_access: super::host::hook_access(&config),
            machine: super::host::Machine::new(&layout),
            cores: Arc::new(match config.isolation.bind_cores {
                true => Cores::read(&config.sysfs),
                false => Cores::default(),
            }),
            tasks_mem_bytes: config.isolation.tasks_mem_bytes,
            logs: Logs::new(layout.clone(), writers.clone(), input_address),
            layout,
            clock,
            batches: Batches::new(out.clone()),
            out,
            keeper_requests: Vec::new(),
            inputs: VecDeque::new(),
            fence_file,
            masters_file,
            verifiers: Arc::new(Semaphore::new(VERIFIERS)),
            preparer: Arc::new(preparer),
            is_to_hide,
            hiding: None,
            early: Vec::new(),
            sent: BTreeMap::new(),
            umasks: BTreeMap::new(),
            program,
            starts: BTreeMap::new(),
            tasks: BTreeMap::new(),
            stacks: BTreeMap::new(),
            writers,
            gpus,
            counts: Counts::default(),
            sampler: Sampler::default(),
            standbys: super::standby::Standbys::within(config.standby_bytes),
            task_pids: config.isolation.pids,
            hooks: config.hooks,
            disk: config.disk,
            base_env: base_env(&config.node.address),
            health: config.health,
            node,
            session: None,
            pipes: Pipes::default(),
            starts_steps: false,
            idle: config.idle,
            report: AgentReport::default(),
            report_at: None,
            retention: None,
            keep: (config.keep_tasks, config.keep_for),
            ready: false,
        })
    }

    pub(crate) fn layout(&self) -> &Layout {
        &self.layout
    }

    /// Where leaders said that masters listen, now and whenever they say so.
    pub(crate) fn masters(&self) -> watch::Receiver<KnownMasters> {
        self.masters.subscribe()
    }

    pub(crate) fn save_masters(&mut self, learned: KnownMasters) {
        tracing::info!(masters = ?learned.addresses, "received the masters' addresses from the leader");
        if let Err(error) = self.masters_file.save(&learned) {
            tracing::error!(%error, "cannot save the masters' addresses");
        }
        self.masters.send_replace(learned);
    }

    /// Queues a fact; [`Agent::settle`] takes it.
    pub(crate) fn feed(&mut self, input: Input) {
        self.inputs.push_back(input);
    }

    /// Gives the core every queued fact and carries out what follows from it.
    pub(crate) fn settle(&mut self) {
        let mut effects = Vec::new();
        while let Some(input) = self.inputs.pop_front() {
            self.core.step(self.clock.now_ms(), input, &mut effects);
            for effect in effects.drain(..) {
                self.carry_out(effect);
            }
        }
        let core = &self.core;
        for (key, caller) in self
            .early
            .extract_if(.., |(key, _)| !core.is_starting(*key))
        {
            // It may have given up.
            let _ = caller.send(core.first_process(key));
        }
    }

    pub(crate) fn take_keeper_requests(&mut self) -> Vec<Request> {
        std::mem::take(&mut self.keeper_requests)
    }

    pub(crate) fn on_keeper_state(&mut self, incarnation: u64, mut tasks: Vec<KeptTask>) {
        self.sweep_standbys(&mut tasks);
        for task in &mut tasks {
            if let KeptPhase::Ended(exit) = &mut task.phase {
                self.mark_warm_start(task.key, exit);
            }
            self.starts.remove(&task.key);
            self.writers
                .set(task.key, matches!(task.phase, KeptPhase::Running { .. }));
        }
        // No exit is told of tasks that ended while no keeper was there.
        let runs = |key: &TaskKey| {
            let mut kept = tasks.iter();
            kept.any(|task| task.key == *key && matches!(task.phase, KeptPhase::Running { .. }))
        };
        let ran = (self.core.live()).filter(|key| self.core.pid_of(*key).is_some());
        for key in Vec::from_iter(ran.filter(|key| !runs(key))) {
            self.release(key);
        }
        if self.retention.is_none() {
            let live: Vec<TaskKey> = tasks
                .iter()
                .map(|task| task.key)
                .filter(|key| self.writers.contains(*key))
                .collect();
            self.preparer
                .task_mounts()
                .iter()
                .for_each(|task_mounts| task_mounts.keep_only(&live));
            if let Some(scratch) = &self.preparer.scratch {
                scratch.keep_only(&live);
            }
            let held = |key| tasks.iter().any(|task| task.key == key);
            self.retention = Some(Retention::open(
                &self.layout,
                self.keep.0,
                self.keep.1,
                held,
            ));
        }
        self.feed(Input::KeeperState { incarnation, tasks });
    }

    /// How the keeper isolates tasks, and the group that has the tasks' groups.
    pub(crate) fn on_isolation(
        &mut self,
        mut isolation: Isolation,
        group: String,
        starts_steps: bool,
    ) {
        let has_filter = devices::has_filter(&mut isolation);
        let hides = self.is_to_hide.and_then(|()| match has_filter {
            true => Ok(devices::Hiding::Filter),
            false => devices::try_own_dev(),
        });
        self.hiding = hides.ok();
        if self.preparer.accounts.are_separate() {
            devices::tell(&mut isolation, hides);
        }
        self.starts_steps = starts_steps;
        let layout = self.layout.clone();
        crate::blocking::spawn(move || steps::sweep(&layout));
        let (scope, mem_bytes) = (group.clone(), self.tasks_mem_bytes);
        crate::blocking::spawn(move || crate::keeper::confinement::limit_scope(&scope, mem_bytes));
        tracing::info!(%isolation, "task isolation");
        self.sampler.set_group(&group);
        self.standbys.group.clone_from(&group);
        if let Some(gpus) = &mut self.gpus {
            gpus.set_group(group);
        }
        self.feed(Input::Isolation(isolation));
    }

    pub(crate) fn run_hook(&self, run: HookRun) {
        let mut env = self.hook_env(run.hook.name());
        env.extend(hook_env(&run, &self.node.name, &self.gpu_uuids()));
        let (preparer, run_as) = (Arc::clone(&self.preparer), self.hooks.run_as);
        let (job, epoch, user, sent) = (
            run.job,
            run.epoch,
            run.user.clone(),
            self.sent.get(&run.user).cloned(),
        );
        let umask = self.umasks.get(&job).copied().unwrap_or(USUAL_UMASK);
        let entry = move || {
            let owner = || match TaskManifest::of_attempt(&preparer.layout, job, epoch) {
                Ok(manifest) => Ok((manifest.entry.account, manifest.entry.umask)),
                Err(_) => preparer
                    .accounts
                    .of(&user, sent.as_ref())
                    .map(|account| (account, umask)),
            };
            let ids = |account: &Option<Account>| {
                account.as_ref().map(|account| (account.uid, account.gid))
            };
            if !preparer.accounts.are_separate() {
                let agent = (
                    rustix::process::geteuid().as_raw(),
                    rustix::process::getegid().as_raw(),
                );
                return Ok((Entry::default(), Some(agent)));
            }
            if run_as != RunAs::Submitter {
                return Ok((
                    Entry::default(),
                    owner().ok().and_then(|(account, _)| ids(&account)),
                ));
            }
            let (account, umask) = owner()?;
            let ids = ids(&account);
            Ok((
                Entry {
                    account,
                    umask,
                    ..Entry::default()
                },
                ids,
            ))
        };
        hooks::start(&self.hooks, run, env, entry, self.out.clone());
    }

    pub(crate) fn on_directive(&mut self, session: u64, directive: Directive) {
        for launch in &directive.launch {
            match launch
                .setup
                .as_ref()
                .and_then(|setup| setup.account.clone())
            {
                Some(account) => self.sent.insert(launch.user.clone(), account),
                None => self.sent.remove(&launch.user),
            };
            self.umasks.extend(
                legacy::origin(launch)
                    .umask
                    .map(|umask| (launch.key.job, umask)),
            );
        }
        self.feed(Input::Directive {
            session,
            directive: directive.into(),
        });
    }

    /// Imports an image in the background.
    pub(crate) fn on_import(&self, order: v1::ImportImage) {
        let (preparer, out) = (Arc::clone(&self.preparer), self.out.clone());
        crate::blocking::spawn(move || {
            let account = preparer
                .accounts
                .of(&order.user, order.account.map(Into::into).as_ref());
            let pinned =
                account.and_then(|account| preparer.cache.import(&order.source, account.as_ref()));
            let mut done = v1::ImageImported {
                job: order.job,
                ..Default::default()
            };
            match pinned {
                Ok(pinned) => done.pinned = pinned,
                Err(fault) => {
                    (done.node_fault, done.error) =
                        (fault.node_fault(), fault.about(&order.source).to_string())
                }
            }
            out.send(Event::Imported(done));
        });
    }

    pub(crate) fn gpu_uuids(&self) -> Vec<String> {
        match &self.gpus {
            Some(gpus) => gpus.offer.iter().map(|gpu| gpu.uuid.clone()).collect(),
            None => Vec::new(),
        }
    }

    pub(super) fn node_facts(&self, job: JobId) -> NodeFacts {
        let gpus = self.gpus.as_ref();
        let all = || gpus.into_iter().flat_map(|gpus| &gpus.gpus);
        let files = |gpu: &Gpu| gpu.identity.as_ref()?.device_files();
        let render_node = |gpu| files(gpu).unwrap_or_default().concat();
        NodeFacts {
            layout: self.layout.clone(),
            program: self.program.clone(),
            base_env: self.base_env.clone(),
            masters: self.core.masters().addresses.clone(),
            gpu_uuids: self.gpu_uuids(),
            cuda_numbers: gpus.and_then(Gpus::cuda_numbers).unwrap_or_default(),
            gpu_files: self.hiding.and(gpus).map(|_| all().map(files).collect()),
            render_nodes: (gpus.filter(|gpus| gpus.is_amd()))
                .map(|_| all().map(render_node).collect()),
            gpu_numa: all().map(|gpu| gpu.identity.as_ref()?.numa).collect(),
            cores: Arc::clone(&self.cores),
            gives_own_dev: self.hiding == Some(devices::Hiding::OwnDev),
            terminal_idle: self.idle,
            standby: self.core.standby(job),
        }
    }

    pub(super) fn on_prepared(
        &mut self,
        key: TaskKey,
        result: Result<(Prepared, Start), PrepareFault>,
    ) {
        let result = result.map(|(prepared, start)| {
            // Unless it was cancelled meanwhile.
            if self.writers.contains(key) {
                self.starts.insert(key, start);
            }
            prepared
        });
        if !self.writers.contains(key) {
            self.end_scratch(key);
        }
        self.feed(Input::Prepared { key, result });
    }

    /// A task is over. Tasks that end together are still live to the core, and no writers any more.
    fn end_scratch(&self, key: TaskKey) {
        if let Some(scratch) = &self.preparer.scratch
            && !(self.core.siblings(key))
                .any(|(other, waits)| waits || self.writers.contains(other))
        {
            scratch.end(key);
        }
    }

    pub(crate) fn on_exited(&mut self, key: TaskKey, mut exit: TaskExit) {
        self.mark_warm_start(key, &mut exit);
        tracing::debug!(job = %key.job, attempt = %key.epoch, rank = %key.rank, code = exit.code, reason = exit.reason, "task ended");
        self.release(key);
        self.feed(Input::TaskExited { key, exit });
    }

    /// Gives up what a task had only while it lived.
    fn release(&mut self, key: TaskKey) {
        self.writers.set(key, false);
        self.tasks.remove(&key);
        self.starts.remove(&key);
        self.stacks.remove(&key);
        self.umasks.remove(&key.job);
        self.end_scratch(key);
        // A look costs less than waking a thread.
        if TaskManifest::exists(&self.layout, key) {
            let layout = self.layout.clone();
            crate::blocking::spawn(move || output::close(&layout, key));
        }
        for task_mounts in self
            .preparer
            .task_mounts()
            .into_iter()
            .filter(|task_mounts| task_mounts.of(key).exists())
        {
            let task_mounts = task_mounts.clone();
            crate::blocking::spawn(move || task_mounts.end(key));
        }
    }

    pub(crate) fn on_hello(&mut self, claim: &Claim, outbox: Outbox) -> Result<TaskKey, String> {
        let uid_of = |key| {
            Some(
                TaskManifest::of(&self.layout, key)
                    .ok()?
                    .uid()
                    .unwrap_or(rustix::process::geteuid().as_raw()),
            )
        };
        let key = claim.resolve(self.core.live(), uid_of)?;
        if let Some(pid) = claim.copy_of_standby() {
            return self.adopt(pid, key).map(|()| key);
        }
        if let Some(by_itself) = claim.stacks() {
            self.stacks.insert(key, by_itself);
        }
        let outboxes = self.tasks.entry(key).or_default();
        outboxes.retain(|outbox| !outbox.is_closed());
        outboxes.push(outbox);
        Ok(key)
    }

    pub(crate) fn show_stacks(&mut self, key: TaskKey, pid: u32) {
        let line = socket::message_line(&TaskMessage::ShowStacks, self.clock.now_ms());
        let outboxes = self.tasks.get(&key).cloned().unwrap_or_default();
        let ask = move || (outboxes.iter()).for_each(|outbox| _ = outbox.try_send(line.clone()));
        let by_itself = self.stacks.get(&key).copied();
        tokio::spawn(stacks::show(by_itself, ask, pid, self.layout.clone(), key));
    }

    pub(crate) fn tell_task(&mut self, key: TaskKey, message: &TaskMessage) {
        let line = socket::message_line(message, self.clock.now_ms());
        if let Some(outboxes) = self.tasks.get_mut(&key) {
            // A task that does not read misses it; the signal reaches it anyhow.
            outboxes.retain(|outbox| outbox.try_send(line.clone()).is_ok());
        }
    }

    /// Signals a task before its time limit.
    pub(crate) fn warn(&self, key: TaskKey, signal: u8, is_retry: bool) {
        let (layout, first) = (self.layout.clone(), self.core.pid_of(key));
        let out = self.out.clone();
        crate::blocking::spawn(move || {
            if !signals::before_limit(key, first, signal, is_retry, &layout) {
                out.send(Event::Fact(Input::SignalUnhandled(key)));
            }
        });
    }

    pub(crate) fn deliver(&self, key: TaskKey, delivery: berth_types::Delivery) {
        let (layout, first) = (self.layout.clone(), self.core.pid_of(key));
        crate::blocking::spawn(move || {
            signals::deliver(key, first, (delivery.signal, delivery.to), &layout)
        });
    }

    pub(crate) fn tell_stop(&self, key: TaskKey, cause: berth_types::StopCause) {
        let (layout, node) = (self.layout.clone(), self.node.name.clone());
        crate::blocking::spawn(move || {
            let line = cause.line(
                &format!("JOB {}", key.job),
                &node,
                jiff::ZonedDateTime::now().datetime(),
            );
            crate::task::manifest::append(&layout, key, &line);
        });
    }

    pub(crate) fn forget(&mut self, key: TaskKey) {
        if let Some(retention) = &mut self.retention {
            retention.keep(key);
        }
        match self.keeper_requests.last_mut() {
            Some(Request::Forget { keys }) => keys.push(key),
            _ => self
                .keeper_requests
                .push(Request::Forget { keys: vec![key] }),
        }
    }

    pub(crate) fn retire_directories(&mut self) {
        let due = self
            .retention
            .as_mut()
            .map(Retention::due)
            .unwrap_or_default();
        if !due.is_empty() {
            crate::blocking::spawn(move || retention::delete(due));
        }
    }

    pub(crate) fn tell_ready(&mut self, status: &str) {
        if !self.ready {
            self.ready = true;
            if let Err(error) = service::ready(status) {
                tracing::info!(%error, "cannot notify the service manager");
            }
        }
    }

    pub(crate) fn signal(&mut self, key: TaskKey, signal: StopSignal, by_node: bool) {
        let kill = signal == StopSignal::Kill;
        self.keeper_requests
            .push(Request::Signal { key, kill, by_node });
    }

    fn carry_out(&mut self, effect: Effect) {
        super::effects::carry_out(self, effect);
    }
}

fn core_config(config: &Config) -> AgentConfig {
    AgentConfig {
        heartbeat_ms: millis(config.heartbeat),
        lease_ms: millis(config.lease),
        standby_bytes: config.standby_bytes,
        hooks: Hooks {
            prolog: config.hooks.prolog.is_some(),
            epilog: config.hooks.epilog.is_some(),
        },
        has_health_check: config.hooks.health_check.is_some(),
        can_reboot: hooks::rebooter(&config.hooks).is_some(),
        ..AgentConfig::default()
    }
}

fn offer(config: &Config, preparer: &Preparer, gpus: Option<&Gpus>) -> NodeSpec {
    let abilities = Abilities {
        files: true,
        images: config.store.runtime.is_some(),
        datasets: config.store.fetch_dataset.is_some(),
        services: true,
        scripts: preparer.berth.is_some(),
    };
    let mut counted = config.node.counted.as_map().clone();
    if let Some(scratch) = &preparer.scratch {
        let offered = counted.entry(berth_types::custom_resources::SCRATCH.into());
        offered.or_insert_with(|| scratch.bytes());
    }
    NodeSpec {
        counted: counted.into_iter().collect(),
        gpus: gpus.map_or(&config.node.gpus, |gpus| &gpus.offer).clone(),
        admission: Admission {
            users: preparer.accounts.users().to_vec(),
            abilities,
            ..config.node.admission.clone()
        },
        ..config.node.clone()
    }
}

fn base_env(address: &str) -> BTreeMap<String, String> {
    let inherited = INHERITED
        .iter()
        .filter_map(|name| Some(((*name).to_owned(), std::env::var(name).ok()?)));
    let mut base: BTreeMap<String, String> = inherited.collect();
    base.entry("PATH".into())
        .or_insert_with(|| DEFAULT_PATH.into());
    // Gloo would listen where the host's name leads, which is 127.0.1.1 on Debian and Ubuntu.
    base.extend(interface_of(address).map(|name| ("GLOO_SOCKET_IFNAME".to_owned(), name)));
    base
}

fn interface_of(address: &str) -> Option<String> {
    let own: Vec<_> = std::net::ToSocketAddrs::to_socket_addrs(&(address, 0))
        .ok()?
        .collect();
    let mut all = if_addrs::get_if_addrs().ok()?.into_iter();
    let found = all.find(|one| !one.is_loopback() && own.iter().any(|own| own.ip() == one.ip()));
    found.map(|one| one.name)
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
