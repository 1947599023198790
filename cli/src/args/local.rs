//! `berth up`, `berth down`, `berth dev` and `berth doctor`.

use clap::Args;

use super::values::duration;

/// `berth up`.
#[derive(Clone, Debug, Args)]
pub(crate) struct Up {
    /// Number of masters: 1, 3 or 5 [default: 3, or 1 with real GPUs]
    #[arg(long)]
    pub(crate) masters: Option<u32>,
    /// Number of nodes with pretended GPUs [default: 3; one with the real GPUs where there is a driver]
    #[arg(long)]
    pub(crate) agents: Option<u32>,
    /// GPUs that each node pretends to have; programs do not find any [default: 2]
    #[arg(long, value_name = "N")]
    pub(crate) gpus_per_agent: Option<u32>,
    /// Model of these GPUs, for jobs that ask for one [default: sim]
    #[arg(long, value_name = "NAME")]
    pub(crate) gpu_model: Option<String>,
    /// Memory of each of these GPUs [default: 16GiB]
    #[arg(long, value_name = "MEMORY")]
    pub(crate) gpu_memory: Option<String>,
    /// Let these accounts of this machine in, with commas between; their jobs run as you
    #[arg(long, value_name = "ACCOUNTS", value_delimiter = ',')]
    pub(crate) invite: Option<Vec<String>>,
    /// Hosts that messages may be sent to, with commas between, such as hooks.slack.com
    #[arg(long, value_name = "HOSTS", value_delimiter = ',')]
    pub(crate) webhooks: Option<Vec<String>>,
    /// As root: start the installed services instead, now and at every boot. Everybody's jobs run under their own accounts
    #[arg(long, conflicts_with_all = [
        "masters", "agents", "gpus_per_agent", "gpu_model", "gpu_memory", "invite", "webhooks", "cpus_per_agent", "memory_per_agent", "policy", "storage",
    ])]
    pub(crate) team: bool,
    /// CPUs that each node offers [default: what the machine has]
    #[arg(long, value_name = "N")]
    pub(crate) cpus_per_agent: Option<String>,
    /// Memory that each node offers [default: what the machine has]
    #[arg(long, value_name = "MEMORY")]
    pub(crate) memory_per_agent: Option<String>,
    /// Scheduling policy: which jobs start first, and where [default: learned]
    #[arg(long, value_name = "NAME")]
    pub(crate) policy: Option<String>,
    /// How masters store the cluster's state: redb or sled [default: redb]
    #[arg(long, value_name = "NAME")]
    pub(crate) storage: Option<String>,
    /// How long to wait until the cluster is ready
    #[arg(long, value_parser = duration, default_value = "30s")]
    pub(crate) ready_within: std::time::Duration,
}

/// `berth down`.
#[derive(Debug, Args)]
pub(crate) struct Down {
    /// Let running jobs go on; `berth up` with the same directory finds them again
    #[arg(long)]
    pub(crate) keep_tasks: bool,
    /// Delete its files, too: state, logs and checkpoints
    #[arg(long)]
    pub(crate) purge: bool,
}

/// `berth dev`.
#[derive(Debug, Args)]
pub(crate) struct Dev {
    /// GPUs that the node pretends to have; programs do not find any [default: the real ones, or 2 without a driver]
    #[arg(long)]
    pub(crate) gpus: Option<u32>,
    /// Let these accounts of this machine in, with commas between; their jobs run as you
    #[arg(long, value_name = "ACCOUNTS", value_delimiter = ',')]
    pub(crate) invite: Option<Vec<String>>,
    /// Port of the master
    #[arg(long, default_value_t = 7600)]
    pub(crate) port: u16,
    /// Scheduling policy: which jobs start first, and where [default: learned]
    #[arg(long, value_name = "NAME")]
    pub(crate) policy: Option<String>,
}

/// `berth doctor`.
#[derive(Debug, Args)]
pub(crate) struct Doctor {
    /// Nodes to look at, also as `n[1-3]` [default: the first 32]
    pub(crate) nodes: Vec<String>,
    /// Look at this machine alone, without a cluster and without jobs
    #[arg(long, conflicts_with_all = ["nodes", "image", "queue"])]
    pub(crate) local: bool,
    /// An image with PyTorch, for the all-reduce [default: the nodes' python3, or that of the active environment]
    #[arg(long)]
    pub(crate) image: Option<String>,
    /// Queue of its jobs
    #[arg(short, long)]
    pub(crate) queue: Option<String>,
}
