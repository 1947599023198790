//! Every command and flag of `berth`.

mod bench;
mod forward;
mod local;
mod look;
mod pmix;
mod policy;
mod queue;
mod service;
mod setup;
mod slurm;
mod values;
mod watch;

use std::path::PathBuf;

use berth_tls::MAX_USES;
use clap::{Args, Parser, Subcommand};

pub(crate) use bench::{Bench, BenchRun, BenchSubmit, BenchWhat};
pub(crate) use forward::Forward;
pub(crate) use local::{Dev, Doctor, Down, Up};
pub(crate) use look::{Events, Jobs, Logs, Since};
pub(crate) use pmix::Pmix;
pub(crate) use policy::{PolicyAction, Why};
pub(crate) use queue::QueueAction;
pub(crate) use service::{Gateway, Key, KeyAction};
pub(crate) use setup::{Fetch, Secret, SecretAction};
pub(crate) use slurm::SlurmAction;
pub(crate) use values::{NewLimit, is_unlimited, time_limit};
pub(crate) use watch::{Demo, NotifyAction, Ui, Wait};

use self::values::duration;
use crate::show::Format;

/// Below the list of commands.
const FIRST_STEPS: &str = "\
First steps:
  berth dev                          a cluster on this machine, until Ctrl-C
  berth run -g 1 python3 train.py    run a command on one GPU, with its output here
  berth jobs                         what runs and what waits
  berth why JOB                      why a job waits, and what would start it";

/// Run jobs on a Berth cluster, look at them, and start a cluster on this machine.
#[derive(Debug, Parser)]
#[command(
    name = "berth",
    version,
    max_term_width = 100,
    arg_required_else_help = true,
    after_help = FIRST_STEPS
)]
pub(crate) struct Cli {
    /// How to reach the cluster and how to show the answer.
    #[command(flatten)]
    pub(crate) global: Global,
    /// What to do.
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// Flags of every command.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Options of every command")]
pub(crate) struct Global {
    /// Addresses of the cluster's masters, `host:port` with commas between [env: BERTH_ADDR] [default: 127.0.0.1:7600]
    #[arg(long, global = true, value_name = "ADDRESSES")]
    pub(crate) addr: Option<String>,
    /// Directory of a cluster on this machine, made by `berth up` [env: BERTH_DIR]
    #[arg(long, global = true, value_name = "DIR")]
    pub(crate) dir: Option<PathBuf>,
    /// Directory of your certificate, from `berth join` [env: BERTH_TLS_DIR]
    #[arg(long, global = true, value_name = "DIR")]
    pub(crate) tls_dir: Option<PathBuf>,
    /// How to write the answer
    #[arg(short, long, global = true, value_enum, default_value_t)]
    pub(crate) output: Format,
    /// Print tables without their headings
    #[arg(long, global = true, visible_alias = "noheader")]
    pub(crate) no_heading: bool,
    /// Give up if no master has answered after this time
    #[arg(long, global = true, value_name = "DURATION", value_parser = duration, default_value = "30s")]
    pub(crate) timeout: std::time::Duration,
}

impl Global {
    /// For Slurm's commands, which have no such flags.
    pub(crate) fn usual() -> Self {
        Self {
            addr: None,
            dir: None,
            tls_dir: None,
            output: Format::default(),
            no_heading: false,
            timeout: std::time::Duration::from_secs(30),
        }
    }
}

/// What to do.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Submit a job file or a script with #SBATCH lines, to run when there is room for it
    #[command(visible_alias = "sbatch")]
    Submit(Submit),
    /// Run a command on the cluster: show its output here, and exit with its exit code
    #[command(visible_alias = "srun")]
    Run(Run),
    /// Check a job file without submitting it
    Validate(Validate),
    /// List jobs: those that run, then those that wait
    #[command(visible_alias = "squeue")]
    Jobs(Jobs),
    /// Show all about one job
    #[command(visible_alias = "show")]
    Job {
        /// Id, the start of one, or a name
        id: String,
        /// Show what its GPU time went into: training, waiting, work that was lost
        #[arg(long)]
        ledger: bool,
    },
    /// Open a shell in a running job, or run a command there, with its files, environment and GPUs
    Shell(Shell),
    /// Make a port of a running job reachable here: Jupyter, TensorBoard, a dashboard
    Forward(Forward),
    /// List the frameworks that `launcher` in a job file starts
    Launchers {
        /// What to do instead
        #[command(subcommand)]
        action: Option<LaunchersAction>,
    },
    /// Run a command on another worker of the job that this program belongs to, as `ssh` does
    #[command(hide = true, disable_help_flag = true)]
    Rsh {
        /// As for `ssh`: options, host, command
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        args: Vec<String>,
    },
    /// End the step of the calling process if that dies
    #[command(hide = true)]
    GuardStep,
    /// Serve programs of MPI that are tasks of this job
    #[command(hide = true)]
    Pmi,
    /// Start and serve this worker's ranks of Open MPI
    #[command(hide = true)]
    Pmix(Pmix),
    /// Show what a job has printed
    Logs(Logs),
    /// Bring back the files that a job's `download` names
    Fetch(Fetch),
    /// Keep passwords and keys for your jobs
    Secret(Secret),
    /// Wait until jobs have ended or services serve; exit with the code of the first that did not end well
    Wait(Wait),
    /// The figures that a job has reported, step by step
    Metrics {
        /// The job, by id or name
        id: String,
    },
    /// Messages about your jobs, by webhook or mail
    Notify {
        /// What to change; without it, what holds now
        #[command(subcommand)]
        action: Option<NotifyAction>,
    },
    /// Open the cluster's page in a browser
    Ui(Ui),
    /// GPUs, the queue and a job's ranks in the terminal, as they change
    Top,
    /// List services, with their replicas and addresses
    Services,
    /// Keys that gateways ask for: create, list, delete
    Key(Key),
    /// Pass requests on to the replicas of services, until Ctrl-C
    Gateway(Gateway),
    /// Cancel jobs
    #[command(visible_alias = "scancel")]
    Cancel(Cancel),
    /// Keep waiting jobs from starting
    Hold(Several),
    /// Let held jobs start
    Release(Several),
    /// Stop running jobs and put them back into the queue; submit failed ones again
    Requeue {
        /// Which.
        #[command(flatten)]
        jobs: Several,
        /// Hold them there until `berth release`
        #[arg(long)]
        hold: bool,
        /// Start jobs that have ended from their beginning, not from their checkpoints
        #[arg(long)]
        fresh: bool,
    },
    /// Change how many elements of an array may run at a time
    Limit {
        /// Id of the array
        id: String,
        /// How many; 0 for no limit
        limit: u32,
    },
    /// Change the time limit of a job that waits or runs
    #[command(name = "time-limit")]
    TimeLimit {
        /// Id of the job, or its name
        id: String,
        /// The whole time of an attempt, such as 12h, or `none`; +2h adds to it
        #[arg(value_parser = values::new_limit)]
        limit: NewLimit,
        /// Do not ask if the job has run for longer, and ends at once
        #[arg(short, long)]
        yes: bool,
    },
    /// Show the jobs that were submitted in one file, and what decides when they are done
    Workflow {
        /// One of its jobs
        id: String,
    },
    /// Change a job's number of workers
    Scale(Scale),
    /// Explain why a job waits, and what would start it
    Why {
        /// Id, the start of one, or a name
        id: String,
        /// Explain why a running job was given the nodes that it has
        #[arg(long)]
        placed: bool,
    },
    /// List the cluster's nodes and their GPUs
    #[command(visible_alias = "sinfo")]
    Nodes,
    /// Show one node, or take it or some of its GPUs out of service
    Node(Node),
    /// Take nodes out of service: running jobs finish there, and no new ones start
    Drain(Drain),
    /// Put nodes back into service
    Undrain {
        /// Names of nodes, also as `n[1-3]`
        #[arg(required = true)]
        nodes: Vec<String>,
    },
    /// List queues: how many GPUs each is guaranteed, may have at most, and uses now
    #[command(visible_alias = "sshare")]
    Queues,
    /// Change what a queue is guaranteed and may have, and who may use it
    Queue {
        /// What to do.
        #[command(subcommand)]
        action: QueueAction,
    },
    /// List the times for which nodes are set aside
    Reservations,
    /// Install Slurm's commands, or take over a site's configuration
    Slurm {
        /// What to do.
        #[command(subcommand)]
        action: SlurmAction,
    },
    /// Show or change whether the learned policy decides where jobs run
    Policy {
        /// What to do; without it `show`.
        #[command(subcommand)]
        action: Option<PolicyAction>,
    },
    /// Show what happened in the cluster: starts, ends, failures, changes
    Events(Events),
    /// Show the cluster at a glance: jobs, nodes, GPUs in use, masters
    Status,
    /// Check whether the cluster and its nodes are fit for jobs, and say what to do if not
    Doctor(Doctor),
    /// Show what GPU time went into, by queue and user
    Report {
        /// How far back, at most 31 days: 24h, a date, or a time such as "08:00 Europe/Berlin"; whole hours count
        #[arg(long, value_name = "WHEN", value_parser = look::ago, default_value = "24h")]
        since: std::time::Duration,
    },
    /// List the masters, which plan and keep the cluster's state; add, remove or replace one
    Masters(Masters),
    /// Save the cluster's state into a file: jobs, queues, nodes and settings, but no checkpoints
    Backup {
        /// The file to write
        file: PathBuf,
    },
    /// Start a new cluster from a backup: makes the data directory of one of its masters
    Restore(Restore),
    /// Simulate a change, such as more nodes: how long would jobs wait and take? Changes nothing
    #[command(name = "what-if")]
    WhatIf(WhatIf),
    /// Set up certificates for a cluster on several hosts
    Init(Init),
    /// Make a token that lets a node, a person or a master join a cluster on several hosts
    Token {
        /// What to do.
        #[command(subcommand)]
        action: TokenAction,
    },
    /// Join a cluster on several hosts: turn a token into a certificate
    Join(Join),
    /// Certificates: show your own, list, revoke, renew
    Cert {
        /// What to do.
        #[command(subcommand)]
        action: Option<CertAction>,
    },
    /// Start a cluster on this machine that runs until `berth down`
    Up(Up),
    /// Stop a cluster that `berth up` started
    Down(Down),
    /// Run the smallest cluster on this machine, one master and one node, until Ctrl-C
    Dev(Dev),
    /// Show the page on a busy cluster whose nodes and jobs are made up, until Ctrl-C
    Demo(Demo),
    /// Measure how fast a cluster takes and runs jobs
    Bench(Bench),
    /// Print the JSON Schema of job files
    Schema,
    /// Print what makes a shell complete commands, jobs, nodes and queues with Tab
    ///
    /// For bash, add this line to ~/.bashrc: source <(berth completion bash)
    Completion {
        /// Which shell
        #[arg(value_enum)]
        shell: clap_complete::Shell,
    },
    /// Explain the exit codes of `berth`
    #[command(name = "exit-codes", after_help = crate::failure::EXIT_CODES)]
    ExitCodes,
}

/// `berth submit`.
#[derive(Debug, Args)]
pub(crate) struct Submit {
    /// Job file (.toml, .yaml or .yml), or `-` for standard input
    pub(crate) file: PathBuf,
    /// Change a key of the job file, such as gpus=2 or env.LR=0.1; lists are counted from 0: groups.0.workers=8
    #[arg(long, value_name = "KEY=VALUE")]
    pub(crate) set: Vec<String>,
    /// Wait until the job has ended, and exit with its exit code; for a service, until it serves
    #[arg(long)]
    pub(crate) wait: bool,
    /// The same, and show the output of its first worker meanwhile
    #[arg(long, visible_alias = "follow-logs")]
    pub(crate) logs: bool,
    /// Print only the job's id
    #[arg(long)]
    pub(crate) parsable: bool,
    /// Only check and show what would be submitted
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// For scripts that try again: the same key (a UUIDv7) never makes a second job
    #[arg(long, value_name = "UUID")]
    pub(crate) key: Option<uuid::Uuid>,
    /// Send a large upload without asking
    #[arg(short, long)]
    pub(crate) yes: bool,
}

/// `berth what-if`.
#[derive(Debug, Default, Args)]
pub(crate) struct WhatIf {
    /// Add nodes like those of a pool: a pool's name, a class such as `a100x8`, or a node's name
    #[arg(long, value_name = "POOL=COUNT")]
    pub(crate) add_nodes: Vec<String>,
    /// Take nodes out of service: names, also as `n[1-3]`, a rack, or a pool
    #[arg(long, value_name = "NODES")]
    pub(crate) drain: Vec<String>,
    /// Plan with another scheduling policy
    #[arg(long, value_name = "NAME")]
    pub(crate) policy: Option<String>,
    /// Submit this job file as well
    #[arg(long, value_name = "FILE")]
    pub(crate) submit: Vec<PathBuf>,
    /// Give a service so many replicas
    #[arg(long, value_name = "SERVICE=COUNT")]
    pub(crate) replicas: Vec<String>,
    /// Look at a backup instead of the running cluster
    #[arg(long, value_name = "FILE")]
    pub(crate) backup: Option<PathBuf>,
    /// How long a job that was stopped takes to start again [default: 30s]
    #[arg(long, value_name = "DURATION")]
    pub(crate) restart_cost: Option<String>,
    /// How often jobs save a checkpoint, or `continuous`, or `never` [default: 30m]
    #[arg(long, value_name = "DURATION")]
    pub(crate) checkpoint_every: Option<String>,
    /// A cluster file that says how fast the cluster's GPU models are [default: sia-het64]
    #[arg(long, value_name = "FILE-OR-NAME")]
    pub(crate) gpu_speeds: Option<String>,
    /// Most jobs to list, those that change most first
    #[arg(long, default_value_t = 20)]
    pub(crate) limit: u32,
}

/// `berth run`.
#[derive(Debug, Args)]
#[command(after_help = "\
Options for berth stand before the program; whatever follows it is the program's own.
Example: berth run -n 2 -g 1 python3 train.py --epochs 3")]
pub(crate) struct Run {
    /// Name of the job [default: the program's]
    #[arg(long)]
    pub(crate) name: Option<String>,
    /// Number of workers: copies of the program, which start together [default: 1; in an allocation all of its workers]
    #[arg(short = 'n', long)]
    pub(crate) workers: Option<u32>,
    /// GPUs per worker, such as 1, or 0.5 to share one [default: 0; in an allocation all that its workers have]
    #[arg(short, long)]
    pub(crate) gpus: Option<String>,
    /// CPUs per worker [default: 1, or its GPUs' share; in an allocation without --gpus all that its workers have]
    #[arg(short, long)]
    pub(crate) cpus: Option<String>,
    /// Memory per worker, such as 16GiB [default: not limited]
    #[arg(long, value_name = "SIZE", conflicts_with = "job")]
    pub(crate) mem: Option<String>,
    /// Longest time that it may take, such as 2h
    #[arg(short, long, value_name = "LIMIT")]
    pub(crate) time: Option<String>,
    /// Queue
    #[arg(short, long, conflicts_with = "job")]
    pub(crate) queue: Option<String>,
    /// Start the program with a launcher, such as torchrun or ray: `berth launchers` lists them
    #[arg(long, value_name = "NAME", conflicts_with_all = ["job", "pty"])]
    pub(crate) launcher: Option<String>,
    /// Run it in this container: docker://REPOSITORY:TAG, an image file or a directory
    #[arg(long, conflicts_with = "job")]
    pub(crate) image: Option<String>,
    /// Send this directory along, and start there
    #[arg(long, value_name = "DIRECTORY", conflicts_with = "job")]
    pub(crate) upload: Option<String>,
    /// Send a large upload without asking
    #[arg(short, long)]
    pub(crate) yes: bool,
    /// Give the program a terminal, for `berth run --pty -g 1 bash`
    #[arg(long)]
    pub(crate) pty: bool,
    /// Start the program on the workers of this running job instead of as a job of its own
    #[arg(long, value_name = "ID")]
    pub(crate) job: Option<String>,
    /// On the workers of a job: use CPUs and GPUs that other programs there use, too
    #[arg(long)]
    pub(crate) overlap: bool,
    /// On the workers of a job: put the number of its worker before each line
    #[arg(short, long)]
    pub(crate) label: bool,
    /// Set a key that a job file has, such as env.LR=0.1 or time_limit=2h
    #[arg(long, value_name = "KEY=VALUE")]
    pub(crate) set: Vec<String>,
    /// Program and arguments
    #[arg(required = true, trailing_var_arg = true)]
    pub(crate) command: Vec<String>,
}

/// `berth shell`.
#[derive(Debug, Args)]
pub(crate) struct Shell {
    /// Id of the job, or its name
    pub(crate) id: String,
    /// Which of its workers
    #[arg(long, default_value_t = 0)]
    pub(crate) rank: u32,
    /// Program and arguments instead of a shell
    #[arg(last = true)]
    pub(crate) command: Vec<String>,
}

/// `berth launchers`.
#[derive(Debug, Subcommand)]
pub(crate) enum LaunchersAction {
    /// Print a launcher's file, as a beginning for one of your own
    Show {
        /// Its name
        name: String,
    },
}

/// `berth validate`.
#[derive(Debug, Args)]
pub(crate) struct Validate {
    /// Job file, or `-` for standard input
    pub(crate) file: PathBuf,
    /// Change a key of the job file
    #[arg(long, value_name = "KEY=VALUE")]
    pub(crate) set: Vec<String>,
}

/// `berth cancel`.
#[derive(Debug, Args)]
pub(crate) struct Cancel {
    /// Ids of jobs, as `berth jobs` shows them; of an array's elements 7_3 or 7_[3-9]
    #[arg(required = true)]
    pub(crate) ids: Vec<String>,
    /// Do not ask before cancelling a job whose id was not given in full
    #[arg(short, long)]
    pub(crate) yes: bool,
}

/// `berth hold` and its like.
#[derive(Debug, Args)]
pub(crate) struct Several {
    /// Ids of jobs, or their names
    #[arg(required = true)]
    pub(crate) ids: Vec<String>,
}

/// `berth scale`.
#[derive(Debug, Args)]
pub(crate) struct Scale {
    /// Id in full, or a name
    pub(crate) id: String,
    /// How many workers, or replicas of a service, such as `4` or `2-8`
    #[arg(value_parser = workers)]
    pub(crate) workers: std::ops::RangeInclusive<u32>,
    /// Which group of workers, if the job file has several
    #[arg(long, value_name = "NAME")]
    pub(crate) group: Option<String>,
}

/// `berth node`.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true, arg_required_else_help = true)]
pub(crate) struct Node {
    /// What to do.
    #[command(subcommand)]
    pub(crate) action: Option<NodeAction>,
    /// Name, or the start of one
    pub(crate) name: Option<String>,
}

/// What to do with a node.
#[derive(Debug, Subcommand)]
pub(crate) enum NodeAction {
    /// Confirm that lost nodes run nothing any more, such as after pulling the plug: their jobs start elsewhere
    Fence {
        /// Names of nodes, also as `n[1-3]`
        #[arg(required = true)]
        nodes: Vec<String>,
    },
    /// Take nodes, or GPUs of a node, out of service until they are returned
    ///
    /// Jobs that run there move to other nodes after their next checkpoint.
    Quarantine {
        /// Names of nodes, also as `n[1-3]`
        #[arg(required = true)]
        nodes: Vec<String>,
        /// Only these GPUs, by number or UUID, with commas between
        #[arg(short, long, value_name = "GPU", value_delimiter = ',')]
        gpu: Vec<String>,
        /// A note for others, shown with the node
        #[arg(short, long)]
        reason: String,
    },
    /// Test nodes or GPUs that are out of service now, and use them again if they pass
    Return {
        /// Names of nodes, also as `n[1-3]`
        #[arg(required = true)]
        nodes: Vec<String>,
        /// Only these GPUs, by number or UUID, with commas between
        #[arg(short, long, value_name = "GPU", value_delimiter = ',')]
        gpu: Vec<String>,
    },
}

/// `berth drain`.
#[derive(Debug, Args)]
pub(crate) struct Drain {
    /// Names of nodes, also as `n[1-3]`
    #[arg(required = true)]
    pub(crate) nodes: Vec<String>,
    /// A note for others, shown with the node
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) reason: String,
    /// Stop running jobs, too, and start them again on other nodes: from their last checkpoint, or from the
    /// beginning if they have none. At a terminal it asks first
    #[arg(long)]
    pub(crate) evict: bool,
    /// Do not ask before jobs are stopped
    #[arg(long, short = 'y')]
    pub(crate) yes: bool,
}

/// `berth masters`.
#[derive(Debug, Args)]
pub(crate) struct Masters {
    /// What to do.
    #[command(subcommand)]
    pub(crate) action: Option<MastersAction>,
}

/// How to change which masters there are.
#[derive(Debug, Subcommand)]
pub(crate) enum MastersAction {
    /// List them
    List,
    /// Add a master: it copies the cluster's state first, and counts as a member once it has caught up
    Add {
        /// A new id, never used before
        id: u64,
        /// Where it listens, `host:port`
        #[arg(
            value_name = "ADDRESS",
            required_unless_present = "at",
            conflicts_with = "at"
        )]
        address: Option<String>,
        /// Where it listens, as a flag
        #[arg(id = "at", long = "address", value_name = "ADDRESS")]
        at: Option<String>,
    },
    /// Remove a master
    Remove {
        /// Its id
        id: u64,
    },
    /// Put a new master into the place of another
    Replace {
        /// The one that goes
        id: u64,
        /// Id of the new one [default: one more than the largest]
        #[arg(long, visible_alias = "id", value_name = "ID")]
        with: Option<u64>,
        /// Where the new one listens [default: the old one's address]
        #[arg(long)]
        address: Option<String>,
    },
}

/// `berth restore`.
#[derive(Debug, Args)]
pub(crate) struct Restore {
    /// The backup
    pub(crate) file: PathBuf,
    /// Data directory to make; must not exist or be empty
    #[arg(long)]
    pub(crate) data_dir: PathBuf,
    /// Id of the master whose data directory this is
    #[arg(long)]
    pub(crate) id: u64,
    /// Where it will listen, if it is the only master
    #[arg(
        long,
        value_name = "HOST:PORT",
        required_unless_present = "master",
        conflicts_with = "master"
    )]
    pub(crate) address: Option<String>,
    /// If there are several: each master of the new cluster; give the same list for every one of them
    #[arg(long, value_name = "ID=HOST:PORT")]
    pub(crate) master: Vec<String>,
    /// Job ids to skip: more than were issued after the backup, and the same for every master [default: 1000000]
    #[arg(long, value_name = "IDS")]
    pub(crate) bump: Option<u64>,
}

/// `berth init`.
#[derive(Debug, Args)]
pub(crate) struct Init {
    /// Directory for the cluster's certificate authority; keep it secret
    #[arg(value_name = "DIR")]
    pub(crate) dir: PathBuf,
    /// Name of the first admin, whose certificate is put into DIR/admin
    #[arg(long, default_value = "admin")]
    pub(crate) admin: String,
}

/// `berth token`.
#[derive(Debug, Subcommand)]
pub(crate) enum TokenAction {
    /// Make a token; for admins
    Create(TokenCreate),
    /// Make a token for a program that reads metrics, such as Prometheus, and may do nothing else
    Metrics(TokenMetrics),
}

/// `berth token create`.
#[derive(Debug, Args)]
pub(crate) struct TokenCreate {
    /// admin, submitter, viewer, node, master or gateway
    #[arg(long)]
    pub(crate) role: berth_types::Role,
    /// Who joins: a person, a node's name or the start of names and `*`, a master's id
    #[arg(long)]
    pub(crate) name: String,
    /// How long it is good, a week at most
    #[arg(long = "for", value_name = "DURATION", value_parser = duration, default_value = "1h")]
    pub(crate) valid_for: std::time::Duration,
    /// How many nodes may join with it
    #[arg(long, default_value_t = 1, value_parser = uses)]
    pub(crate) uses: u32,
}

/// `berth token metrics`.
#[derive(Debug, Args)]
pub(crate) struct TokenMetrics {
    /// Its name; a token that has it already is no longer good
    pub(crate) name: String,
    /// The directory with the certificates of this master or agent (its `tls_dir`); the file `metrics-tokens` there gets the token's hash
    #[arg(long, value_name = "DIR", default_value = "/etc/berth/tls")]
    pub(crate) into: PathBuf,
}

/// `berth join`.
#[derive(Debug, Args)]
pub(crate) struct Join {
    /// The token, or `-` to read it from standard input [env: BERTH_TOKEN]
    #[arg(long)]
    pub(crate) token: Option<String>,
    /// The name to join under, if the token is for several
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) name: String,
}

/// `berth cert`.
#[derive(Debug, Subcommand)]
pub(crate) enum CertAction {
    /// Show your own certificate
    Show,
    /// List who has joined, with the newest certificate of each, and who is revoked; for admins
    List,
    /// End every certificate of somebody, and the connections that use them; for admins
    Revoke {
        /// Their role
        role: berth_types::Role,
        /// Their name
        name: String,
        /// Also if `berth cert list` does not have them: for a certificate from `berth init` or `berth cert issue`
        #[arg(long)]
        unlisted: bool,
    },
    /// Fetch a new certificate of your own now; commands do it by themselves when it is time
    Renew,
    /// Make a certificate with the authority's key, without a master: when no admin is left
    Issue {
        /// Directory of ca.pem and ca-key.pem
        #[arg(long, value_name = "DIR")]
        authority: PathBuf,
        /// Its role
        #[arg(long)]
        role: berth_types::Role,
        /// Its name
        #[arg(long)]
        name: String,
    },
}

/// The master takes none for one, as where nothing is said.
fn uses(text: &str) -> Result<u32, String> {
    let uses = text.parse().ok().filter(|n| (1..=MAX_USES).contains(n));
    uses.ok_or_else(|| format!("give a number from 1 to {MAX_USES}"))
}

/// `4`, or `2-8`. Which numbers make sense is the cluster's to say.
fn workers(text: &str) -> Result<std::ops::RangeInclusive<u32>, String> {
    let (min, max) = text.split_once('-').unwrap_or((text, text));
    match (min.trim().parse(), max.trim().parse()) {
        (Ok(min), Ok(max)) => Ok(min..=max),
        _ => Err("give a number such as 4, or a range such as 2-8".to_owned()),
    }
}

#[cfg(test)]
mod tests;
