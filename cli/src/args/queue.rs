//! `berth queue`.

use std::collections::BTreeMap;

use berth_job::jobfile::thousandths;
use berth_slurm::values;
use berth_types::{NO_LIMIT, QueueChange, Sharing};
use clap::{Args, Subcommand};

use super::values::time_limit;

/// Most GPUs that a flag may name.
const MAX_GPUS: u32 = 4_000_000;

/// What to do with a queue.
#[derive(Debug, Subcommand)]
pub(crate) enum QueueAction {
    /// List queues, like `berth queues`
    List,
    /// Set a queue's rules; those that are not named stay as they are
    Set(Box<QueueSet>),
    /// Remove a queue's rules: its jobs then count as jobs of `default`
    Delete {
        /// Its name
        name: String,
    },
}

/// `berth queue set`.
#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("rules").required(true).multiple(true))]
pub(crate) struct QueueSet {
    /// Name of the queue; jobs whose queue has no rules count as jobs of `default`
    pub(crate) name: String,
    /// GPUs that the queue is guaranteed; while it does not use them, others may
    #[arg(long, value_name = "GPUS", value_parser = gpus, group = "rules")]
    pub(crate) quota: Option<u64>,
    /// Its share of the GPUs that nobody is guaranteed or uses: with weight 2 twice as many as with weight 1
    #[arg(long, value_name = "NUMBER", group = "rules")]
    pub(crate) weight: Option<u32>,
    /// Most GPUs that its jobs may use at a time, or `none`
    #[arg(long, value_name = "GPUS", value_parser = limit, group = "rules")]
    pub(crate) limit: Option<u64>,
    /// Longest time limit of new jobs, and that of those which name none; or `none`
    #[arg(long, value_name = "LIMIT", value_parser = time_limit, group = "rules")]
    pub(crate) time_limit: Option<u64>,
    /// Highest priority of new jobs, or `none`
    #[arg(long, value_name = "NUMBER", value_parser = priority, allow_negative_numbers = true, group = "rules")]
    pub(crate) max_priority: Option<i32>,
    /// Who may submit to it, with commas between; `*` is everybody
    #[arg(long, value_name = "NAMES", value_delimiter = ',', group = "rules")]
    pub(crate) users: Option<Vec<String>>,
    /// Evict and hold a job once one of its GPUs has been idle for so long, with a warning at half of it; or `none`
    #[arg(long, value_name = "LIMIT", value_parser = time_limit, group = "rules")]
    pub(crate) idle_limit: Option<u64>,
    /// Let jobs that leave their GPUs mostly idle share them: `off`, among those of one `user`, or among `all`
    #[arg(long, value_name = "WITH", value_parser = sharing, group = "rules")]
    pub(crate) share_gpus: Option<Sharing>,
    /// The only nodes that its jobs run on, such as `n[1-4]`; `*` is all
    #[arg(long, value_name = "NODES", value_parser = nodes, group = "rules")]
    pub(crate) nodes: Option<std::vec::Vec<String>>,
    /// Labels that those nodes must have, as `NAME=VALUE` with commas between; `*` is none
    #[arg(long, value_name = "LABELS", value_parser = labels, group = "rules")]
    pub(crate) node_labels: Option<BTreeMap<String, String>>,
    /// Whether it takes the jobs that name no queue
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true", group = "rules")]
    pub(crate) default: Option<bool>,
    /// Time limit of jobs that name none, instead of the longest; or `none`
    #[arg(long, value_name = "LIMIT", value_parser = time_limit, group = "rules")]
    pub(crate) default_time: Option<u64>,
    /// Memory for each CPU of a script that names none, such as `4G`; 0 for no limit
    #[arg(long, value_name = "SIZE", value_parser = memory, group = "rules")]
    pub(crate) mem_per_cpu: Option<u64>,
    /// The only accounts that it takes, with commas between; `*` is any
    #[arg(long, value_name = "NAMES", value_delimiter = ',', group = "rules")]
    pub(crate) accounts: Option<Vec<String>>,
    /// The only classes of service that it takes; `*` is any
    #[arg(long, value_name = "NAMES", value_delimiter = ',', group = "rules")]
    pub(crate) qos: Option<Vec<String>>,
    /// Most GPUs that the jobs of one user hold at a time, or `none`
    #[arg(long, value_name = "GPUS", value_parser = limit, group = "rules")]
    pub(crate) user_limit: Option<u64>,
    /// Most jobs of one user that run at a time; 0 for no limit
    #[arg(long, value_name = "NUMBER", group = "rules")]
    pub(crate) user_jobs: Option<u32>,
    /// Whether, among equal priorities, the user goes first who has had fewer GPUs; on by default
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true", group = "rules")]
    pub(crate) fair_share: Option<bool>,
    /// How long a job runs at least before it is preempted; or `none`
    #[arg(long, value_name = "TIME", value_parser = time_limit, group = "rules")]
    pub(crate) min_run_time: Option<u64>,
    /// How long later submissions may keep a job waiting past its first-come turn; 2h by default
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration, group = "rules")]
    pub(crate) max_delay: Option<std::time::Duration>,
}

impl QueueSet {
    /// What changes.
    pub(crate) fn change(&self) -> QueueChange {
        QueueChange {
            quota_milligpu: self.quota,
            weight: self.weight,
            limit_milligpu: self.limit,
            time_limit_ms: self.time_limit,
            max_priority: self.max_priority,
            users: self.users.as_deref().map(names),
            idle_limit_ms: self.idle_limit,
            share_gpus: self.share_gpus,
            nodes: self.nodes.clone(),
            node_labels: self.node_labels.clone(),
            is_default: self.default,
            default_time_ms: self.default_time,
            mem_per_cpu_bytes: self.mem_per_cpu,
            accounts: self.accounts.as_deref().map(names),
            qos: self.qos.as_deref().map(names),
            user_limit_milligpu: self
                .user_limit
                .map(|limit| if limit == NO_LIMIT { 0 } else { limit }),
            user_limit_jobs: self.user_jobs,
            fair_share: self.fair_share,
            min_run_ms: self.min_run_time,
            max_delay_ms: self
                .max_delay
                .map(|delay| u64::try_from(delay.as_millis()).unwrap_or(u64::MAX)),
        }
    }
}

/// None stands for all.
fn names(given: &[String]) -> Vec<String> {
    match given.iter().any(|name| name == "*") {
        true => Vec::new(),
        false => given.iter().map(|name| name.trim().to_owned()).collect(),
    }
}

fn nodes(text: &str) -> Result<Vec<String>, String> {
    let given = values::nodes(text).ok_or("names such as n[1-4],m")?;
    Ok(names(&given))
}

fn labels(text: &str) -> Result<BTreeMap<String, String>, String> {
    let pair = |item: &str| {
        item.split_once('=')
            .map(|(name, value)| (name.trim().to_owned(), value.trim().to_owned()))
    };
    let pairs = text.split(',').filter(|item| *item != "*").map(pair);
    pairs
        .collect::<Option<_>>()
        .ok_or_else(|| "such as pool=gpu".to_owned())
}

fn memory(text: &str) -> Result<u64, String> {
    values::memory(&text.replace("iB", "")).ok_or_else(|| "such as 500M or 4G".to_owned())
}

/// Thousandths of GPUs.
fn gpus(text: &str) -> Result<u64, String> {
    let number: f64 = text.parse().map_err(|_| "a number of GPUs".to_owned())?;
    let milligpu = thousandths(number, MAX_GPUS).map_err(|(what, hint)| format!("{what}; {hint}"));
    milligpu.map(u64::from)
}

fn sharing(text: &str) -> Result<Sharing, String> {
    let text = if text == "none" { "off" } else { text };
    let named = Sharing::ALL
        .into_iter()
        .find(|(name, _)| name.eq_ignore_ascii_case(text));
    let hint = "`off`, `user` (jobs of one user) or `all` (of different users, too)";
    named
        .map(|(_, sharing)| sharing)
        .ok_or_else(|| hint.to_owned())
}

fn priority(text: &str) -> Result<i32, String> {
    match text {
        "none" => Ok(i32::MAX),
        number => number
            .parse()
            .map_err(|_| "a whole number, or `none`".to_owned()),
    }
}

fn limit(text: &str) -> Result<u64, String> {
    match text {
        "none" => Ok(NO_LIMIT),
        number => gpus(number).map_err(|what| format!("{what}, or `none`")),
    }
}
