//! Every key of a job file, once: the reader walks these tables and the JSON Schema is made from them.

/// What a key's value must be.
#[derive(Clone, Copy, Debug)]
pub enum Kind {
    /// Any text.
    Text,
    /// A path; a relative one starts at the job file's directory.
    Path,
    /// A whole number in this range.
    Integer {
        /// Smallest.
        min: i64,
        /// Largest.
        max: i64,
    },
    /// `true` or `false`.
    Flag,
    /// Text such as `"90s"`, `"1h 30m"`.
    Duration,
    /// Text such as `"256MiB"`.
    Memory,
    /// A number with at most three decimals, from 0 to this.
    Amount {
        /// Largest.
        max: u32,
    },
    /// One of these words.
    Choice(&'static [&'static str]),
    /// A list of texts, or one text for the shell.
    Command,
    /// A list of texts.
    Texts,
    /// A list of numbers of workers.
    Sizes,
    /// A table from text to text.
    Map,
    /// A table with these keys.
    Table(&'static [Key]),
    /// A list of tables with these keys.
    Tables(&'static [Key]),
    /// A table from names to lists of texts, or a list of tables of texts.
    Parameters,
    /// A number, or text such as `"0-8"`.
    Range,
    /// A path for HTTP, or a table with these keys.
    Check(&'static [Key]),
    /// A table from names to job files.
    Jobs,
}

/// A key of a table.
#[derive(Clone, Copy, Debug)]
pub struct Key {
    /// Its name.
    pub name: &'static str,
    /// What its value must be.
    pub kind: Kind,
    /// What holds if it is left out, in words; empty if it is required.
    pub default: &'static str,
    /// What it is for.
    pub doc: &'static str,
}

pub(super) const fn key(
    name: &'static str,
    kind: Kind,
    default: &'static str,
    doc: &'static str,
) -> Key {
    Key {
        name,
        kind,
        default,
        doc,
    }
}

const CHECK: Kind = Kind::Check(&[
    key(
        "http",
        Kind::Text,
        "none",
        "A path whose GET is answered with 2xx or 3xx",
    ),
    key(
        "grpc",
        Kind::Text,
        "none",
        "A service that grpc.health.v1 reports as SERVING; the whole server if empty",
    ),
    key(
        "command",
        Kind::Command,
        "none",
        "A program that exits with 0 beside the first worker",
    ),
]);

/// The keys that only a service has.
pub const SERVICE: [Key; 7] = [
    key(
        "replicas",
        Kind::Range,
        "1",
        "How many replicas: a number, or an autoscaling range such as \"0-8\"",
    ),
    key(
        "target",
        Kind::Text,
        "99% within 10s",
        "Latency target (SLO): the share of requests that must get their first response byte within a time",
    ),
    key(
        "ready",
        CHECK,
        "its port is open",
        "Readiness probe: a path such as \"/health\", or a table",
    ),
    key(
        "live",
        CHECK,
        "as `ready`",
        "Liveness probe: a replica that was ready is restarted once this has failed for two minutes",
    ),
    key(
        "start_timeout",
        Kind::Duration,
        "30m",
        "Longest time from a replica's start until it is ready",
    ),
    key(
        "drain",
        Kind::Duration,
        "10m",
        "Longest time that a replica's open requests get before it is stopped",
    ),
    key(
        "update",
        Kind::Choice(&["beside", "in-place"]),
        "beside",
        "Rolling update strategy: with in-place, an old replica is stopped before a new one is ready, so an update needs no spare GPUs",
    ),
];

/// Most devices that one worker may ask for; more than any node has.
const MAX_GPUS: u32 = 1_024;
/// Most CPUs that one worker may ask for.
const MAX_CPUS: u32 = 65_536;

const WORKERS: Kind = Kind::Integer {
    min: 1,
    max: berth_types::job::MAX_WORKERS as i64,
};
const GPUS: Key = key(
    "gpus",
    Kind::Amount { max: MAX_GPUS },
    "0",
    "GPUs per worker: a whole number, or a fraction below 1 such as 0.5",
);
const GPU_TYPES: Key = key(
    "gpu_types",
    Kind::Texts,
    "[] (any)",
    "Acceptable GPU models, by short names such as a100 or as nvidia-smi names them",
);
const GPU_MEMORY: Key = key("gpu_memory", Kind::Memory, "any", "Minimum memory per GPU");
const CPUS: Key = key(
    "cpus",
    Kind::Amount { max: MAX_CPUS },
    "1, and with GPUs it may use their share of the node's CPUs",
    "CPUs per worker; fractions with up to three decimals",
);
const MEMORY: Key = key(
    "memory",
    Kind::Memory,
    "0B (not accounted)",
    "Host memory per worker",
);
const COMMAND: Key = key(
    "command",
    Kind::Command,
    "",
    "Program and arguments; a string instead of a list is run by bash, or by `/bin/sh` where there is none",
);
const WORKERS_KEY: Key = key(
    "workers",
    WORKERS,
    "1",
    "Number of workers; not together with min_workers and max_workers",
);
const MIN_WORKERS: Key = key(
    "min_workers",
    WORKERS,
    "1",
    "Minimum number of workers; with a larger max_workers the group is elastic",
);
const MAX_WORKERS: Key = key(
    "max_workers",
    WORKERS,
    "min_workers",
    "Maximum number of workers",
);
const SIZES: Key = key(
    "sizes",
    Kind::Sizes,
    "any",
    "The only numbers of workers that the program supports, such as [1, 2, 4]; without other bounds, also the range",
);
const WORKERS_PER_NODE: Key = key(
    "workers_per_node",
    WORKERS,
    "as many as fit",
    "Most workers of the group on one node",
);
const GANG: Key = key(
    "gang",
    Kind::Flag,
    "true",
    "If true, the tasks work together and all are stopped when one fails; if false, each runs to its own end. In both cases all start together or none does",
);
const NODE_LABELS: Key = key(
    "node_labels",
    Kind::Map,
    "{} (any node)",
    "Labels that a node must have",
);

const PORTS: Key = key(
    "ports",
    Kind::Integer {
        min: 0,
        max: berth_types::resources::MAX_PORTS as i64,
    },
    "0",
    "Ports of its own for each worker, which finds them in BERTH_PORTS",
);
const NODES: Key = key(
    "nodes",
    Kind::Texts,
    "[] (any)",
    "Names of the only nodes to use, also as n[1-3]",
);
const EXCLUDE_NODES: Key = key(
    "exclude_nodes",
    Kind::Texts,
    "[]",
    "Names of nodes to avoid",
);
/// Words of `within`.
pub static WITHIN: &[&str] = &["node", "nvlink", "rack", "pod", "spine"];
const WITHIN_KEY: Key = key(
    "within",
    Kind::Choice(WITHIN),
    "as close as free resources allow",
    "Topology constraint: keep all workers in one such domain",
);

/// Keys of `[groups.resources]`.
pub static RESOURCES: &[Key] = &[GPUS, GPU_TYPES, GPU_MEMORY, CPUS, MEMORY, PORTS];

/// Keys of `[[groups]]`.
pub static GROUP: &[Key] = &[
    key(
        "name",
        Kind::Text,
        "\"worker\"",
        "Name of the group, unique in the job",
    ),
    COMMAND,
    WORKERS_KEY,
    MIN_WORKERS,
    MAX_WORKERS,
    SIZES,
    WORKERS_PER_NODE,
    GANG,
    key(
        "resources",
        Kind::Table(RESOURCES),
        "1 CPU",
        "What each worker needs",
    ),
    NODE_LABELS,
    NODES,
    EXCLUDE_NODES,
    WITHIN_KEY,
    super::layout::LAYOUT,
];

/// Keys of `[checkpoint]`.
pub static CHECKPOINT: &[Key] = &[
    key(
        "dir",
        Kind::Path,
        "the agent's own, on the node's disk",
        "Directory that every node can reach, or with `copies` one on the node's own disk; each attempt writes below it",
    ),
    key(
        "keep",
        Kind::Integer {
            min: 1,
            max: 10_000,
        },
        "3",
        "How many checkpoints to keep",
    ),
    key(
        "every",
        Kind::Duration,
        "chosen by Berth",
        "Checkpoint interval sent to tasks",
    ),
    key(
        "grace",
        Kind::Duration,
        "\"30s\", or more where saving takes long",
        "Longest time for a last checkpoint before the job is moved or resized; \"0s\" asks for none",
    ),
    key(
        "copies",
        Kind::Integer { min: 0, max: 3 },
        "1, or 0 with `dir`",
        "On how many other nodes each checkpoint is copied, so that `dir` may be on a node's own disk",
    ),
    key(
        "watch",
        Kind::Text,
        "none",
        "Pattern of the checkpoints that the program writes by itself, such as output/checkpoint-*; a relative one starts at the task's working directory",
    ),
    key(
        "complete",
        Kind::Text,
        "what the framework writes last",
        "File that is written last and makes a watched checkpoint complete",
    ),
    key(
        "resume",
        Kind::Command,
        "none",
        "Arguments that {resume} in the command stands for if there is a checkpoint, such as \"--resume {path}\"",
    ),
];

/// Words of `restart.on_lost_node`.
pub static LOST_NODE: &[&str] = &["restart", "fence", "wait"];

/// Keys of `[restart]`.
pub static RESTART: &[Key] = &[
    key(
        "max_restarts",
        Kind::Integer {
            min: 0,
            max: 1_000_000,
        },
        "3",
        "Restarts after failures before the job fails",
    ),
    key(
        "backoff",
        Kind::Duration,
        "\"1s\"",
        "Pause before a restart; doubles each time, up to 32 times",
    ),
    key(
        "on_lost_node",
        Kind::Choice(LOST_NODE),
        "\"restart\"",
        "What to do when a node is lost: restart elsewhere once that is cheaper than waiting, after the node's lease (fence), or wait for it",
    ),
    key(
        "hang_timeout",
        Kind::Duration,
        "\"10m\"",
        "An attempt that reports steps and then makes none for so long has failed",
    ),
    key(
        "standby",
        Kind::Flag,
        "true",
        "Have the libraries of a Python program imported before its next attempt starts; off by default on real GPUs",
    ),
    key(
        "cure_slow",
        Kind::Flag,
        "true",
        "Alias of `mitigate_stragglers`",
    ),
    key(
        "mitigate_stragglers",
        Kind::Flag,
        "true",
        "Mitigate stragglers: rebalance or migrate the job if the gain exceeds the cost",
    ),
    key(
        "after_time_limit",
        Kind::Flag,
        "false",
        "Start the job again after its time limit, if it has saved a checkpoint meanwhile",
    ),
    key(
        "requeue",
        Kind::Flag,
        "true",
        "Queue the job again after an eviction or the loss of a node; false ends it",
    ),
];

/// Words of `if_unmet`.
pub static UNMET: &[&str] = &["end", "hold"];
/// Words of `gpu_binding`.
pub static GPU_BINDING: &[&str] = &["task", "node"];

/// Keys of the document that describe the only group of a job in the short form.
pub static SHORT: &[Key] = &[
    COMMAND,
    WORKERS_KEY,
    MIN_WORKERS,
    MAX_WORKERS,
    SIZES,
    WORKERS_PER_NODE,
    GANG,
    GPUS,
    GPU_TYPES,
    GPU_MEMORY,
    CPUS,
    MEMORY,
    PORTS,
    NODE_LABELS,
    NODES,
    EXCLUDE_NODES,
    WITHIN_KEY,
    super::layout::LAYOUT,
];

/// Keys of the document itself, the short form's included.
pub static JOB: &[Key] = &[
    key(
        "name",
        Kind::Text,
        "the file's name without its extension",
        "Name of the job",
    ),
    key("user", Kind::Text, "who runs `berth`", "Owner of the job"),
    key("queue", Kind::Text, "\"default\"", "Queue"),
    super::layout::ACCOUNTING,
    super::layout::BOOKING,
    key(
        "priority",
        Kind::Integer {
            min: i32::MIN as i64,
            max: i32::MAX as i64,
        },
        "0",
        "A higher priority is scheduled first in its queue",
    ),
    key(
        "groups",
        Kind::Tables(GROUP),
        "the short form's keys",
        "Groups of identical workers",
    ),
    key(
        "launcher",
        Kind::Text,
        "none",
        "Starts a framework on the workers: a name of `berth launchers`, or a file",
    ),
    COMMAND,
    WORKERS_KEY,
    MIN_WORKERS,
    MAX_WORKERS,
    SIZES,
    WORKERS_PER_NODE,
    GANG,
    GPUS,
    GPU_TYPES,
    GPU_MEMORY,
    CPUS,
    MEMORY,
    PORTS,
    NODE_LABELS,
    NODES,
    EXCLUDE_NODES,
    WITHIN_KEY,
    super::layout::LAYOUT,
    key(
        "array",
        Kind::Text,
        "one job",
        "Makes a job array: its indices, such as 0-99, and how many may run at a time: 0-99%10",
    ),
    key(
        "max_failures",
        Kind::Integer {
            min: 1,
            max: u32::MAX as i64,
        },
        "any number",
        "Once so many elements of an array have failed, those that have not started are cancelled",
    ),
    key(
        "parameters",
        Kind::Parameters,
        "none",
        "Values that elements of an array get: every combination of these lists, or one table for each element",
    ),
    key(
        "after",
        Kind::Texts,
        "[]",
        "Dependencies, by job id or name, each with a condition: 41:ok, 41:any, 41:failed, 41:started, 41:each",
    ),
    key(
        "after_one_of",
        Kind::Flag,
        "false",
        "One of the conditions in `after` is enough",
    ),
    key(
        "after_delay",
        Kind::Duration,
        "none",
        "Not before a job that `after` names as `started` has run so long",
    ),
    key(
        "if_unmet",
        Kind::Choice(UNMET),
        "\"end\"",
        "What becomes of the job if `after` can never be satisfied: it is cancelled (end), or waits for `berth release` (hold)",
    ),
    key(
        "one_at_a_time",
        Kind::Flag,
        "false",
        "Jobs of one user with this key and the same name run one after the other",
    ),
    key(
        "begin",
        Kind::Text,
        "at once",
        "Earliest start: a duration such as 2h, or a time such as 20:00 or 2026-12-24 20:00, in UTC unless an offset such as +02:00 or a zone such as Europe/Berlin follows",
    ),
    key("hold", Kind::Flag, "false", "Wait for `berth release`"),
    key(
        "ends_with",
        Kind::Text,
        "all groups",
        "Name of the group whose end is the job's end; the others are stopped then",
    ),
    key(
        "signal",
        Kind::Text,
        "none",
        "A signal before the time limit, such as USR1@120s, for processes that handle it",
    ),
    key(
        "gpu_binding",
        Kind::Choice(GPU_BINDING),
        "\"task\"",
        "Which GPUs a task sees: its own alone (task), or those of all tasks of its node, by LOCAL_RANK (node)",
    ),
    key(
        "slurm_env",
        Kind::Flag,
        "true",
        "Give tasks Slurm's variables",
    ),
    key(
        "allocation",
        Kind::Flag,
        "false",
        "Run the command on the first worker alone; within it, `berth run` starts programs on all of them",
    ),
    key(
        "jobs",
        Kind::Jobs,
        "one job",
        "A workflow: jobs by name, which may depend on each other; other top-level keys apply to all of them",
    ),
    key("env", Kind::Map, "{}", "Environment for every task"),
    key(
        "env_from_submitter",
        Kind::Texts,
        "[]",
        "Variables whose values are taken from the environment of `berth submit`; nothing else is",
    ),
    key(
        "work_dir",
        Kind::Path,
        "the directory of the submission, if the task can write there on its node; otherwise a new one, deleted after a week or 2,000 newer tasks",
        "Working directory of every task; a relative one starts at the job file's directory",
    ),
    key(
        "checkpoint",
        Kind::Table(CHECKPOINT),
        "3 in the agent's own directory",
        "Where checkpoints go",
    ),
    key(
        "restart",
        Kind::Table(RESTART),
        "3 restarts",
        "When and how often the job is started again",
    ),
    key(
        "time_limit",
        Kind::Duration,
        "none",
        "Longest time that an attempt may run",
    ),
    key(
        "expected",
        Kind::Duration,
        "unknown",
        "How long the job is expected to run",
    ),
    key(
        "grace",
        Kind::Duration,
        "\"10s\"",
        "Time between asking a task to stop and killing it",
    ),
    key(
        "start_now",
        Kind::Flag,
        "false",
        "Start in the next round or be rejected, instead of waiting",
    ),
    key(
        "speculation",
        Kind::Flag,
        "false",
        "Run speculative copies of straggler tasks in a group with gang = false; the first result counts",
    ),
    key(
        "kind",
        Kind::Choice(&["job", "service"]),
        "job",
        "A service answers requests until it is cancelled; the other keys describe one of its replicas",
    ),
    SERVICE[0],
    SERVICE[1],
    SERVICE[2],
    SERVICE[3],
    SERVICE[4],
    SERVICE[5],
    SERVICE[6],
    key(
        "share_gpus",
        Kind::Flag,
        "as the queue says",
        "While others wait, let another job of yours run on the same GPUs if both were measured to leave them mostly idle",
    ),
    key(
        "borrow",
        Kind::Flag,
        "only with berth.Gang",
        "With a range of workers: let Berth resize the running job, so that it grows into idle GPUs and gives them back",
    ),
    key(
        "preemptible",
        Kind::Flag,
        "true",
        "With false, the job is never preempted for speed; a higher priority, a quota or a drain still can stop it",
    ),
    key(
        "gradient_compression",
        Kind::Choice(&["fp16", "bf16", "powersgd"]),
        "none",
        "PyTorch's hook for DistributedDataParallel that compresses gradients; changes numerical results",
    ),
    key(
        "notify",
        Kind::Table(super::notify::KEYS),
        "as `berth notify` shows",
        "Notifications about this job: events and recipients",
    ),
    key(
        "dashboard",
        Kind::Integer {
            min: 1,
            max: 65_535,
        },
        "none",
        "The port that `berth forward` opens: a number, or 1 for the first of the first worker's own `ports`",
    ),
    key("labels", Kind::Map, "{}", "Free-form labels of the job"),
    key(
        "output",
        Kind::Text,
        "the agent's own file",
        "File for standard output, such as logs/%x-%j_%a-%t.txt; a relative path starts at the working directory",
    ),
    key(
        "error",
        Kind::Text,
        "that of `output`",
        "File for standard error",
    ),
    key(
        "append",
        Kind::Flag,
        "false",
        "Append to `output` and `error` instead of truncating them",
    ),
    key(
        "upload",
        Kind::Path,
        "none",
        "A directory that is uploaded with the job and becomes its working directory",
    ),
    key(
        "download",
        Kind::Texts,
        "[]",
        "Files of the working directory that `berth fetch` brings back, such as out/**",
    ),
    key(
        "datasets",
        Kind::Map,
        "{}",
        "Paths or URLs by name: fetched once for each node, and found in BERTH_DATASET_NAME",
    ),
    key(
        "secrets",
        Kind::Texts,
        "[]",
        "Your secrets that become variables",
    ),
    key(
        "secret_files",
        Kind::Texts,
        "[]",
        "Your secrets that become files; the variable has the path",
    ),
    key(
        "image",
        Kind::Text,
        "none",
        "The container: docker://REPOSITORY:TAG, an image file, a directory, or sha256:DIGEST",
    ),
    key(
        "mounts",
        Kind::Texts,
        "[]",
        "Paths of the node inside the container: SOURCE[:TARGET][:ro]",
    ),
];

/// The table that a key belongs to, when it is known somewhere but not where it was found.
pub(super) fn home_of(name: &str) -> Option<&'static str> {
    let tables: [(&str, &[Key]); 5] = [
        ("the top level", JOB),
        ("[[groups]]", GROUP),
        ("[groups.resources]", RESOURCES),
        ("[checkpoint]", CHECKPOINT),
        ("[restart]", RESTART),
    ];
    // The most specific table wins: most keys of a group are also keys of the short form.
    tables
        .iter()
        .rev()
        .find(|(_, keys)| keys.iter().any(|k| k.name == name))
        .map(|(table, _)| *table)
}
