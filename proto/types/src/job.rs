//! Job specs with their validation, and the states and outcomes of jobs.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::resources::MAX_PORTS;
use crate::units::exact_duration;
use crate::unreleased::TEMPLATES_SINCE;
use crate::{
    AdmissionNeeds, ArraySpec, CheckpointWatch, JobEnvironment, LauncherSpec, MILLI, StartRules,
    SubmitContext, TaskRules, TextMap, TopologyScope, ValidationError, WorkerResources,
};

/// Maximum number of workers in one job; bounds a log entry and an attempt's record.
pub const MAX_WORKERS: u32 = 16_384;
pub const MAX_GROUPS: usize = 32;
/// Longest name of a job, queue, group or user.
pub const MAX_NAME_LEN: usize = 128;
/// Maximum total size of commands, environment and labels; keeps log entries small.
pub const MAX_TEXT_BYTES: usize = 24 * 1024;
/// Maximum length of a list, such as a command's arguments or a group's GPU types.
pub const MAX_ITEMS: usize = 1024;
/// Longest time that a task may take to stop: an eviction, a drain or a cancel waits for it.
pub const MAX_GRACE_MS: u64 = 3_600_000;

/// In a command, expands to [`CheckpointSpec::resume`] if there is a checkpoint, and to nothing otherwise.
pub const RESUME_PLACEHOLDER: &str = "{resume}";
/// In [`CheckpointSpec::resume`], expands to the checkpoint's path.
pub const PATH_PLACEHOLDER: &str = "{path}";
/// In [`CheckpointSpec::resume`], expands to the checkpoint's step.
pub const STEP_PLACEHOLDER: &str = "{step}";

/// How a job reacts to the loss of one of its nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LostNodePolicy {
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
    pub min_workers: u32,
    /// A value above `min_workers` makes the group elastic.
    pub max_workers: u32,
    /// All workers start together or none does.
    pub gang: bool,
    /// Resources per worker.
    pub resources: WorkerResources,
    /// Labels that a node must have.
    pub node_labels: BTreeMap<String, String>,
    /// Names of the allowed nodes; all nodes if empty.
    #[serde(default)]
    pub nodes: Vec<String>,
    #[serde(default)]
    pub exclude_nodes: Vec<String>,
    /// The topology domain that all tasks must share.
    #[serde(default)]
    pub within: Option<TopologyScope>,
    /// Requirements for node admission, derived by the masters.
    #[serde(default)]
    pub needs: AdmissionNeeds,
    /// A Slurm-style request, from which the leader derives the workers and their resources.
    #[serde(default)]
    pub layout: Option<Arc<crate::SlurmLayout>>,
    /// The only numbers of workers that the program supports, ascending; any if empty.
    #[serde(default)]
    pub sizes: Vec<u32>,
    /// The group's own launcher, environment, world and checks.
    #[serde(default)]
    pub role: Option<Arc<crate::RoleSpec>>,
}

impl Default for GroupSpec {
    /// One worker with no resources and no command.
    fn default() -> Self {
        Self {
            name: "worker".into(),
            command: Vec::new(),
            min_workers: 1,
            max_workers: 1,
            gang: true,
            resources: WorkerResources::default(),
            node_labels: BTreeMap::new(),
            nodes: Vec::new(),
            exclude_nodes: Vec::new(),
            within: None,
            needs: AdmissionNeeds::default(),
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
    /// Delay before the second restart after a failure (the first has none). Doubles each time, up to a factor of 32.
    pub backoff_ms: u64,
    pub on_lost_node: LostNodePolicy,
    /// Ends an attempt that makes no training step for this long.
    #[serde(default)]
    pub hang_timeout_ms: Option<u64>,
    /// `false` disables straggler mitigation. Stragglers are still reported.
    #[serde(default)]
    pub cure_slow: Option<bool>,
    /// `true` restarts the job from its newest checkpoint when it reaches its time limit.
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
            on_lost_node: LostNodePolicy::Restart,
            hang_timeout_ms: None,
            cure_slow: None,
            after_time_limit: None,
            standby: None,
            requeue: None,
            change_gpu_type: false,
        }
    }
}

/// A job's checkpoint settings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointSpec {
    /// Directory that every node can reach; each epoch writes below it. Empty: the cluster's default.
    pub dir: String,
    /// How many checkpoints to keep.
    pub keep: u32,
    /// A fixed checkpoint interval. If `None`, the cluster chooses one.
    #[serde(default)]
    pub every_ms: Option<u64>,
    /// Time allowed for a checkpoint before the job is moved. If `None`, it is derived from recent checkpoints.
    #[serde(default)]
    pub grace_ms: Option<u64>,
    /// The number of other nodes that keep a copy of each checkpoint.
    #[serde(default)]
    pub copies: Option<u32>,
    /// Checkpoints that the program writes by itself.
    #[serde(default)]
    pub watch: Option<Arc<CheckpointWatch>>,
    /// The arguments that [`RESUME_PLACEHOLDER`] expands to if there is a checkpoint. They may contain
    /// [`PATH_PLACEHOLDER`].
    #[serde(default)]
    pub resume: Vec<String>,
    /// Checkpoints of finished jobs to resume from.
    #[serde(default)]
    pub inherits: Option<Arc<crate::inheritance::CheckpointInheritance>>,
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

/// The specification of a job, as a user submits it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobSpec {
    /// Display name.
    pub name: String,
    /// The submitting user.
    pub user: String,
    pub queue: String,
    /// Higher goes first within the cluster; ties by arrival.
    pub priority: i32,
    pub groups: Vec<GroupSpec>,
    /// Environment for every task.
    pub env: BTreeMap<String, String>,
    /// Working directory of every task; a scratch directory per task if empty.
    pub work_dir: String,
    pub checkpoint: CheckpointSpec,
    pub restart: RestartSpec,
    /// Longest time an attempt may run; none if 0.
    pub time_limit_ms: u64,
    /// How long the job is expected to run; 0 if unknown. Used by `srtf` and for backfill.
    pub expected_ms: u64,
    /// Time between asking a task to stop and killing it.
    pub grace_ms: u64,
    /// Start in the next round or be rejected, instead of waiting.
    pub start_now: bool,
    pub labels: TextMap,
    /// `true` allows speculative copies of straggling tasks; the first result wins.
    #[serde(default)]
    pub speculation: Option<bool>,
    /// Set if the job is an array.
    #[serde(default)]
    pub array: Option<Box<ArraySpec>>,
    /// Conditions that must hold before the job starts.
    #[serde(default)]
    pub starts: StartRules,
    /// The group whose end also ends the job. If `None`, every group runs to completion.
    #[serde(default)]
    pub ends_with: Option<String>,
    /// GPU binding, signals and other settings for all tasks.
    #[serde(default)]
    pub tasks: TaskRules,
    /// Files, secrets, datasets and the container image.
    #[serde(default)]
    pub setup: Option<Arc<JobEnvironment>>,
    /// Starts a framework around the commands.
    #[serde(default)]
    pub launcher: Option<Arc<LauncherSpec>>,
    /// The submitter's directory, umask and terminal.
    #[serde(default)]
    pub origin: Option<Arc<SubmitContext>>,
    /// The dashboard's port: a 1-based index into the first worker's leased ports, or a port number if it has fewer
    /// ports than that.
    #[serde(default)]
    pub dashboard: Option<u16>,
    /// Whether the job may share GPUs with another while both leave them mostly idle. If `None`, the queue decides.
    #[serde(default)]
    pub share_gpus: Option<bool>,
    /// Set for a service and for its replicas.
    #[serde(default)]
    pub service: Option<Arc<crate::ServiceSpec>>,
    /// Notification settings. If `None`, the owner's subscription applies.
    #[serde(default)]
    pub notify: Option<Arc<crate::notifications::NotifySettings>>,
    /// Whether Berth may resize the job on its own, for example by lending it idle GPUs. If `None`, only a job that can
    /// regroup is resized.
    #[serde(default)]
    pub borrow: Option<bool>,
    #[serde(default)]
    pub gradient_compression: Option<crate::GradientCompression>,
    /// Set for Slurm-style jobs.
    #[serde(default)]
    pub batch: Option<Arc<crate::BatchSpec>>,
    /// Account, QOS, reservation and related attributes.
    #[serde(default, rename = "booking")]
    pub accounting: Option<Arc<crate::JobAccounting>>,
    /// Set if the tasks are Kubernetes pods.
    #[serde(default)]
    pub pods: Option<Arc<crate::pods::JobPods>>,
    /// If `false`, Berth never preempts the job as an optimisation. A higher priority, a quota or a drain still can.
    #[serde(default)]
    pub preemptible: Option<bool>,
    /// The submitted values of the fields that masters have resolved from a queue's nodes or defaults. Never set by
    /// clients.
    #[serde(default)]
    pub requested: Option<Arc<crate::OriginalRequest>>,
    /// Facts about the submitter that masters have verified.
    #[serde(default, rename = "clearance")]
    pub authorization: Option<Arc<crate::JobAuthorization>>,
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
            accounting: None,
            pods: None,
            preemptible: None,
            requested: None,
            authorization: None,
        }
    }
}

/// How a job ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Outcome")]
pub enum FinalOutcome {
    /// Every task of one attempt exited 0.
    Completed,
    /// The last attempt failed, and no restarts were left.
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
    /// The job had `start_now` and could not start.
    Rejected,
}

impl FinalOutcome {
    /// The event kind for this outcome, and the verb for the event's text.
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

/// A job's lifecycle state, derived from the replicated record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum JobState {
    /// Waits for resources (or for its back-off).
    #[default]
    Pending,
    /// Placed; its tasks are being started.
    Starting,
    /// All tasks are running.
    Running,
    /// The job's tasks are being stopped.
    Stopping,
    /// Waits for a lost node to be fenced or to return.
    Fencing,
    Completed,
    Failed,
    Cancelled,
    /// Ended by its time limit.
    TimedOut,
}

impl JobState {
    /// The states in which a job has resources allocated.
    pub const PLACED: [Self; 4] = [Self::Running, Self::Starting, Self::Stopping, Self::Fencing];
    /// The terminal states.
    pub const FINISHED: [Self; 4] = [
        Self::Completed,
        Self::Failed,
        Self::Cancelled,
        Self::TimedOut,
    ];

    pub fn is_final(self) -> bool {
        Self::FINISHED.contains(&self)
    }
}

impl JobSpec {
    /// The minimum number of workers, summed over all groups.
    pub fn min_workers(&self) -> u32 {
        self.groups
            .iter()
            .fold(0, |n, g| g.min_workers.saturating_add(n))
    }

    /// Thousandths of GPUs at the job's minimum size.
    pub fn min_milligpu(&self) -> u64 {
        let groups = self.groups.iter();
        groups
            .map(|g| u64::from(g.min_workers) * g.resources.charged_milligpu())
            .fold(0, u64::saturating_add)
    }

    /// Returns all validation errors. Does not check whether the job fits any node.
    pub fn validate(&self) -> Vec<ValidationError> {
        self.validate_for_version(u32::MAX)
    }

    /// Validates the spec by the rules of a cluster version. All masters of that version must agree on the result, so a
    /// rule or limit may change only with a new version. A test pins what each version rejects.
    pub fn validate_for_version(&self, version: u32) -> Vec<ValidationError> {
        let mut errors = Vec::new();
        match &self.batch {
            // Slurm scripts name their jobs after models and directories, so `/` is allowed.
            Some(batch) => {
                let max_len = match version < crate::job_rules::RELEASE_0_3 {
                    true => MAX_NAME_LEN,
                    false => crate::slurm_job::MAX_COMMENT_BYTES,
                };
                validate_name_up_to("name", &self.name.replace('/', "_"), max_len, &mut errors);
                batch.errors(self, &mut errors);
            }
            None => validate_name("name", &self.name, &mut errors),
        }
        if let Some(accounting) = &self.accounting {
            accounting.errors(&mut errors);
        }
        if let Some(pods) = &self.pods {
            pods.errors(self, &mut errors);
        } else if self.has_slices() {
            errors.push(ValidationError::new(
                "slice_milligpu",
                "only pods have GPU slices",
                "request a share of a GPU with `milligpu`",
            ));
        }
        validate_name("queue", &self.queue, &mut errors);
        validate_name("user", &self.user, &mut errors);
        let has_templates = version >= TEMPLATES_SINCE;
        self.validate_groups(has_templates && self.has_head(), &mut errors);
        self.validate_text(has_templates, &mut errors);
        if has_templates {
            self.validate_launch(&mut errors);
        }
        self.validate_legacy_settings(&mut errors);
        self.validate_lifecycle(&mut errors);
        self.validate_roles(&mut errors);
        if let Some(service) = &self.service {
            service.errors(self, &mut errors);
        }
        let notify_errors = self.notify.iter().flat_map(|notify| notify.validate(true));
        errors.extend(notify_errors.map(|error| error.nested_in("notify")));
        if let Some(setup) = &self.setup {
            setup.errors(self, has_templates, &mut errors);
        }
        if self.checkpoint.keep == 0 {
            let hint = "keep at least 1";
            errors.push(ValidationError::new(
                "checkpoint.keep",
                "0 checkpoints",
                hint,
            ));
        }
        if self.grace_ms > MAX_GRACE_MS {
            let problem = format!("{} is too long", exact_duration(self.grace_ms));
            let hint = format!("at most {}", exact_duration(MAX_GRACE_MS));
            errors.push(ValidationError::new("grace", problem, hint));
        }
        errors
    }

    /// Validates the settings that determine how commands are launched.
    fn validate_launch(&self, errors: &mut Vec<ValidationError>) {
        if let Some(launcher) = &self.launcher {
            launcher.errors(self, errors);
        }
        if let Some(origin) = &self.origin {
            origin.errors(errors);
        }
        if let Some(watch) = &self.checkpoint.watch {
            watch.errors(errors);
            // Tasks need the value `auto` to load the Python hook that checkpoints on request.
            if let Some(other) = self.env.get("BERTH_PROGRESS").filter(|v| *v != "auto") {
                let problem = format!("given beside env.BERTH_PROGRESS = {other:?}");
                let hint = "drop that variable, or set it to \"auto\"";
                errors.push(ValidationError::new("checkpoint.watch", problem, hint));
            }
        }
        if self.dashboard == Some(0) {
            let hint = "a port, or 1 for the first of the worker's own ports";
            errors.push(ValidationError::new("dashboard", "0 is no port", hint));
        }
    }

    /// Validates arrays, dependencies, and the settings that determine how the job ends.
    fn validate_lifecycle(&self, errors: &mut Vec<ValidationError>) {
        if let Some(array) = &self.array {
            array.errors(errors);
            if self.start_now {
                let hint = "drop one of them";
                errors.push(ValidationError::new(
                    "start_now",
                    "array elements start as resources become free",
                    hint,
                ));
            }
        }
        self.starts.errors(self.array.is_some(), errors);
        let is_group = |name: &String| self.groups.iter().any(|group| group.name == *name);
        if let Some(name) = self.ends_with.as_ref().filter(|name| !is_group(name)) {
            let problem = format!("no group is named `{}`", name.escape_debug());
            let names: Vec<&str> = self
                .groups
                .iter()
                .map(|group| group.name.as_str())
                .collect();
            let hint = format!("the job has {}", names.join(", "));
            errors.push(ValidationError::new("ends_with", problem, hint));
        }
        if self.tasks.allocation {
            let several =
                (self.groups.len() > 1 && self.batch.is_none()) || self.ends_with.is_some();
            if several || self.groups.iter().any(|group| !group.gang) {
                let problem = "an allocation has one group of workers, which start together";
                let hint = "drop `groups`, `ends_with` and `gang`, or `allocation`";
                errors.push(ValidationError::new("allocation", problem, hint));
            }
        }
        if let Some(signal) = self.tasks.signal {
            if self.batch.is_some() {
                // Accepted as in Slurm; the leader adjusts the signal to the job's eventual time limit.
            } else if self.time_limit_ms == 0 {
                let hint = "add time_limit";
                errors.push(ValidationError::new(
                    "signal",
                    "there is no time limit",
                    hint,
                ));
            } else if signal.before_ms >= self.time_limit_ms {
                let problem = format!(
                    "{} before a limit of {}",
                    exact_duration(signal.before_ms),
                    exact_duration(self.time_limit_ms)
                );
                errors.push(ValidationError::new(
                    "signal",
                    problem,
                    "less time before the limit",
                ));
            }
            if !(1..=64).contains(&signal.signal) {
                let problem = format!("signal {} does not exist", signal.signal);
                errors.push(ValidationError::new(
                    "signal",
                    problem,
                    "a name such as USR1",
                ));
            }
        }
        if self.restart.after_time_limit == Some(true) && self.time_limit_ms == 0 {
            let hint = "add time_limit";
            let field = "restart.after_time_limit";
            errors.push(ValidationError::new(field, "there is no time limit", hint));
        }
    }

    fn validate_groups(&self, command_optional: bool, errors: &mut Vec<ValidationError>) {
        if self.groups.is_empty() {
            let hint = "add [[groups]] with a command";
            errors.push(ValidationError::new("groups", "no group of workers", hint));
        }
        if self.groups.len() > MAX_GROUPS {
            let problem = format!("{} groups", self.groups.len());
            errors.push(ValidationError::new(
                "groups",
                problem,
                format!("at most {MAX_GROUPS}"),
            ));
            return;
        }
        for (i, group) in self.groups.iter().enumerate() {
            let command_optional = group.has_head() || command_optional && !group.has_own_world();
            group.errors(format_args!("groups[{i}]"), command_optional, errors);
            if self.groups[..i].iter().any(|g| g.name == group.name) {
                let problem = format!(
                    "another group is named `{}`, too",
                    group.name.escape_debug()
                );
                let field = format!("groups[{i}].name");
                errors.push(ValidationError::new(
                    field,
                    problem,
                    "give each group a name of its own",
                ));
            }
        }
        let max_workers = self
            .groups
            .iter()
            .fold(0u64, |n, g| n + u64::from(g.max_workers));
        if max_workers > u64::from(MAX_WORKERS) {
            let problem = format!("{max_workers} workers in all");
            errors.push(ValidationError::new(
                "groups",
                problem,
                format!("at most {MAX_WORKERS}"),
            ));
        }
    }

    fn validate_text(&self, has_placeholders: bool, errors: &mut Vec<ValidationError>) {
        if self.text_bytes() > MAX_TEXT_BYTES {
            let problem = format!("commands, env and labels take {} bytes", self.text_bytes());
            let hint = format!("at most {MAX_TEXT_BYTES}; put large data into files");
            errors.push(ValidationError::new("env", problem, hint));
        }
        validate_env(&self.env, errors);
        let directories = [
            ("work_dir", &self.work_dir),
            ("checkpoint.dir", &self.checkpoint.dir),
        ];
        for (field, directory) in directories {
            // Whether a placeholder expands to an absolute path is checked once its value is known.
            let is_templated = has_placeholders && directory.starts_with(['{', '$']);
            if !directory.is_empty() && !directory.starts_with('/') && !is_templated {
                let problem = format!("`{}` is not absolute", directory.escape_debug());
                errors.push(ValidationError::new(field, problem, "start with `/`"));
            }
            if directory.contains('\0') {
                errors.push(ValidationError::new(
                    field,
                    "contains a NUL byte",
                    "remove it",
                ));
            }
        }
    }

    /// Bytes of free text, which is what makes a spec large.
    pub fn text_bytes(&self) -> usize {
        let map_bytes =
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
                command + map_bytes(&g.node_labels) + types + nodes + role
            })
            .sum();
        groups
            + map_bytes(&self.env)
            + self
                .labels
                .iter()
                .map(|(k, v)| k.len() + v.len())
                .sum::<usize>()
            + self.work_dir.len()
            + self.checkpoint.dir.len()
            + (self.checkpoint.resume.iter().map(|word| word.len() + 1)).sum::<usize>()
            + self.starts.workflow.len()
            + self.setup.as_deref().map_or(0, JobEnvironment::text_bytes)
            + self.array.as_deref().map_or(0, ArraySpec::text_bytes)
            + (self.origin.as_ref()).map_or(0, |origin| origin.directory.len())
            + (self.checkpoint.watch.as_ref()).map_or(0, |w| w.pattern.len() + w.complete.len())
    }
}

impl GroupSpec {
    fn errors(
        &self,
        path: impl Display + Copy,
        command_optional: bool,
        errors: &mut Vec<ValidationError>,
    ) {
        validate_name_up_to(
            format_args!("{path}.name"),
            &self.name,
            MAX_NAME_LEN,
            errors,
        );
        if self
            .command
            .first()
            .map_or(!command_optional, String::is_empty)
        {
            errors.push(ValidationError::new(
                format!("{path}.command"),
                "no program",
                "give a list such as [\"python3\", \"train.py\"]",
            ));
        }
        if self.command.iter().any(|c| c.contains('\0')) {
            errors.push(ValidationError::new(
                format!("{path}.command"),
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
                let problem = format!("{count} items");
                let hint = format!("at most {MAX_ITEMS}");
                errors.push(ValidationError::new(
                    format!("{path}.{field}"),
                    problem,
                    hint,
                ));
            }
        }
        if self.resources.ports > MAX_PORTS {
            let problem = format!("{} ports", self.resources.ports);
            let hint = format!("at most {MAX_PORTS}");
            errors.push(ValidationError::new(
                format!("{path}.resources.ports"),
                problem,
                hint,
            ));
        }
        if !self.resources.counted.is_empty() {
            let field = format!("{path}.resources.custom_resources");
            self.resources.counted.errors(&field, errors);
        }
        self.validate_sizes(path, errors);
        if let Some(layout) = &self.layout {
            layout.errors(&path.to_string(), errors);
        }
        let milligpu = self.resources.milligpu;
        if milligpu > MILLI && !milligpu.is_multiple_of(MILLI) {
            let problem = format!("{} GPUs", f64::from(milligpu) / f64::from(MILLI));
            errors.push(ValidationError::new(
                format!("{path}.resources.gpus"),
                problem,
                "a whole number, or a fraction below 1",
            ));
        }
        if milligpu == 0
            && self
                .layout
                .as_ref()
                .is_none_or(|layout| layout.node_share(1).gpus == 0)
            && (!self.resources.gpu_types.is_empty() || self.resources.gpu_mem_bytes > 0)
        {
            let hint = "add gpus = 1, or drop gpu_types and gpu_memory";
            errors.push(ValidationError::new(
                format!("{path}.resources.gpus"),
                "the kind of GPU is given, but no number of GPUs",
                hint,
            ));
        }
    }
}

pub(crate) fn validate_env(env: &BTreeMap<String, String>, errors: &mut Vec<ValidationError>) {
    for key in env.keys() {
        if key.is_empty() || key.contains(['=', '\0']) {
            let problem = format!("`{}` is no variable name", key.escape_debug());
            let hint = "use letters, digits and `_`";
            errors.push(ValidationError::new("env", problem, hint));
        }
    }
    if env.values().any(|v| v.contains('\0')) {
        errors.push(ValidationError::new(
            "env",
            "a value contains a NUL byte",
            "remove it",
        ));
    }
}

/// Validates the name of a job, queue, group or user.
pub fn validate_name(field: &str, name: &str, errors: &mut Vec<ValidationError>) {
    validate_name_up_to(field, name, MAX_NAME_LEN, errors);
}

fn validate_name_up_to(
    field: impl Display,
    name: &str,
    max_len: usize,
    errors: &mut Vec<ValidationError>,
) {
    if name.is_empty() {
        errors.push(ValidationError::new(
            field.to_string(),
            "empty",
            "give a name",
        ));
    } else if name.len() > max_len {
        errors.push(ValidationError::new(
            field.to_string(),
            format!("{} bytes long", name.len()),
            format!("at most {max_len}"),
        ));
    } else if name == "." || name == ".." || name.chars().any(|c| c.is_control() || c == '/') {
        let problem = match name.contains('/') {
            true => format!("`{}` contains `/`", name.escape_debug()),
            false => format!("`{}` is no name", name.escape_debug()),
        };
        let hint = "use letters, digits, `-`, `_` and `.`";
        errors.push(ValidationError::new(field.to_string(), problem, hint));
    }
}
