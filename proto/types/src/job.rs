//! Jobs: what a user submits, and where a job is in its life.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::resources::MAX_PORTS;
use crate::units::exact_duration;
use crate::unreleased::AS_WRITTEN_SINCE;
use crate::{
    ArraySpec, Fault, Launcher, MILLI, Needs, Origin, Resources, Setup, StartRules, TaskRules,
    TextMap, Watch, Within,
};

/// Most workers in one job; bounds a log entry and an attempt's record.
pub const MAX_WORKERS: u32 = 16_384;
/// Most groups in one job.
pub const MAX_GROUPS: usize = 32;
/// Longest name of a job, queue, group or user.
pub const MAX_NAME_LEN: usize = 128;
/// Most bytes of commands, environment and labels together; keeps entries small.
pub const MAX_TEXT_BYTES: usize = 24 * 1024;
/// Most arguments of one command, and most GPU types of one group.
pub const MAX_ITEMS: usize = 1024;
/// Longest time that a task may take to stop: an eviction, a drain or a cancel waits for it.
pub const MAX_GRACE_MS: u64 = 3_600_000;

/// In a command: [`CheckpointSpec::resume`] if there is a checkpoint, and nothing otherwise.
pub const RESUME: &str = "{resume}";
/// In [`CheckpointSpec::resume`]: the checkpoint.
pub const RESUME_PATH: &str = "{path}";
/// In [`CheckpointSpec::resume`]: the checkpoint's step.
pub const RESUME_STEP: &str = "{step}";

/// What happens to an attempt when a node that holds part of it is lost.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LostNodeRule {
    /// A new epoch starts elsewhere once that is cheaper than waiting; an isolated older copy is stopped on contact.
    #[default]
    Restart,
    /// The node stops its tasks after its lease; a new epoch starts after lease plus margin.
    Fence,
    /// Nothing restarts until the node returns or an operator fences it.
    Wait,
}

/// A group of identical workers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupSpec {
    /// Name, unique in the job.
    pub name: String,
    /// Program and arguments, as the user wrote them; each worker runs it. Empty for workers that only serve under a launcher.
    pub command: Vec<String>,
    /// Fewest workers that make sense.
    pub min_workers: u32,
    /// Most workers that help; more than `min_workers` makes the group elastic.
    pub max_workers: u32,
    /// All workers start together or none does.
    pub gang: bool,
    /// What each worker needs.
    pub resources: Resources,
    /// Labels that a node must have.
    pub node_labels: BTreeMap<String, String>,
    /// Names of the nodes that will do; any if empty.
    #[serde(default)]
    pub nodes: Vec<String>,
    /// Names of nodes that will not do.
    #[serde(default)]
    pub exclude_nodes: Vec<String>,
    /// How near its tasks must be.
    #[serde(default)]
    pub within: Option<Within>,
    /// Which nodes take it at all.
    #[serde(default)]
    pub needs: Needs,
    /// Nodes and tasks, from which the leader derives the workers and their resources.
    #[serde(default)]
    pub layout: Option<Arc<crate::Layout>>,
    /// The only numbers of workers that the program supports, ascending; any if empty.
    #[serde(default)]
    pub sizes: Vec<u32>,
    /// Its own launcher, variables, world and checks.
    #[serde(default)]
    pub role: Option<Arc<crate::RoleSpec>>,
}

impl Default for GroupSpec {
    /// One worker that needs nothing and runs nothing.
    fn default() -> Self {
        Self {
            name: "worker".into(),
            command: Vec::new(),
            min_workers: 1,
            max_workers: 1,
            gang: true,
            resources: Resources::default(),
            node_labels: BTreeMap::new(),
            nodes: Vec::new(),
            exclude_nodes: Vec::new(),
            within: None,
            needs: Needs::default(),
            layout: None,
            sizes: Vec::new(),
            role: None,
        }
    }
}

/// When and how often a job is started again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestartSpec {
    /// Restarts after failures before the job fails. Evictions and start-up faults of a node do not count.
    pub max_restarts: u32,
    /// Pause before the second restart after a failure (the first has none); doubles each time up to 32 times.
    pub backoff_ms: u64,
    /// What to do when a node is lost.
    pub on_lost_node: LostNodeRule,
    /// Ends an attempt that has made no step for so long.
    #[serde(default)]
    pub hang_timeout_ms: Option<u64>,
    /// False leaves the job alone when a rank slows it down; that is told all the same.
    #[serde(default)]
    pub cure_slow: Option<bool>,
    /// True starts the job again after its time limit, from what it has saved meanwhile.
    #[serde(default)]
    pub after_time_limit: Option<bool>,
    /// False starts every attempt cold: no process imports its libraries beforehand.
    /// Unset means true, except on real GPUs.
    #[serde(default)]
    pub standby: Option<bool>,
    /// False ends the job instead of queueing it again after an eviction or the loss of a node.
    #[serde(default)]
    pub requeue: Option<bool>,
    /// Lets Berth move the running job to a faster GPU model, on which floating-point results can differ.
    #[serde(default)]
    pub change_gpu_type: bool,
}

impl Default for RestartSpec {
    fn default() -> Self {
        Self {
            max_restarts: 3,
            backoff_ms: 1_000,
            on_lost_node: LostNodeRule::Restart,
            hang_timeout_ms: None,
            cure_slow: None,
            after_time_limit: None,
            standby: None,
            requeue: None,
            change_gpu_type: false,
        }
    }
}

/// Where checkpoints go.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointSpec {
    /// Directory that every node can reach; each epoch writes below it. Empty: the cluster's default.
    pub dir: String,
    /// How many checkpoints to keep.
    pub keep: u32,
    /// Pins the time between two checkpoints, which is the cluster's to choose otherwise.
    #[serde(default)]
    pub every_ms: Option<u64>,
    /// How long the job may save before it is moved; a time that suits its last checkpoints if `None`.
    #[serde(default)]
    pub grace_ms: Option<u64>,
    /// On how many other nodes each checkpoint is copied.
    #[serde(default)]
    pub copies: Option<u32>,
    /// Checkpoints that the program writes by itself.
    #[serde(default)]
    pub watch: Option<Arc<Watch>>,
    /// Arguments that [`RESUME`] in a command stands for if there is a checkpoint. In them, [`RESUME_PATH`] is where it lies.
    #[serde(default)]
    pub resume: Vec<String>,
    /// Checkpoints of ended jobs that it goes on from.
    #[serde(default)]
    pub inherits: Option<Arc<crate::inheritance::Inheritance>>,
}

impl Default for CheckpointSpec {
    fn default() -> Self {
        Self {
            dir: String::new(),
            keep: 3,
            every_ms: None,
            grace_ms: None,
            copies: None,
            watch: None,
            resume: Vec::new(),
            inherits: None,
        }
    }
}

/// What a user submits.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobSpec {
    /// Name, for people.
    pub name: String,
    /// Who submits.
    pub user: String,
    /// Queue.
    pub queue: String,
    /// Higher goes first within the cluster; ties by arrival.
    pub priority: i32,
    /// Workers.
    pub groups: Vec<GroupSpec>,
    /// Environment for every task.
    pub env: BTreeMap<String, String>,
    /// Working directory of every task; a scratch directory per task if empty.
    pub work_dir: String,
    /// Checkpoints.
    pub checkpoint: CheckpointSpec,
    /// Restarts.
    pub restart: RestartSpec,
    /// Longest time an attempt may run; none if 0.
    pub time_limit_ms: u64,
    /// How long the job is expected to run; 0 if unknown. Used by `srtf` and for backfill.
    pub expected_ms: u64,
    /// Time between asking a task to stop and killing it.
    pub grace_ms: u64,
    /// Start in the next round or be rejected, instead of waiting.
    pub start_now: bool,
    /// Free-form labels.
    pub labels: TextMap,
    /// True lets tasks that take much longer than the others have a second copy; the first result counts.
    #[serde(default)]
    pub speculation: Option<bool>,
    /// Its elements, if it is an array.
    #[serde(default)]
    pub array: Option<Box<ArraySpec>>,
    /// What must have happened before it starts.
    #[serde(default)]
    pub starts: StartRules,
    /// Name of the group whose end is the job's end; without one, all groups end by themselves.
    #[serde(default)]
    pub ends_with: Option<String>,
    /// What its tasks are told and sent.
    #[serde(default)]
    pub tasks: TaskRules,
    /// What is set up around its processes.
    #[serde(default)]
    pub setup: Option<Arc<Setup>>,
    /// Starts a framework around the commands.
    #[serde(default)]
    pub launcher: Option<Arc<Launcher>>,
    /// Where and how it was submitted.
    #[serde(default)]
    pub origin: Option<Arc<Origin>>,
    /// Where its dashboard listens: the n-th of its first worker's own ports, from 1, or a port if it has fewer.
    #[serde(default)]
    pub dashboard: Option<u16>,
    /// Whether its GPUs may be another job's at the same time, while both leave them mostly idle; its queue says if `None`.
    #[serde(default)]
    pub share_gpus: Option<bool>,
    /// Makes it a service. Its replicas have it, too.
    #[serde(default)]
    pub service: Option<Arc<crate::ServiceSpec>>,
    /// What its owner is told of it; what they have asked for all their jobs if `None`.
    #[serde(default)]
    pub notify: Option<Arc<crate::notifications::Notify>>,
    /// Whether Berth may resize it unasked, as by lending it idle GPUs; only if it can regroup if `None`.
    #[serde(default)]
    pub borrow: Option<bool>,
    /// What its gradients are compressed with.
    #[serde(default)]
    pub gradient_compression: Option<crate::Compression>,
    /// Makes it a job of Slurm's kind.
    #[serde(default)]
    pub batch: Option<Arc<crate::Batch>>,
    /// Account, reservation and other names.
    #[serde(default)]
    pub booking: Option<Arc<crate::Booking>>,
    /// Makes its tasks pods of Kubernetes.
    #[serde(default)]
    pub pods: Option<Arc<crate::pods::Pods>>,
    /// With `false`, Berth never stops it for speed. A higher priority, a quota or a drain still can.
    #[serde(default)]
    pub preemptible: Option<bool>,
    /// What was submitted, if masters have put the nodes or defaults of a queue into the fields above. No caller sets it.
    #[serde(default)]
    pub requested: Option<Arc<crate::Requested>>,
    /// What masters have verified about its submitter.
    #[serde(default)]
    pub clearance: Option<Arc<crate::Clearance>>,
}

impl Default for JobSpec {
    fn default() -> Self {
        Self {
            name: String::new(),
            user: String::new(),
            queue: crate::DEFAULT_QUEUE.into(),
            priority: 0,
            groups: Vec::new(),
            env: BTreeMap::new(),
            work_dir: String::new(),
            checkpoint: CheckpointSpec::default(),
            restart: RestartSpec::default(),
            time_limit_ms: 0,
            expected_ms: 0,
            grace_ms: 10_000,
            start_now: false,
            labels: TextMap::default(),
            speculation: None,
            array: None,
            starts: StartRules::default(),
            ends_with: None,
            tasks: TaskRules::default(),
            setup: None,
            launcher: None,
            origin: None,
            dashboard: None,
            share_gpus: None,
            service: None,
            notify: None,
            borrow: None,
            gradient_compression: None,
            batch: None,
            booking: None,
            pods: None,
            preemptible: None,
            requested: None,
            clearance: None,
        }
    }
}

/// How a job ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// Every task of one attempt exited 0.
    Completed,
    /// Out of restarts; the last code.
    Failed {
        /// Exit code, 128+n for signal n, -1 if it could not start.
        code: i32,
    },
    /// Cancelled by a user.
    Cancelled,
    /// Ran longer than its limit.
    TimedOut,
    /// A node was lost and no restart was left.
    NodeLost,
    /// Asked to start now or be rejected, and could not.
    Rejected,
}

impl Outcome {
    /// The kind of the event that tells of it, and its verb.
    pub fn event(self) -> (&'static str, &'static str) {
        match self {
            Self::Completed => ("job.finished", "completed"),
            Self::Failed { .. } | Self::NodeLost => ("job.failed", "failed"),
            Self::Cancelled => ("job.cancelled", "is over"),
            Self::TimedOut => ("job.timed_out", "is over"),
            Self::Rejected => ("job.rejected", "was rejected"),
        }
    }
}

/// Where a job is in its life; derived from the replicated record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum JobState {
    /// Waits for resources (or for its back-off).
    #[default]
    Pending,
    /// Placed; its tasks are being started.
    Starting,
    /// All its tasks run.
    Running,
    /// Its tasks are being stopped.
    Stopping,
    /// Waits for a lost node to be fenced or to return.
    Fencing,
    /// Ended well.
    Completed,
    /// Ended badly.
    Failed,
    /// Cancelled.
    Cancelled,
    /// Ended by its time limit.
    TimedOut,
}

impl JobState {
    /// Those of jobs that hold something.
    pub const PLACED: [Self; 4] = [Self::Running, Self::Starting, Self::Stopping, Self::Fencing];
    /// Those of jobs that are over.
    pub const OVER: [Self; 4] = [
        Self::Completed,
        Self::Failed,
        Self::Cancelled,
        Self::TimedOut,
    ];

    /// True if nothing can change any more.
    pub fn is_final(self) -> bool {
        Self::OVER.contains(&self)
    }
}

impl JobSpec {
    /// Fewest workers over all groups.
    pub fn min_workers(&self) -> u32 {
        self.groups
            .iter()
            .fold(0, |n, g| g.min_workers.saturating_add(n))
    }

    /// Fewest thousandths of GPUs over all groups.
    pub fn min_milligpu(&self) -> u64 {
        let groups = self.groups.iter();
        groups
            .map(|g| u64::from(g.min_workers) * g.resources.charged_milligpu())
            .fold(0, u64::saturating_add)
    }

    /// Every fault of the spec by itself (whether it fits any node is the cluster's to say). Empty if it is sound.
    pub fn faults(&self) -> Vec<Fault> {
        self.faults_at(u32::MAX)
    }

    /// The faults for which a cluster of this version refuses it. All masters of that version must agree on them, so a rule or
    /// limit only ever changes with a new version: a test holds what each one refuses.
    pub fn faults_at(&self, version: u32) -> Vec<Fault> {
        let mut faults = Vec::new();
        match &self.batch {
            // Scripts name their jobs after models and directories.
            Some(batch) => {
                let most = match version < crate::job_rules::RELEASE_0_3 {
                    true => MAX_NAME_LEN,
                    false => crate::slurm_job::MAX_NOTE_BYTES,
                };
                name_faults_up_to("name", &self.name.replace('/', "_"), most, &mut faults);
                batch.faults(self, &mut faults);
            }
            None => name_faults("name", &self.name, &mut faults),
        }
        if let Some(booking) = &self.booking {
            booking.faults(&mut faults);
        }
        if let Some(pods) = &self.pods {
            pods.faults(self, &mut faults);
        } else if self.has_slices() {
            faults.push(Fault::new(
                "slice_milligpu",
                "only pods have GPU slices",
                "request a share of a GPU with `milligpu`",
            ));
        }
        name_faults("queue", &self.queue, &mut faults);
        name_faults("user", &self.user, &mut faults);
        let as_written = version >= AS_WRITTEN_SINCE;
        self.group_faults(as_written && self.has_head(), &mut faults);
        self.text_faults(as_written, &mut faults);
        if as_written {
            self.start_faults(&mut faults);
        }
        self.setting_faults(&mut faults);
        self.order_faults(&mut faults);
        self.role_faults(&mut faults);
        if let Some(service) = &self.service {
            service.faults(self, &mut faults);
        }
        let of_notify = self.notify.iter().flat_map(|notify| notify.faults(true));
        faults.extend(of_notify.map(|fault| fault.within("notify")));
        if let Some(setup) = &self.setup {
            setup.faults(self, as_written, &mut faults);
        }
        if self.checkpoint.keep == 0 {
            let hint = "keep at least 1";
            faults.push(Fault::new("checkpoint.keep", "0 checkpoints", hint));
        }
        if self.grace_ms > MAX_GRACE_MS {
            let what = format!("{} is too long", exact_duration(self.grace_ms));
            let hint = format!("at most {}", exact_duration(MAX_GRACE_MS));
            faults.push(Fault::new("grace", what, hint));
        }
        faults
    }

    /// What is wrong with the settings that say how its commands start.
    fn start_faults(&self, faults: &mut Vec<Fault>) {
        if let Some(launcher) = &self.launcher {
            launcher.faults(self, faults);
        }
        if let Some(origin) = &self.origin {
            origin.faults(faults);
        }
        if let Some(watch) = &self.checkpoint.watch {
            watch.faults(faults);
            // With that value, tasks find the part of the Python package that saves on request.
            if let Some(other) = self.env.get("BERTH_PROGRESS").filter(|v| *v != "auto") {
                let what = format!("given beside env.BERTH_PROGRESS = {other:?}");
                let hint = "drop that variable, or set it to \"auto\"";
                faults.push(Fault::new("checkpoint.watch", what, hint));
            }
        }
        if self.dashboard == Some(0) {
            let hint = "a port, or 1 for the first of the worker's own ports";
            faults.push(Fault::new("dashboard", "0 is no port", hint));
        }
    }

    /// What is wrong with arrays, dependencies and ends.
    fn order_faults(&self, faults: &mut Vec<Fault>) {
        if let Some(array) = &self.array {
            array.faults(faults);
            if self.start_now {
                let hint = "drop one of them";
                faults.push(Fault::new(
                    "start_now",
                    "array elements start as resources become free",
                    hint,
                ));
            }
        }
        self.starts.faults(self.array.is_some(), faults);
        let of_name = |name: &String| self.groups.iter().any(|group| group.name == *name);
        if let Some(name) = self.ends_with.as_ref().filter(|name| !of_name(name)) {
            let what = format!("no group is named `{}`", name.escape_debug());
            let names: Vec<&str> = self
                .groups
                .iter()
                .map(|group| group.name.as_str())
                .collect();
            let hint = format!("the job has {}", names.join(", "));
            faults.push(Fault::new("ends_with", what, hint));
        }
        if self.tasks.allocation {
            let several =
                (self.groups.len() > 1 && self.batch.is_none()) || self.ends_with.is_some();
            if several || self.groups.iter().any(|group| !group.gang) {
                let what = "an allocation has one group of workers, which start together";
                let hint = "drop `groups`, `ends_with` and `gang`, or `allocation`";
                faults.push(Fault::new("allocation", what, hint));
            }
        }
        if let Some(signal) = self.tasks.signal {
            if self.batch.is_some() {
                // As under Slurm; the leader makes it fit the limit that the job gets.
            } else if self.time_limit_ms == 0 {
                let hint = "add time_limit";
                faults.push(Fault::new("signal", "there is no time limit", hint));
            } else if signal.before_ms >= self.time_limit_ms {
                let what = format!(
                    "{} before a limit of {}",
                    exact_duration(signal.before_ms),
                    exact_duration(self.time_limit_ms)
                );
                faults.push(Fault::new("signal", what, "less time before the limit"));
            }
            if !(1..=64).contains(&signal.signal) {
                let what = format!("signal {} does not exist", signal.signal);
                faults.push(Fault::new("signal", what, "a name such as USR1"));
            }
        }
        if self.restart.after_time_limit == Some(true) && self.time_limit_ms == 0 {
            let hint = "add time_limit";
            let field = "restart.after_time_limit";
            faults.push(Fault::new(field, "there is no time limit", hint));
        }
    }

    fn group_faults(&self, may_serve: bool, faults: &mut Vec<Fault>) {
        if self.groups.is_empty() {
            let hint = "add [[groups]] with a command";
            faults.push(Fault::new("groups", "no group of workers", hint));
        }
        if self.groups.len() > MAX_GROUPS {
            let what = format!("{} groups", self.groups.len());
            faults.push(Fault::new("groups", what, format!("at most {MAX_GROUPS}")));
            return;
        }
        for (i, group) in self.groups.iter().enumerate() {
            let may_serve = group.has_head() || may_serve && !group.has_own_world();
            group.faults(format_args!("groups[{i}]"), may_serve, faults);
            if self.groups[..i].iter().any(|g| g.name == group.name) {
                let what = format!(
                    "another group is named `{}`, too",
                    group.name.escape_debug()
                );
                let field = format!("groups[{i}].name");
                faults.push(Fault::new(field, what, "give each group a name of its own"));
            }
        }
        let most = self
            .groups
            .iter()
            .fold(0u64, |n, g| n + u64::from(g.max_workers));
        if most > u64::from(MAX_WORKERS) {
            let what = format!("{most} workers in all");
            faults.push(Fault::new("groups", what, format!("at most {MAX_WORKERS}")));
        }
    }

    fn text_faults(&self, has_placeholders: bool, faults: &mut Vec<Fault>) {
        if self.text_bytes() > MAX_TEXT_BYTES {
            let what = format!("commands, env and labels take {} bytes", self.text_bytes());
            let hint = format!("at most {MAX_TEXT_BYTES}; put large data into files");
            faults.push(Fault::new("env", what, hint));
        }
        env_faults(&self.env, faults);
        let directories = [
            ("work_dir", &self.work_dir),
            ("checkpoint.dir", &self.checkpoint.dir),
        ];
        for (field, directory) in directories {
            // Whether a placeholder stands for an absolute path is checked with its values.
            let is_open = has_placeholders && directory.starts_with(['{', '$']);
            if !directory.is_empty() && !directory.starts_with('/') && !is_open {
                let what = format!("`{}` is not absolute", directory.escape_debug());
                faults.push(Fault::new(field, what, "start with `/`"));
            }
            if directory.contains('\0') {
                faults.push(Fault::new(field, "contains a NUL byte", "remove it"));
            }
        }
    }

    /// Bytes of free text, which is what makes a spec large.
    pub fn text_bytes(&self) -> usize {
        let map =
            |m: &BTreeMap<String, String>| m.iter().map(|(k, v)| k.len() + v.len()).sum::<usize>();
        let groups: usize = self
            .groups
            .iter()
            .map(|g| {
                let types: usize = g.resources.gpu_types.iter().map(String::len).sum();
                let nodes = g.nodes.iter().chain(&g.exclude_nodes);
                let nodes: usize = nodes.map(String::len).sum();
                let command = g.command.iter().map(String::len).sum::<usize>();
                let role = g.role.as_deref().map_or(0, crate::RoleSpec::text_bytes);
                command + map(&g.node_labels) + types + nodes + role
            })
            .sum();
        groups
            + map(&self.env)
            + self
                .labels
                .iter()
                .map(|(k, v)| k.len() + v.len())
                .sum::<usize>()
            + self.work_dir.len()
            + self.checkpoint.dir.len()
            + (self.checkpoint.resume.iter().map(|word| word.len() + 1)).sum::<usize>()
            + self.starts.workflow.len()
            + self.setup.as_deref().map_or(0, Setup::text_bytes)
            + self.array.as_deref().map_or(0, ArraySpec::text_bytes)
            + (self.origin.as_ref()).map_or(0, |origin| origin.directory.len())
            + (self.checkpoint.watch.as_ref()).map_or(0, |w| w.pattern.len() + w.complete.len())
    }
}

impl GroupSpec {
    fn faults(&self, at: impl Display + Copy, may_serve: bool, faults: &mut Vec<Fault>) {
        name_faults_up_to(format_args!("{at}.name"), &self.name, MAX_NAME_LEN, faults);
        if self.command.first().map_or(!may_serve, String::is_empty) {
            faults.push(Fault::new(
                format!("{at}.command"),
                "no program",
                "give a list such as [\"python3\", \"train.py\"]",
            ));
        }
        if self.command.iter().any(|c| c.contains('\0')) {
            faults.push(Fault::new(
                format!("{at}.command"),
                "contains a NUL byte",
                "remove it",
            ));
        }
        let items = [
            ("command", self.command.len()),
            ("resources.gpu_types", self.resources.gpu_types.len()),
            ("nodes", self.nodes.len()),
            ("exclude_nodes", self.exclude_nodes.len()),
        ];
        for (field, count) in items {
            if count > MAX_ITEMS {
                let what = format!("{count} items");
                let hint = format!("at most {MAX_ITEMS}");
                faults.push(Fault::new(format!("{at}.{field}"), what, hint));
            }
        }
        if self.resources.ports > MAX_PORTS {
            let what = format!("{} ports", self.resources.ports);
            let hint = format!("at most {MAX_PORTS}");
            faults.push(Fault::new(format!("{at}.resources.ports"), what, hint));
        }
        if !self.resources.counted.is_empty() {
            let field = format!("{at}.resources.custom_resources");
            self.resources.counted.faults(&field, faults);
        }
        self.size_faults(at, faults);
        if let Some(layout) = &self.layout {
            layout.faults(&at.to_string(), faults);
        }
        let milligpu = self.resources.milligpu;
        if milligpu > MILLI && !milligpu.is_multiple_of(MILLI) {
            let what = format!("{} GPUs", f64::from(milligpu) / f64::from(MILLI));
            faults.push(Fault::new(
                format!("{at}.resources.gpus"),
                what,
                "a whole number, or a fraction below 1",
            ));
        }
        if milligpu == 0
            && self
                .layout
                .as_ref()
                .is_none_or(|own| own.share(1).gpus == 0)
            && (!self.resources.gpu_types.is_empty() || self.resources.gpu_mem_bytes > 0)
        {
            let hint = "add gpus = 1, or drop gpu_types and gpu_memory";
            faults.push(Fault::new(
                format!("{at}.resources.gpus"),
                "the kind of GPU is given, but no number of GPUs",
                hint,
            ));
        }
    }
}

pub(crate) fn env_faults(env: &BTreeMap<String, String>, faults: &mut Vec<Fault>) {
    for key in env.keys() {
        if key.is_empty() || key.contains(['=', '\0']) {
            let what = format!("`{}` is no variable name", key.escape_debug());
            let hint = "use letters, digits and `_`";
            faults.push(Fault::new("env", what, hint));
        }
    }
    if env.values().any(|v| v.contains('\0')) {
        faults.push(Fault::new(
            "env",
            "a value contains a NUL byte",
            "remove it",
        ));
    }
}

/// What is wrong with the name of a job, queue, group or user.
pub fn name_faults(field: &str, name: &str, faults: &mut Vec<Fault>) {
    name_faults_up_to(field, name, MAX_NAME_LEN, faults);
}

fn name_faults_up_to(field: impl Display, name: &str, most: usize, faults: &mut Vec<Fault>) {
    if name.is_empty() {
        faults.push(Fault::new(field.to_string(), "empty", "give a name"));
    } else if name.len() > most {
        faults.push(Fault::new(
            field.to_string(),
            format!("{} bytes long", name.len()),
            format!("at most {most}"),
        ));
    } else if name == "." || name == ".." || name.chars().any(|c| c.is_control() || c == '/') {
        let what = match name.contains('/') {
            true => format!("`{}` contains `/`", name.escape_debug()),
            false => format!("`{}` is no name", name.escape_debug()),
        };
        let hint = "use letters, digits, `-`, `_` and `.`";
        faults.push(Fault::new(field.to_string(), what, hint));
    }
}
