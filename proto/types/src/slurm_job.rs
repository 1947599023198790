//! Jobs as Slurm has them: nodes that are held for a script or for a caller, the steps that run on them, and signals for both.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::job::name_faults;
use crate::{Epoch, Fault, GroupSpec, HostUsage, JobId, JobSpec, SecretValue};

/// Most bytes of a script and its environment together: half of what a log entry holds, less the rest of a job.
pub const MAX_PARCEL_BYTES: usize = 448 << 10;
/// Under this name a parcel is sealed, and travels among the secrets of a task. No user can give a secret that name.
pub const PARCEL: &str = "batch/parcel";
/// A script's name in its task's directory, as Slurm has it.
pub const SCRIPT_FILE: &str = "slurm_script";
/// Longest comment or command line that is kept.
pub const MAX_NOTE_BYTES: usize = 1_024;
/// Most recorded options of a job.
pub const MAX_RECORDED_OPTIONS: usize = 64;
/// With the value `1` in a parcel, the node adds the user's login environment.
pub const LOGIN_VARIABLE: &str = "SLURM_GET_USER_ENV";
/// The reason of a job whose tasks have ended, while nodes run its epilog.
pub const EPILOG_REASON: &str = "Epilog";
/// The reason of a job that could not have ended by its deadline.
pub const DEADLINE_REASON: &str = "DeadLine";
/// The number of the step that is the script.
pub const SCRIPT_STEP: u32 = u32::MAX;
/// Slurm's commands, as which `berth` answers when it is called by their names.
pub const SLURM_COMMANDS: [&str; 13] = [
    "sacct", "sacctmgr", "salloc", "sbatch", "scancel", "scontrol", "sinfo", "sprio", "squeue",
    "srun", "sshare", "sreport", "sstat",
];

/// By this name `berth` starts the tasks of a step on one node.
pub const TASKS_COMMAND: &str = "berth-tasks";

/// What the nodes are held for. Written to the log: the list is append-only.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum HeldFor {
    /// A script, which runs on the first node. The job ends with it.
    #[default]
    Script,
    /// One step. The job ends with it.
    Step,
    /// Whoever submitted it, until they say that they are done.
    Caller,
}

/// Makes a job one of Slurm's kind. The command of its first group has the script's name and arguments.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Batch {
    /// What its nodes are held for.
    pub held_for: HeldFor,
    /// The script and its environment: open from the submitter, sealed in the log, and empty once the job is accepted.
    pub parcel: SecretValue,
    /// Which variables were taken along, as `--export` says it; all if empty.
    pub export: String,
    /// The signal before the time limit is for the script instead of the steps.
    pub signals_script: bool,
    /// The host that it was submitted on.
    pub submit_host: String,
    /// The command that submitted it.
    pub submit_line: String,
    /// By group, if they differ.
    #[serde(default)]
    pub components: Vec<ComponentNames>,
    /// The file that the script reads, with the placeholders of output files; none if empty.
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
    /// Where a layout's GPUs do not divide evenly, its later nodes hold fewer: see [`JobSpec::uneven_gpus`].
    #[serde(default)]
    pub exact_gpus: bool,
}

/// An option of a submission, such as `--gpu-bind`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordedOption {
    /// The group that it is for.
    pub component: u32,
    /// Its long name.
    pub name: String,
    /// Empty for a flag.
    pub value: String,
}

/// What one group of a batch job has of its own. What is empty is the job's.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ComponentNames {
    /// For people.
    pub name: String,
    /// The queue whose nodes it gets.
    pub queue: String,
}

/// Names under which a job is booked.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Booking {
    /// Who pays.
    pub account: String,
    /// Its class of service.
    pub qos: String,
    /// Free text.
    pub comment: String,
    /// Slurm's key for a kind of workload.
    pub wckey: String,
    /// The reservation that it runs in.
    pub reservation: String,
    /// Further queues. It starts in the one that has room first.
    pub other_queues: Vec<String>,
}

/// Programs that were started together in a job.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepRecord {
    /// Drawn by whoever starts it, so that a repeated call makes no second one.
    pub key: String,
    /// Counted from 0 over the job's attempts, or [`SCRIPT_STEP`].
    pub number: u32,
    /// The attempt.
    pub epoch: Epoch,
    /// For people.
    pub name: String,
    /// Ranks of the workers that it runs beside.
    pub workers: Vec<u32>,
    /// Its programs.
    pub tasks: u32,
    /// CPUs on all nodes.
    pub cpus: u32,
    /// GPUs on all nodes.
    pub gpus: u32,
    /// When it began.
    pub started_ms: u64,
    /// When it ended.
    pub ended_ms: Option<u64>,
    /// How; `None` while it runs, and if its attempt was over before anybody told.
    pub exit: Option<StepExit>,
    /// Its own time limit; none if 0.
    #[serde(default)]
    pub time_limit_ms: u64,
    /// The memory that it has requested on all nodes; the job's if 0.
    #[serde(default)]
    pub mem_bytes: u64,
}

/// How a step has ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepExit {
    /// The highest exit code of its programs.
    pub code: u32,
    /// The signal that has ended one of them; 0 if none has.
    pub signal: u32,
    /// CPU time of all, and the most memory of one.
    pub usage: Option<HostUsage>,
    /// The step's own time limit has stopped it.
    #[serde(default)]
    pub timed_out: bool,
}

impl StepExit {
    /// Of a step whose programs have ended so.
    pub fn of_all(exits: impl Iterator<Item = Self>) -> Self {
        exits.fold(Self::default(), |all, own| Self {
            code: all.code.max(own.code),
            signal: all.signal.max(own.signal),
            timed_out: all.timed_out || own.timed_out,
            usage: all
                .usage
                .into_iter()
                .chain(own.usage)
                .reduce(HostUsage::merged),
        })
    }

    /// Of a program that has exited with this code.
    pub fn of_code(code: u32) -> Self {
        Self {
            code,
            ..Self::default()
        }
    }

    /// Of a program that this signal has ended.
    pub fn of_signal(signal: u32) -> Self {
        Self {
            signal,
            ..Self::default()
        }
    }

    /// For people, such as `exited with 3`.
    pub fn text(self) -> String {
        match (self.timed_out, self.signal) {
            (true, _) => "reached its time limit".to_owned(),
            (false, 0) => format!("exited with {}", self.code),
            (false, signal) => format!("ended by signal {signal}"),
        }
    }

    /// As a shell tells it.
    pub fn shell_code(self) -> i32 {
        let code = match self.signal {
            0 => self.code,
            signal => signal.saturating_add(128),
        };
        i32::try_from(code).unwrap_or(i32::MAX)
    }
}

/// Who gets a signal. Written to the log: the list is append-only.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Recipients {
    /// The programs of all steps.
    #[default]
    Steps,
    /// The script itself.
    Script,
    /// Both, and what the script has started.
    All,
    /// The programs of the step with this number.
    Step(u32),
}

/// A signal on its way to the nodes of an attempt.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delivery {
    /// The job.
    pub job: JobId,
    /// The attempt.
    pub epoch: Epoch,
    /// Counted from 1 for each job. A node delivers each once.
    pub serial: u32,
    /// Its number on Linux.
    pub signal: u8,
    /// Who gets it.
    pub to: Recipients,
}

/// What of a job is to be different. What is `None` stays.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Amendment {
    /// [`JobSpec::name`].
    pub name: Option<String>,
    /// [`Booking::comment`].
    pub comment: Option<String>,
    /// [`JobSpec::priority`].
    pub priority: Option<i32>,
}

/// For the tasks of a batch job: all of the job, since its script is told of every node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BatchLaunch {
    /// The job.
    pub spec: Arc<JobSpec>,
    /// Workers by group.
    pub sizes: Vec<u32>,
    /// Between two indices of its array.
    pub array_step: u32,
}

impl Amendment {
    /// Makes it so.
    pub fn apply(&self, spec: &mut JobSpec) {
        if let Some(name) = &self.name {
            spec.name.clone_from(name);
            spec.components_mut()
                .iter_mut()
                .for_each(|own| own.name.clear());
        }
        if let Some(comment) = &self.comment {
            let booking = Arc::make_mut(spec.booking.get_or_insert_default());
            booking.comment.clone_from(comment);
        }
        if let Some(priority) = self.priority {
            spec.priority = priority.saturating_add(spec.qos_priority());
        }
    }
}

fn note_fault(field: &str, text: &str) -> Option<Fault> {
    (text.len() > MAX_NOTE_BYTES || text.contains('\0')).then(|| {
        let hint = format!("at most {MAX_NOTE_BYTES} bytes, and no NUL");
        Fault::new(field, "is too long, or no text", hint)
    })
}

impl Batch {
    pub(crate) fn faults(&self, spec: &JobSpec, faults: &mut Vec<Fault>) {
        if !spec.tasks.allocation || spec.launcher.is_some() || spec.service.is_some() {
            let what = "a script has an allocation, and neither a launcher nor replicas";
            faults.push(Fault::new("script", what, "use `command` for those"));
        }
        // Sealing adds a nonce and a tag.
        if self.parcel.0.len() > MAX_PARCEL_BYTES + 64 {
            let what = format!("it takes {} bytes with its variables", self.parcel.0.len());
            let hint = format!("at most {MAX_PARCEL_BYTES}; export fewer, or put data into files");
            faults.push(Fault::new("script", what, hint));
        }
        faults.extend(note_fault("submit_host", &self.submit_host));
        faults.extend(note_fault("submit_line", &self.submit_line));
        faults.extend(note_fault("export", &self.export));
        faults.extend(note_fault("input", &self.input));
        if let Err(what) = crate::output_pattern::Placeholders::default().fill(&self.input) {
            faults.push(Fault::new(
                "input",
                format!("has {what}"),
                "write `%%` for a percent sign",
            ));
        }
        if self.options.len() > MAX_RECORDED_OPTIONS {
            faults.push(Fault::new(
                "options",
                "too many",
                format!("at most {MAX_RECORDED_OPTIONS}"),
            ));
        }
        let mut texts = self
            .options
            .iter()
            .flat_map(|option| [&option.name, &option.value]);
        faults.extend(texts.find_map(|text| note_fault("options", text)));
        if ![0, spec.groups.len()].contains(&self.components.len()) {
            return faults.push(Fault::new(
                "components",
                "not one for each group",
                "or give none",
            ));
        }
        for own in &self.components {
            faults.extend(note_fault("components.name", &own.name));
            if !own.queue.is_empty() {
                name_faults("components.queue", &own.queue, faults);
            }
        }
    }
}

impl Booking {
    pub(crate) fn faults(&self, faults: &mut Vec<Fault>) {
        for (field, text) in [
            ("account", &self.account),
            ("qos", &self.qos),
            ("comment", &self.comment),
            ("wckey", &self.wckey),
            ("reservation", &self.reservation),
        ] {
            faults.extend(note_fault(field, text));
        }
        if self.other_queues.len() > crate::job::MAX_GROUPS {
            let hint = format!("at most {}", crate::job::MAX_GROUPS);
            return faults.push(Fault::new("queue", "too many queues", hint));
        }
        for queue in &self.other_queues {
            name_faults("queue", queue, faults);
        }
    }
}

impl JobSpec {
    /// True if its nodes are held for this.
    pub fn is_held_for(&self, what: HeldFor) -> bool {
        (self.batch.as_ref()).is_some_and(|batch| batch.held_for == what)
    }

    /// The GPUs that each worker of one of its groups holds, fullest first, if some hold fewer than the group's resources say.
    ///
    /// Plans place equal workers. The surplus is left free when the attempt starts.
    pub fn uneven_gpus(&self, group: &GroupSpec) -> Option<Vec<u32>> {
        self.batch.as_ref().filter(|batch| batch.exact_gpus)?;
        let layout = group
            .layout
            .as_ref()
            .filter(|layout| !layout.whole_nodes && !layout.is_per_node())?;
        let (gpus, most) = (
            layout.gpus_by_node(group.min_workers),
            group.resources.devices(),
        );
        (gpus.first() == Some(&most) && gpus.last() != Some(&most)).then_some(gpus)
    }

    /// All GPUs that so many workers of one of its groups hold.
    pub fn gpus_of(&self, group: &GroupSpec, workers: u32) -> u32 {
        match self.uneven_gpus(group) {
            Some(gpus) => gpus.into_iter().fold(0, u32::saturating_add),
            None => group.resources.devices().saturating_mul(workers),
        }
    }

    /// The latest start from which a job with a deadline can still meet it.
    pub fn latest_start_ms(&self) -> Option<u64> {
        let batch = self.batch.as_ref().filter(|batch| batch.deadline_ms > 0)?;
        let limits = [batch.min_time_ms, self.time_limit_ms].into_iter();
        let needs_ms = limits.filter(|ms| *ms > 0).min().unwrap_or(0);
        Some(batch.deadline_ms.saturating_sub(needs_ms))
    }

    /// True if nobody would be there for a second attempt, or its owner wants none.
    pub fn runs_once(&self) -> bool {
        self.restart.requeue == Some(false)
            || (self.batch.as_ref()).is_some_and(|batch| batch.held_for != HeldFor::Script)
    }

    /// One of the names under which it is booked; empty if it has none.
    pub fn booked(&self, name: fn(&Booking) -> &String) -> &str {
        self.booking.as_deref().map_or("", |booking| name(booking))
    }

    /// The name and the queue of one of its groups.
    pub fn names_of(&self, group: usize) -> (&str, &str) {
        let own = self
            .batch
            .as_ref()
            .and_then(|batch| batch.components.get(group));
        let name = own.map(|own| &own.name).filter(|name| !name.is_empty());
        let queue = own.map(|own| &own.queue).filter(|queue| !queue.is_empty());
        (name.unwrap_or(&self.name), queue.unwrap_or(&self.queue))
    }

    /// The components of a heterogeneous script; none for any other job.
    pub fn components_mut(&mut self) -> &mut [ComponentNames] {
        let batch = self
            .batch
            .as_mut()
            .filter(|batch| !batch.components.is_empty());
        batch.map_or(&mut [], |batch| &mut Arc::make_mut(batch).components)
    }

    /// The same job without its parcel, if it has one.
    pub fn without_parcel(&self) -> Option<JobSpec> {
        let batch = self
            .batch
            .as_deref()
            .filter(|own| !own.parcel.0.is_empty())?;
        let batch = Batch {
            parcel: SecretValue::default(),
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
