//! A small language for lifecycles: one command a line, with `key=value` options.
//!
//! ```text
//! at MS | +MS                                   the leader's clock
//! node NAME gpus=4 model=a100 gpu_mem=40 cpu=16 mem=64 ports=100 inc=1 label=k:v rack=NAME services=yes
//! submit NAME workers=2 | workers=1..4 gpus=1 (or 0.5) cpu=1 mem=1 types=a100,h100 gpu_mem=40 label=k:v prio=0
//!        array=0-9%2 after=JOB:ok,JOB:any unmet=hold single=yes begin=MS hold=yes ends_with=GROUP ports=N nodes=n1,n2
//!        within=rack again=yes (after its time limit) signal=MS (before it) per_node=N max_failures=N watch=yes share=no
//!        queue=NAME gang=no restarts=3 backoff=1000 rule=fence limit=0 keep=3 now=yes key=NUMBER key_at=MS also=GROUP:WORKERS
//! start JOB[@EPOCH] NODE:GPU,GPU … beside=JOB   several with `then`; `evict JOB[@EPOCH] WHY` before makes a reservation
//! running JOB[@EPOCH] [RANK …]                  all ranks if none is named
//! exit JOB[@EPOCH] CODE [RANK …] [why=TEXT]     node_fault=yes for a start that the node could not do; node=NAME;
//!                                               ago=MS if it ended so long before
//! lost NODE | fence NODE [operator=yes] | drain NODE [evict=yes] | undrain NODE
//! reboot NODE at_once=1 evict=yes cancel=yes | vacate NODE | remove NODE | warn NODE GPU why=TEXT
//! reboots unfit=NODE                            the steps that a leader would propose
//! xid NODE GPU NUMBER | out NODE GPU lost | back NODE GPU | sign NODE GPU POINTS | forecast NODE GPU PER_MILLE
//! occupied NODE GPU why=TEXT                    by something that is no task, until `back`
//! quarantine NODE [GPU] why=TEXT | return NODE [GPU] | review NODE [GPU] | tested NODE [GPU] pass=yes
//! queue NAME quota=0 weight=1 limit=N           what is named; `queue NAME deleted` drops its rules
//!        time_limit=MS max_priority=N users=ann,bob idle=MS share=user|all
//! order JOB hold|release|requeue|requeue-held|limit N|cancel INDICES|time MS [admin=yes]
//! fresh JOB[@EPOCH]                             its program has not read its checkpoint
//! cancel JOB | expire JOB[@EPOCH] | reject JOB
//! checkpoint JOB[@EPOCH] STEP save=MS bytes=N | damaged JOB@EPOCH STEP | progress JOB[@EPOCH] STEP step_us=N
//! store NODE ADDRESS                            where others fetch checkpoints from it
//! copy JOB[@EPOCH] STEP NODE written|copied|lost
//! speculate JOB[@EPOCH] RANK NODE:GPU|stop      `submit … speculation=yes` asks for it
//! used JOB[@EPOCH] idle=MS                      ten seconds of readings, after which a GPU has been idle for so long
//! ready JOB … | unready JOB | dead JOB          what checks say of replicas; `submit … replicas=1-3 update=in-place` makes a service
//! want JOB N | routes                           the scaler's word; the replicas that get requests
//! show                                          the state in short
//! ledger JOB                                    what it held, in GPU-milliseconds
//! repeat N LINE ; LINE …                        N times, and what the last time printed
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_state::apply::{CommandResult, apply};
use berth_state::command::{CLUSTER_VERSION, JobOrder, NodeOrder};
use berth_state::{
    Bundle, Command, CopyNote, Eviction, PaceNote, SpeculationChange, SpeculationOrder, Start,
    State,
};
use berth_types::{
    ArraySpec, CheckpointKey, CheckpointRecord, Dependency, Drain, Epoch, Evidence, Finding,
    GpuShare, HealthOrder, JobChange, JobId, JobSpec, Ledger, LimitSignal, LostNodeRule,
    NodeChange, NodeId, Outage, Progress, QueueChange, Rank, Sharing, Sign, TaskExit,
    TaskInventory, TaskKey, TaskPhase, TaskPlacement, Unmet, Watch, When, Within,
};

use crate::make::{self, GIB};
use crate::script_args::Words;

pub(crate) struct Script {
    pub(crate) state: State,
    now_ms: u64,
    keys: u64,
    /// Ledgers of jobs that are over.
    ledgers: BTreeMap<JobId, Ledger>,
}

impl Script {
    pub(crate) fn new() -> Self {
        Self {
            state: State {
                cluster_version: CLUSTER_VERSION,
                ..State::new()
            },
            now_ms: 1_000_000,
            keys: 0,
            ledgers: BTreeMap::new(),
        }
    }

    /// Carries out one line and tells what it did.
    pub(crate) fn line(&mut self, line: &str) -> String {
        let words = Words::of(line);
        let first = words.words[0];
        match first {
            "show" => return self.show(),
            "ledger" => return self.ledger(JobId(words.words[1].parse().expect("a job"))),
            "routes" => return crate::services::routes(&self.state),
            "ready" if words.words.len() > 2 => {
                return words.words[1..]
                    .iter()
                    .map(|job| self.line(&format!("ready {job}")))
                    .collect();
            }
            "repeat" => return self.repeat(line),
            "at" => {
                self.now_ms = words.words[1].parse().expect("a time");
                return String::new();
            }
            _ => {}
        }
        if let Some(ms) = first.strip_prefix('+') {
            self.now_ms += ms.parse::<u64>().expect("milliseconds");
            return String::new();
        }
        let commands = match first {
            "reboots" => self.reboots(&words),
            _ => vec![self.command(line, &words)],
        };
        self.apply(line, commands)
    }

    fn reboots(&self, words: &Words<'_>) -> Vec<Command> {
        let unfit = words.options.get("unfit").map(|name| self.node_id(name));
        let steps = berth_state::reboot::due(&self.state, |node| Some(node) != unfit);
        let command = |(node, order)| Command::OrderNode(node, order);
        steps.into_iter().map(command).collect()
    }

    pub(crate) fn apply(&mut self, line: &str, commands: Vec<Command>) -> String {
        let entry = make::entry(self.now_ms, commands);
        let applied = apply(&mut self.state, 1, &entry);
        let mut out = String::new();
        for result in &applied.results {
            match result {
                CommandResult::Done => {}
                CommandResult::Submitted {
                    duplicate: true,
                    job,
                } => {
                    out += &format!("job {job}, as before\n");
                }
                CommandResult::Submitted { .. } | CommandResult::CertificateIssued { .. } => {}
                CommandResult::Rejected(why) => out += &format!("refused: {why}\n"),
                CommandResult::Bundles(bundles) => {
                    for why in bundles.iter().filter_map(|b| b.as_ref().err()) {
                        out += &format!("refused: {why}\n");
                    }
                }
            }
        }
        for event in &applied.events {
            out += &format!("{}: {}\n", event.kind, event.text);
        }
        for over in &applied.finished {
            let ledger = over.ledger.expect("this cluster keeps one");
            self.ledgers.insert(over.job.id, ledger);
        }
        if let Err(violations) = self.state.check() {
            panic!("after `{line}`: {violations:#?}");
        }
        out
    }

    fn repeat(&mut self, line: &str) -> String {
        let mut parts = line.splitn(3, ' ').skip(1);
        let times: u32 = parts.next().and_then(|n| n.parse().ok()).expect("a number");
        let lines = parts.next().expect("lines");
        let mut last = String::new();
        for _ in 0..times {
            last = lines.split(" ; ").map(|line| self.line(line)).collect();
        }
        last
    }

    fn command(&mut self, line: &str, words: &Words<'_>) -> Command {
        match words.words[0] {
            "node" => self.node(words),
            "submit" => self.submit(words),
            "start" | "evict" => {
                let mut bundle = Bundle {
                    evictions: Vec::new(),
                    starts: Vec::new(),
                };
                for part in line.split(" then ") {
                    let words = Words::of(part);
                    match words.words[0] {
                        "evict" => bundle.evictions.push(self.eviction(&words)),
                        _ => bundle.starts.push(self.start(&words)),
                    }
                }
                let bundles = vec![bundle];
                Command::ApplyPlan { plan: 1, bundles }
            }
            "queue" => queue(words),
            "ready" | "unready" | "dead" | "want" => {
                crate::services::order(self.job(words.words[1], 0), &words.words)
            }
            "running" | "exit" => self.tasks(words),
            "copy" | "store" => self.copies(words),
            "speculate" => self.speculate(words),
            "lost" | "fence" | "drain" | "undrain" | "reboot" | "vacate" | "remove" => {
                self.node_command(words)
            }
            "xid" | "out" | "back" | "sign" | "forecast" | "quarantine" | "return" | "review"
            | "tested" | "occupied" | "warn" => self.health(words),
            _ => self.job_command(words),
        }
    }

    fn copies(&self, words: &Words<'_>) -> Command {
        if words.words[0] == "store" {
            let note = CopyNote::Served(words.rest(2));
            let node = self.node_id(words.words[1]);
            return Command::RecordCopy { node, note };
        }
        let (job, epoch) = self.job(words.words[1], 0);
        let step = words.words[2].parse().expect("a step");
        let key = CheckpointKey { job, epoch, step };
        let node = self.node_id(words.words[3]);
        let note = match words.words[4] {
            "written" => CopyNote::Written(key),
            "copied" => CopyNote::Copied(key),
            _ => CopyNote::Lost(key),
        };
        Command::RecordCopy { node, note }
    }

    fn speculate(&self, words: &Words<'_>) -> Command {
        let (job, epoch) = self.job(words.words[1], 0);
        let rank = Rank(words.words[2].parse().expect("a rank"));
        let order = match words.words[3].split_once(':') {
            None => SpeculationChange::Stop(rank),
            Some((node, gpu)) => SpeculationChange::Start(TaskPlacement {
                rank,
                group: words.number("group", 0),
                node: self.node_id(node),
                gpus: vec![GpuShare {
                    gpu: gpu.parse().expect("a GPU"),
                    milligpu: 1000,
                }],
                slice_milligpu: 0,
            }),
        };
        let because = words.rest(4);
        Command::Speculate(SpeculationOrder {
            job,
            epoch,
            change: order,
            because,
        })
    }

    fn health(&self, words: &Words<'_>) -> Command {
        let node = self.node_id(words.words[1]);
        let gpu: Option<u16> = words.words.get(2).map(|gpu| gpu.parse().expect("a GPU"));
        let number = || words.words[3].parse::<u32>().expect("a number");
        let why = words.options.get("why").unwrap_or(&"").replace('_', " ");
        let evidence = match words.words[0] {
            "quarantine" => {
                let order = HealthOrder::Quarantine { reason: why };
                return Command::OrderHealth { node, gpu, order };
            }
            "return" => {
                let order = HealthOrder::Return;
                return Command::OrderHealth { node, gpu, order };
            }
            "review" => return Command::ReviewHealth { node, gpu },
            "xid" => Evidence::Xid {
                xid: number(),
                at_ms: words.number("seen", self.now_ms),
            },
            "out" => Evidence::Out(match words.words[3] {
                "lost" => Outage::Lost,
                "hangs" => Outage::Unresponsive,
                _ => Outage::ResetRequired,
            }),
            "back" => Evidence::Back,
            "warn" => Evidence::Warning { text: why },
            "occupied" => Evidence::Occupied { text: why },
            "sign" => Evidence::Sign {
                sign: Sign::PcieReplays,
                points: number(),
                text: "packets sent again".into(),
            },
            "forecast" => Evidence::Forecast {
                per_mille: number(),
                text: "errors grow".into(),
            },
            _ => Evidence::Checked {
                number: words.number("test", self.tests(node, gpu)),
                passed: words.yes("pass"),
                text: "looked at".into(),
            },
        };
        Command::RecordHealth {
            node,
            findings: vec![Finding { gpu, evidence }],
        }
    }

    fn tests(&self, node: NodeId, gpu: Option<u16>) -> u64 {
        let health = self.state.health.get(&node);
        health.and_then(|h| h.of(gpu)).map_or(0, |h| h.tests)
    }

    fn node(&self, words: &Words<'_>) -> Command {
        let mut spec = make::node(words.words[1], words.number("gpus", 4));
        spec.millicpu = words.milli("cpu", 16.0);
        spec.mem_bytes = words.number("mem", 64u64) * GIB;
        spec.port_count = words.number("ports", 100);
        spec.admission.abilities.services = words.yes("services");
        spec.rack = words.options.get("rack").unwrap_or(&"").to_string();
        for gpu in &mut spec.gpus {
            gpu.model = words.options.get("model").unwrap_or(&"a100").to_string();
            gpu.mem_bytes = words.number("gpu_mem", 40u64) * GIB;
        }
        if let Some((k, v)) = words.options.get("label").and_then(|l| l.split_once(':')) {
            spec.labels.insert(k.into(), v.into());
        }
        Command::RegisterNode {
            spec: Arc::new(spec),
            incarnation: words.number("inc", 1),
        }
    }

    fn submit(&mut self, words: &Words<'_>) -> Command {
        let mut spec = make::job(words.words[1], 1);
        let group = &mut spec.groups[0];
        let workers = *words.options.get("workers").unwrap_or(&"1");
        let (min, max) = workers.split_once("..").unwrap_or((workers, workers));
        group.min_workers = min.parse().expect("workers");
        group.max_workers = max.parse().expect("workers");
        group.gang = words.options.get("gang") != Some(&"no");
        group.resources.milligpu = words.milli("gpus", 1.0);
        group.resources.millicpu = words.milli("cpu", 1.0);
        group.resources.mem_bytes = words.number("mem", 1u64) * GIB;
        group.resources.gpu_mem_bytes = words.number("gpu_mem", 0u64) * GIB;
        if let Some(types) = words.options.get("types") {
            group.resources.gpu_types = types.split(',').map(String::from).collect();
        }
        if let Some((k, v)) = words.options.get("label").and_then(|l| l.split_once(':')) {
            group.node_labels.insert(k.into(), v.into());
        }
        if let Some((name, n)) = words.options.get("also").and_then(|a| a.split_once(':')) {
            spec.groups
                .push(make::group(name, n.parse().expect("workers")));
        }
        spec.queue = (*words.options.get("queue").unwrap_or(&"default")).to_owned();
        spec.priority = words.number("prio", 0);
        spec.user = (*words.options.get("user").unwrap_or(&"ann")).to_owned();
        spec.restart.max_restarts = words.number("restarts", 3);
        spec.restart.backoff_ms = words.number("backoff", 1000);
        spec.restart.on_lost_node = match words.options.get("rule") {
            Some(&"fence") => LostNodeRule::Fence,
            Some(&"wait") => LostNodeRule::Wait,
            _ => LostNodeRule::Restart,
        };
        spec.time_limit_ms = words.number("limit", 0);
        spec.checkpoint.keep = words.number("keep", 3);
        spec.start_now = words.yes("now");
        if words.yes("speculation") {
            spec.speculation = Some(true);
        }
        spec.service = (words.options.get("replicas"))
            .map(|range| crate::services::spec(range, words.options.contains_key("update")));
        order(words, &mut spec);
        self.keys += 1;
        let number = words.number("key", self.keys);
        make::submit(make::key(words.number("key_at", self.now_ms), number), spec)
    }

    /// `JOB` or `JOB@EPOCH`; without an epoch the job's newest, plus `ahead`.
    fn job(&self, text: &str, ahead: u32) -> (JobId, Epoch) {
        let (job, epoch) = text.split_once('@').unwrap_or((text, ""));
        let job = JobId(job.parse().expect("a job"));
        let newest = self.state.job(job).map_or(0, |j| j.epoch.0);
        (job, Epoch(epoch.parse().unwrap_or(newest + ahead)))
    }

    fn node_id(&self, name: &str) -> NodeId {
        self.state.node_ids.get(name).copied().unwrap_or(NodeId(99))
    }

    fn eviction(&self, words: &Words<'_>) -> Eviction {
        let (job, epoch) = self.job(words.words[1], 0);
        let reason = words.rest(2);
        Eviction {
            job,
            epoch,
            reason,
            at_checkpoint: false,
            keeps: Vec::new(),
        }
    }

    fn start(&self, words: &Words<'_>) -> Start {
        let (job, epoch) = self.job(words.words[1], 1);
        let spec = self.state.job(job).map(|j| Arc::clone(&j.spec));
        let share = spec
            .as_ref()
            .map_or(1000, |s| s.groups[0].resources.milligpu.min(1000));
        let first_group = words.number("first_group", u32::MAX);
        let placements = words.words[2..].iter().zip(0u32..).map(|(place, rank)| {
            let (node, gpus) = place.split_once(':').unwrap_or((place, ""));
            let gpus = gpus.split(',').filter(|g| !g.is_empty());
            TaskPlacement {
                rank: Rank(rank),
                group: u16::from(rank >= first_group),
                node: self.node_id(node),
                gpus: gpus
                    .map(|g| GpuShare {
                        gpu: g.parse().expect("a GPU"),
                        milligpu: words.number("share", share),
                    })
                    .collect(),
                slice_milligpu: 0,
            }
        });
        Start {
            job,
            epoch,
            placements: placements.collect(),
            master_port: words.number("port", 20_000 + (job.0 % 1000) as u16),
            because: String::new(),
            beside: Some(JobId(words.number("beside", 0))).filter(|job| job.0 > 0),
        }
    }

    fn tasks(&self, words: &Words<'_>) -> Command {
        let (job, epoch) = self.job(words.words[1], 0);
        let exits = words.words[0] == "exit";
        let ranks: Vec<u32> = words.words[2 + usize::from(exits)..]
            .iter()
            .map(|r| r.parse().expect("a rank"))
            .collect();
        let record = self.state.job(job);
        let attempt = record.and_then(|j| j.attempt.as_deref().cloned());
        let tasks = attempt.map_or(Vec::new(), |a| a.tasks);
        let ranks: Vec<u32> = if ranks.is_empty() {
            let live = tasks
                .iter()
                .filter(|t| !matches!(t.phase, TaskPhase::Ended { .. }));
            live.map(|t| t.placement.rank.0).collect()
        } else {
            ranks
        };
        let inventory = if exits {
            TaskInventory::Ended(TaskExit {
                code: words.words[2].parse().expect("a code"),
                at_ms: self.now_ms - words.number("ago", 0),
                reason: words.options.get("why").unwrap_or(&"").replace('_', " "),
                node_fault: words.yes("node_fault"),
                usage: None,
            })
        } else {
            let since_ms = self.now_ms;
            TaskInventory::Running { since_ms }
        };
        let named = words.options.get("node").map(|n| self.node_id(n));
        // Sent per node in reality; here each rank is said by the node that has it, so only one node per line counts.
        let first = ranks.first().and_then(|r| tasks.get(*r as usize));
        let node = named
            .or(first.map(|t| t.placement.node))
            .unwrap_or(NodeId(1));
        let key = |rank| TaskKey {
            job,
            epoch,
            rank: Rank(rank),
        };
        let tasks = ranks.into_iter().map(|r| (key(r), inventory.clone()));
        Command::RecordTasks {
            node,
            tasks: tasks.collect(),
        }
    }

    fn node_command(&self, words: &Words<'_>) -> Command {
        let node = self.node_id(words.words[1]);
        let change = |change| Command::OrderNode(node, NodeOrder::Change(change));
        match words.words[0] {
            "reboot" if words.yes("cancel") => change(NodeChange::CancelReboot),
            "reboot" => change(NodeChange::Reboot {
                at_once: words.number("at_once", 1),
                evict: words.yes("evict"),
            }),
            "remove" => change(NodeChange::Remove),
            "vacate" => Command::OrderNode(node, NodeOrder::Vacate),
            "lost" => Command::MarkNodeLost {
                node,
                reason: "no contact for 4 s".into(),
            },
            "fence" => Command::FenceNode {
                node,
                by_operator: words.yes("operator"),
            },
            "drain" => Command::SetDrain {
                node,
                drain: Some(Drain {
                    reason: "maintenance".into(),
                    evict: words.yes("evict"),
                }),
            },
            _ => Command::SetDrain { node, drain: None },
        }
    }

    fn job_command(&self, words: &Words<'_>) -> Command {
        let (job, epoch) = self.job(words.words[1], 0);
        let step = || words.words[2].parse::<u64>().expect("a step");
        match words.words[0] {
            "cancel" => Command::CancelJob {
                job,
                user: "bob".into(),
            },
            "used" => crate::usage::used(job, epoch, words.number("idle", 0)),
            "fresh" => Command::RecordFreshStart { job, epoch },
            "expire" => Command::ExpireAttempt { job, epoch },
            "pace" => Command::RecordPace {
                job,
                epoch,
                note: pace_note(words.words[2]),
                text: words.rest(3),
            },
            "scale" => {
                let (min, max) = words.words[2].split_once('-').expect("a range");
                Command::ScaleJob {
                    job,
                    group: 0,
                    min_workers: min.parse().expect("a number"),
                    max_workers: max.parse().expect("a number"),
                    user: "bob".into(),
                }
            }
            "order" => {
                let (change, user) = (job_change(words), "bob".into());
                Command::ChangeJob(JobOrder { job, change, user })
            }
            "reject" => Command::RejectJob {
                job,
                reason: "no GPU is free".into(),
            },
            "checkpoint" => Command::RecordCheckpoint {
                job,
                record: CheckpointRecord {
                    epoch,
                    step: step(),
                    path: format!("/ckpt/{job}/{epoch}/{}", step()),
                    bytes: words.number("bytes", 1000),
                    manifest_sha256: "ab".repeat(32),
                    save_ms: words.number("save", 5),
                },
                trains_on: false,
            },
            "damaged" => Command::RejectCheckpoint {
                job,
                epoch,
                step: step(),
                reason: "sha256 differs".into(),
            },
            "progress" => {
                let progress = Progress {
                    step: step(),
                    step_us: words
                        .options
                        .get("step_us")
                        .map(|us| us.parse().expect("µs")),
                    at_ms: self.now_ms,
                    ..Progress::default()
                };
                let progress = vec![(job, epoch, progress)];
                Command::RecordProgress { progress }
            }
            other => panic!("no command `{other}`"),
        }
    }

    fn ledger(&self, job: JobId) -> String {
        let account = self.state.accounts.get(&job).cloned().unwrap_or_default();
        let (ledger, unsaved) = match self.ledgers.get(&job) {
            Some(ledger) => (*ledger, 0),
            None if account.held.is_none() => (account.so_far(self.now_ms).0, 0),
            None => (account.so_far(self.now_ms).0, account.unsaved(self.now_ms)),
        };
        let gpu_ms = |time: u64| time as f64 / 1000.0;
        let mut out = format!("held {}:", gpu_ms(ledger.held()));
        for (class, time) in ledger.classes().filter(|(_, time)| *time > 0) {
            out += &format!(" {} {}", class.as_str(), gpu_ms(time));
        }
        if unsaved > 0 {
            out += &format!("; unsaved {}", gpu_ms(unsaved));
        }
        out + "\n"
    }

    fn show_job(&self, job: &berth_state::Job) -> String {
        let mut out = format!("job {} {:?} epoch {}", job.id, job.state(), job.epoch);
        if let Some(array) = &job.array {
            let (left, live, placed) = (array.left, array.live, array.placed);
            out += &format!(" array {left} to come, {live} live, {placed} placed");
        }
        if let Some(hold) = &job.hold {
            out += &format!(" held ({:?})", hold.cause);
        }
        for after in &job.waits_for {
            out += &format!(" after {}:{}", after.job, after.when.name());
        }
        if job.not_before_ms > self.state.time_ms {
            out += &format!(" not before {}", job.not_before_ms);
        }
        if job.restarts > 0 {
            out += &format!(" restarts {}", job.restarts);
        }
        if let Some(attempt) = &job.attempt {
            let ended = |p| matches!(p, TaskPhase::Ended { .. });
            let live = attempt.tasks.iter().filter(|t| !ended(t.phase)).count();
            out += &format!(" tasks {live}/{}", attempt.tasks.len());
        }
        if let Some(step) = job.checkpoints.first().map(|c| c.step) {
            out += &format!(" newest checkpoint {step} of {}", job.checkpoints.len());
        }
        out.push('\n');
        for (key, copies) in self.state.copies_of(job.id) {
            let on: Vec<&str> = copies
                .holders()
                .map(|n| self.state.nodes[&n].name())
                .collect();
            out += &format!("  {}@{} on {}\n", key.step, key.epoch, on.join(" "));
        }
        out
    }

    fn show(&self) -> String {
        let mut out = format!("time {}\n", self.state.time_ms);
        for job in self.state.jobs.values() {
            out += &self.show_job(job);
        }
        let queue: Vec<String> = self
            .state
            .pending
            .iter()
            .map(|k| k.job.to_string())
            .collect();
        if !queue.is_empty() {
            out += &format!("queue {}\n", queue.join(" "));
        }
        for node in self.state.nodes.values() {
            let gpus: Vec<String> = node
                .gpus
                .iter()
                .map(|g| match g.reserved {
                    0 => g.milligpu.to_string(),
                    kept => format!("{}+{kept}", g.milligpu),
                })
                .collect();
            out += &format!(
                "node {} {:?} gpus {} cpu {} mem {} tasks {} ports {:?}\n",
                node.name(),
                node.state(),
                gpus.join(","),
                node.used_millicpu,
                node.used_mem_bytes / GIB,
                node.tasks(),
                node.ports.keys().collect::<Vec<_>>(),
            );
        }
        for (name, queue) in &self.state.queues {
            out += &format!("queue {name} holds {}", queue.used_milligpu);
            if queue.reserved_milligpu > 0 {
                out += &format!("+{}", queue.reserved_milligpu);
            }
            out += &format!(", had {} on average\n", queue.average_milligpu(self.now_ms));
        }
        let [completed, failed, cancelled, timed_out] = self.state.finished_by_class;
        out += &format!(
            "finished {completed} completed, {failed} failed, {cancelled} cancelled, {timed_out} timed out\n"
        );
        out
    }
}

fn job_change(words: &Words<'_>) -> JobChange {
    let number = || words.words[3].parse::<u32>().expect("a number");
    match words.words[2] {
        "hold" => JobChange::Hold,
        "release" => JobChange::Release,
        "requeue" => JobChange::Requeue { hold: false },
        "requeue-held" => JobChange::Requeue { hold: true },
        "limit" => JobChange::Limit(number()),
        "time" => JobChange::TimeLimit {
            limit_ms: number().into(),
            by_admin: words.yes("admin"),
        },
        _ => JobChange::CancelElements(words.words[3].parse().expect("indices")),
    }
}

fn pace_note(word: &str) -> PaceNote {
    match word {
        "slow" => PaceNote::Slow,
        "recovered" => PaceNote::Recovered,
        "cured" => PaceNote::Cured,
        "hangs" => PaceNote::Hangs,
        _ => PaceNote::Hung,
    }
}

/// When a job starts, where, and how it ends.
fn order(words: &Words<'_>, spec: &mut JobSpec) {
    let text = |name: &str| words.options.get(name).copied();
    if let Some(array) = text("array") {
        let (indices, limit) = array.split_once('%').unwrap_or((array, "0"));
        spec.array = Some(Box::new(ArraySpec {
            indices: indices.parse().expect("indices"),
            limit: limit.parse().expect("a limit"),
            axes: Vec::new(),
            max_failures: words.number("max_failures", 0),
            part_of: None,
        }));
    }
    let after = text("after").into_iter().flat_map(|all| all.split(','));
    spec.starts.after = after
        .map(|one| {
            let (job, when) = one.split_once(':').expect("a condition");
            let known = When::ALL.into_iter().find(|(name, _)| *name == when);
            Dependency {
                job: JobId(job.parse().expect("a job")),
                when: known.expect("a condition").1,
            }
        })
        .collect();
    if text("unmet") == Some("hold") {
        spec.starts.unmet = Unmet::Hold;
    }
    spec.starts.one_at_a_time = words.yes("single");
    spec.starts.begin_ms = words.number("begin", 0);
    spec.share_gpus = text("share").map(|answer| answer == "yes");
    spec.starts.held = words.yes("hold");
    spec.ends_with = text("ends_with").map(str::to_owned);
    spec.restart.after_time_limit = words.yes("again").then_some(true);
    spec.tasks.signal = text("signal").map(|_| LimitSignal {
        signal: 10,
        before_ms: words.number("signal", 0),
    });
    spec.checkpoint.watch = words.yes("watch").then(|| {
        Arc::new(Watch {
            pattern: "out/*.pt".into(),
            complete: String::new(),
        })
    });
    let group = &mut spec.groups[0];
    group.resources.per_node = words.number("per_node", 0);
    group.resources.ports = words.number("ports", 0);
    let nodes = text("nodes").into_iter().flat_map(|all| all.split(','));
    group.nodes = nodes.map(str::to_owned).collect();
    let within = text("within").map(|name| {
        let known = Within::ALL.into_iter().find(|(known, _)| *known == name);
        known.expect("a layer").1
    });
    group.within = within;
}

fn queue(words: &Words<'_>) -> Command {
    let name = words.words[1].to_owned();
    if words.words.get(2) == Some(&"deleted") {
        return Command::DeleteQueue { name };
    }
    let milligpu = |key| {
        words
            .options
            .get(key)
            .map(|_| u64::from(words.milli(key, 0.0)))
    };
    let text = |key| words.options.get(key);
    let change = QueueChange {
        quota_milligpu: milligpu("quota"),
        weight: words
            .options
            .get("weight")
            .map(|_| words.number("weight", 1)),
        limit_milligpu: milligpu("limit"),
        time_limit_ms: text("time_limit").map(|ms| ms.parse().expect("milliseconds")),
        max_priority: text("max_priority").map(|most| most.parse().expect("a priority")),
        users: text("users").map(|all| all.split_terminator(',').map(str::to_owned).collect()),
        idle_limit_ms: text("idle").map(|ms| ms.parse().expect("milliseconds")),
        share_gpus: text("share").map(|whom| {
            if *whom == "all" {
                Sharing::All
            } else {
                Sharing::User
            }
        }),
        ..Default::default()
    };
    Command::SetQueue { name, change }
}
