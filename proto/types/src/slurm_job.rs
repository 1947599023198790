//! Slurm-style jobs: allocations for a script or an interactive caller, the steps that run in them, and signals.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::job::{MAX_GROUPS, validate_name};
use crate::output_pattern::OutputPlaceholders;
use crate::validation::ErrorList;
use crate::{Epoch, GroupSpec, HostUsage, JobId, JobSpec, SecretValue, ValidationError};

/// Maximum size of a script plus its environment: half of a log entry, minus the rest of the job.
pub const MAX_PAYLOAD_BYTES: usize = 448 << 10;
/// Room for the nonce and the tag that encryption adds to a payload.
const ENCRYPTION_OVERHEAD_BYTES: usize = 64;
/// The secret name under which a script payload is encrypted and sent to a task. Users cannot create a secret with this
/// name.
pub const PAYLOAD_SECRET: &str = "batch/parcel";
/// The script's file name in the task's directory, as in Slurm.
pub const SCRIPT_FILE: &str = "slurm_script";
/// Longest comment or command line that is kept.
pub const MAX_COMMENT_BYTES: usize = 1_024;
pub const MAX_RECORDED_OPTIONS: usize = 64;
/// If this is `1` in a script payload, the node adds the user's login environment.
pub const LOGIN_VARIABLE: &str = "SLURM_GET_USER_ENV";
/// The reason of a job whose tasks have ended, while nodes run its epilog.
pub const EPILOG_REASON: &str = "Epilog";
/// The reason of a job that could not have ended by its deadline.
pub const DEADLINE_REASON: &str = "DeadLine";
/// The step number of the batch script itself.
pub const SCRIPT_STEP: u32 = u32::MAX;
/// The Slurm commands that `berth` emulates when it is invoked under their names.
pub const SLURM_COMMANDS: [&str; 13] = [
    "sacct", "sacctmgr", "salloc", "sbatch", "scancel", "scontrol", "sinfo", "sprio", "squeue",
    "srun", "sshare", "sreport", "sstat",
];

/// Invoked under this name, `berth` starts a step's tasks on one node.
pub const TASKS_COMMAND: &str = "berth-tasks";

/// The purpose of an allocation. Stored in the log, so variants are append-only.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum AllocationKind {
    /// A script, which runs on the first node. The job ends with it.
    #[default]
    Script,
    /// One step. The job ends with it.
    Step,
    /// An interactive caller. The job ends when the caller releases it.
    Caller,
}

/// The settings of a Slurm-style job. The first group's command holds the script's name and arguments.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BatchSpec {
    /// What the nodes are allocated for.
    pub held_for: AllocationKind,
    /// The script and its environment: plaintext from the submitter, encrypted in the log, and empty once the job is
    /// accepted.
    #[serde(rename = "parcel")]
    pub payload: SecretValue,
    /// The value of `--export`; empty if all variables are exported.
    pub export: String,
    /// The signal before the time limit is for the script instead of the steps.
    pub signals_script: bool,
    pub submit_host: String,
    /// The command line that submitted the job.
    pub submit_line: String,
    /// Names and queues by group; empty if they do not differ.
    #[serde(default)]
    pub components: Vec<ComponentNames>,
    /// The script's standard input, with the placeholders of output files; none if empty.
    #[serde(default)]
    pub input: String,
    /// The job must have ended by this time, or it does not start; none if 0.
    #[serde(default)]
    pub deadline_ms: u64,
    /// The time limit may be lowered to this to meet the deadline; not at all if 0.
    #[serde(default)]
    pub min_time_ms: u64,
    /// Options that no other field records. They are only shown.
    #[serde(default)]
    pub options: Vec<RecordedOption>,
    /// If the requested GPUs do not divide evenly, later nodes get fewer: see [`JobSpec::uneven_gpus`].
    #[serde(default)]
    pub exact_gpus: bool,
}

/// An option of a submission, such as `--gpu-bind`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordedOption {
    /// The index of the group that the option applies to.
    pub component: u32,
    /// The option's long name.
    pub name: String,
    /// Empty for a flag.
    pub value: String,
}

/// The name and queue of one component of a heterogeneous job. Empty fields default to the job's.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ComponentNames {
    pub name: String,
    /// The queue whose nodes the component uses.
    pub queue: String,
}

/// A job's accounting attributes, as in Slurm.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobAccounting {
    pub account: String,
    pub qos: String,
    pub comment: String,
    /// Slurm's workload characterisation key.
    pub wckey: String,
    pub reservation: String,
    /// Additional queues. The job starts in the first one that has free capacity.
    pub other_queues: Vec<String>,
}

/// A step: tasks that were started together within a job.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepRecord {
    /// An idempotency key, chosen by the caller that starts the step.
    pub key: String,
    /// Counted from 0 over the job's attempts, or [`SCRIPT_STEP`].
    pub number: u32,
    pub epoch: Epoch,
    pub name: String,
    /// Ranks of the workers that host the step.
    pub workers: Vec<u32>,
    /// The number of tasks.
    pub tasks: u32,
    /// CPUs on all nodes.
    pub cpus: u32,
    /// GPUs on all nodes.
    pub gpus: u32,
    pub started_ms: u64,
    pub ended_ms: Option<u64>,
    /// `None` while the step runs, or if its attempt ended before the exit was reported.
    pub exit: Option<StepExit>,
    /// The step's own time limit; 0 means unlimited.
    #[serde(default)]
    pub time_limit_ms: u64,
    /// Memory requested on all nodes; the job's if 0.
    #[serde(default)]
    pub mem_bytes: u64,
}

/// How a step has ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepExit {
    /// The highest exit code of the step's tasks.
    pub code: u32,
    /// The signal that killed one of the tasks; 0 if none did.
    pub signal: u32,
    /// Total CPU time, and the peak memory of the largest task.
    pub usage: Option<HostUsage>,
    /// The step's own time limit has stopped it.
    #[serde(default)]
    pub timed_out: bool,
}

impl StepExit {
    /// Combines the exits of a step's tasks.
    pub fn combine(exits: impl Iterator<Item = Self>) -> Self {
        exits.fold(Self::default(), |total, exit| Self {
            code: total.code.max(exit.code),
            signal: total.signal.max(exit.signal),
            timed_out: total.timed_out || exit.timed_out,
            usage: match (total.usage, exit.usage) {
                (Some(sum), Some(usage)) => Some(sum.merged(usage)),
                (sum, usage) => sum.or(usage),
            },
        })
    }

    pub fn from_code(code: u32) -> Self {
        Self {
            code,
            ..Self::default()
        }
    }

    pub fn from_signal(signal: u32) -> Self {
        Self {
            signal,
            ..Self::default()
        }
    }

    /// A phrase such as `exited with 3`.
    pub fn describe(self) -> String {
        match self.signal {
            _ if self.timed_out => "reached its time limit".to_owned(),
            0 => format!("exited with {}", self.code),
            signal => format!("ended by signal {signal}"),
        }
    }

    /// The exit status as a shell reports it: 128+n for signal n.
    pub fn shell_code(self) -> i32 {
        let code = match self.signal {
            0 => self.code,
            signal => signal.saturating_add(128),
        };
        i32::try_from(code).unwrap_or(i32::MAX)
    }
}

/// The processes that receive a signal. Stored in the log, so variants are append-only.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum SignalTarget {
    /// The tasks of all steps.
    #[default]
    Steps,
    /// The script itself.
    Script,
    /// All steps, the script, and the script's descendants.
    All,
    /// The tasks of the step with this number.
    Step(u32),
}

/// A signal on its way to the nodes of an attempt.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignalDelivery {
    pub job: JobId,
    pub epoch: Epoch,
    /// Counted from 1 for each job. A node delivers each once.
    pub serial: u32,
    /// The Linux signal number.
    pub signal: u8,
    pub to: SignalTarget,
}

/// Launch data for the tasks of a batch job. It includes the whole spec, since the script's environment describes every
/// node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BatchLaunch {
    pub spec: Arc<JobSpec>,
    /// Workers by group.
    pub sizes: Vec<u32>,
    /// The stride between the indices of the job's array.
    pub array_step: u32,
}

fn is_valid_text(text: &str) -> bool {
    text.len() <= MAX_COMMENT_BYTES && !text.contains('\0')
}

fn validate_text(field: &str, text: &str, errors: &mut Vec<ValidationError>) {
    if !is_valid_text(text) {
        let hint = format!("at most {MAX_COMMENT_BYTES} bytes, and no NUL");
        errors.reject(field, "is too long, or no text", hint);
    }
}

impl BatchSpec {
    pub(crate) fn collect_errors(&self, spec: &JobSpec, errors: &mut Vec<ValidationError>) {
        if !spec.tasks.allocation || spec.launcher.is_some() || spec.service.is_some() {
            let problem = "a script has an allocation, and neither a launcher nor replicas";
            errors.reject("script", problem, "use `command` for those");
        }
        let SecretValue(payload) = &self.payload;
        if payload.len() > MAX_PAYLOAD_BYTES + ENCRYPTION_OVERHEAD_BYTES {
            let problem = format!("it takes {} bytes with its variables", payload.len());
            let hint = format!("at most {MAX_PAYLOAD_BYTES}; export fewer, or put data into files");
            errors.reject("script", problem, hint);
        }
        validate_text("submit_host", &self.submit_host, errors);
        validate_text("submit_line", &self.submit_line, errors);
        validate_text("export", &self.export, errors);
        validate_text("input", &self.input, errors);
        if let Err(placeholder) = OutputPlaceholders::default().fill(&self.input) {
            errors.reject(
                "input",
                format!("has {placeholder}"),
                "write `%%` for a percent sign",
            );
        }

        if self.options.len() > MAX_RECORDED_OPTIONS {
            errors.reject(
                "options",
                "too many",
                format!("at most {MAX_RECORDED_OPTIONS}"),
            );
        }
        let mut texts = self
            .options
            .iter()
            .flat_map(|option| [&option.name, &option.value]);
        if let Some(first_invalid) = texts.find(|text| !is_valid_text(text)) {
            validate_text("options", first_invalid, errors);
        }

        if !self.components.is_empty() && self.components.len() != spec.groups.len() {
            errors.reject("components", "not one for each group", "or give none");
            return;
        }
        for component in &self.components {
            validate_text("components.name", &component.name, errors);
            if !component.queue.is_empty() {
                validate_name("components.queue", &component.queue, errors);
            }
        }
    }
}

impl JobAccounting {
    pub(crate) fn collect_errors(&self, errors: &mut Vec<ValidationError>) {
        validate_text("account", &self.account, errors);
        validate_text("qos", &self.qos, errors);
        validate_text("comment", &self.comment, errors);
        validate_text("wckey", &self.wckey, errors);
        validate_text("reservation", &self.reservation, errors);
        if self.other_queues.len() > MAX_GROUPS {
            let hint = format!("at most {MAX_GROUPS}");
            errors.reject("queue", "too many queues", hint);
            return;
        }
        for queue in &self.other_queues {
            validate_name("queue", queue, errors);
        }
    }
}

impl JobSpec {
    /// True for a Slurm-style job whose allocation has this purpose.
    pub fn is_held_for(&self, kind: AllocationKind) -> bool {
        self.batch
            .as_ref()
            .is_some_and(|batch| batch.held_for == kind)
    }

    /// GPUs by worker of `group`, fullest first, if some workers get fewer than the group's resources specify.
    ///
    /// The planner places identical workers, each sized like the fullest. The surplus is freed when the attempt starts.
    pub fn uneven_gpus(&self, group: &GroupSpec) -> Option<Vec<u32>> {
        let batch = self.batch.as_ref()?;
        let layout = group.layout.as_ref()?;
        if !batch.exact_gpus || layout.whole_nodes || layout.is_per_node() {
            return None;
        }
        let gpus = layout.gpus_by_node(group.min_workers);
        let max = group.resources.devices();
        (gpus.first() == Some(&max) && gpus.last() != Some(&max)).then_some(gpus)
    }

    /// The GPUs allocated to `workers` workers of `group`.
    pub fn total_gpus(&self, group: &GroupSpec, workers: u32) -> u32 {
        match self.uneven_gpus(group) {
            Some(gpus) => gpus.into_iter().fold(0, u32::saturating_add),
            None => group.resources.devices().saturating_mul(workers),
        }
    }

    /// The latest start from which a job with a deadline can still meet it.
    pub fn latest_start_ms(&self) -> Option<u64> {
        let batch = self.batch.as_ref().filter(|batch| batch.deadline_ms > 0)?;
        let limits = [batch.min_time_ms, self.time_limit_ms].into_iter();
        let min_run_ms = limits.filter(|ms| *ms > 0).min().unwrap_or(0);
        Some(batch.deadline_ms.saturating_sub(min_run_ms))
    }

    /// True if the job is never restarted: requeueing is off, or no caller would be attached to a second attempt.
    pub fn runs_once(&self) -> bool {
        let has_caller = self.batch.is_some() && !self.is_held_for(AllocationKind::Script);
        self.restart.requeue == Some(false) || has_caller
    }

    /// The Slurm account, which names the team; empty if it is not set.
    pub fn account(&self) -> &str {
        self.accounting
            .as_ref()
            .map_or("", |fields| &fields.account)
    }

    /// The QOS without its [default](Self::qos); empty if it is not set.
    pub fn named_qos(&self) -> &str {
        self.accounting.as_ref().map_or("", |fields| &fields.qos)
    }

    /// The name of the node reservation; empty if it is not set.
    pub fn reservation(&self) -> &str {
        self.accounting
            .as_ref()
            .map_or("", |fields| &fields.reservation)
    }

    /// The submitter's comment; empty if it is not set.
    pub fn comment(&self) -> &str {
        self.accounting
            .as_ref()
            .map_or("", |fields| &fields.comment)
    }

    /// The workload characterisation key; empty if it is not set.
    pub fn wckey(&self) -> &str {
        self.accounting.as_ref().map_or("", |fields| &fields.wckey)
    }

    pub(crate) fn accounting_mut(&mut self) -> &mut JobAccounting {
        Arc::make_mut(self.accounting.get_or_insert_default())
    }

    pub(crate) fn component(&self, group: usize) -> Option<&ComponentNames> {
        self.batch.as_ref()?.components.get(group)
    }

    /// A group's name and queue, which default to the job's.
    pub fn name_and_queue(&self, group: usize) -> (&str, &str) {
        let Some(ComponentNames { name, queue }) = self.component(group) else {
            return (&self.name, &self.queue);
        };
        let name = if name.is_empty() { &self.name } else { name };
        let queue = if queue.is_empty() { &self.queue } else { queue };
        (name, queue)
    }

    /// The components of a heterogeneous script; none for any other job.
    pub fn components_mut(&mut self) -> &mut [ComponentNames] {
        match self.batch.as_mut() {
            // The guard avoids cloning a shared spec that has nothing to change.
            Some(batch) if !batch.components.is_empty() => &mut Arc::make_mut(batch).components,
            _ => &mut [],
        }
    }

    /// A copy of the spec without the script payload; `None` if there is no payload.
    pub fn without_payload(&self) -> Option<JobSpec> {
        let batch = self.batch.as_deref()?;
        if batch.payload.0.is_empty() {
            return None;
        }
        // Cloned field by field, so that the payload is not copied.
        let batch = BatchSpec {
            payload: SecretValue::default(),
            export: batch.export.clone(),
            submit_host: batch.submit_host.clone(),
            submit_line: batch.submit_line.clone(),
            components: batch.components.clone(),
            input: batch.input.clone(),
            options: batch.options.clone(),
            ..*batch
        };
        Some(JobSpec {
            batch: Some(Arc::new(batch)),
            ..self.clone()
        })
    }
}
