//! A step: a program beside a running task, or a task with a terminal, held by a process of its own.
//!
//! ```text
//! keeper --starts--> berth-agent step --starts--> the program
//!                         ^ Unix socket
//!      agent --pipe--> masters --pipe--> whoever called `berth run`, `berth shell`
//! ```
//! The step host keeps what was printed until the caller has it, so agents and masters may die in between. It is a process of its task:
//! in its process group and its control group. The program has a session of its own, as in a terminal.
//!
//! A task's standard [`input`] is a step that takes input and prints nothing.

mod connection;
pub mod input;
pub(crate) mod leader;
mod pipe_readers;
mod program;
mod serve;

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use berth_agent_core::env::step_env;
use berth_agent_protocol::step::DEADLINE_VARIABLE;
use berth_agent_protocol::{GroupOfTask, LaunchTask, Seats};
use berth_proto::v1;
use berth_types::{Epoch, GpuShare, JobId, MILLI, Rank, TaskKey, TaskRules};

/// How a step is started.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Where it listens.
    #[arg(long)]
    pub socket: PathBuf,
    /// A terminal without typing and without output for so long is closed.
    #[arg(long, default_value = "12h", value_parser = humantime::parse_duration)]
    pub idle: Duration,
    /// Rows and columns of the terminal of a task, which is started at once.
    #[arg(long, num_args = 2)]
    pub terminal: Option<Vec<u16>>,
    /// With a terminal: the program's file.
    #[arg(long)]
    pub program: Option<PathBuf>,
    /// The name that it is called by, and its arguments.
    #[arg(last = true)]
    pub command: Vec<String>,
}

/// Holds a step until it is over. Returns the program's code if it is a task.
///
/// # Errors
/// If it cannot listen.
pub fn run(options: &Options) -> io::Result<ExitCode> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let code = runtime.block_on(serve::serve(options))?;
    // What still reads standard input may be left behind.
    runtime.shutdown_background();
    // Signals are told as shells tell them.
    Ok(ExitCode::from(u8::try_from(code).unwrap_or(1)))
}

/// The environment of a rank: that of its task, its place in the step, and what the caller asks for.
fn environment(begin: &v1::Begin) -> BTreeMap<String, String> {
    let own = std::env::vars_os();
    let own = own.filter_map(|(k, v)| Some((k.into_string().ok()?, v.into_string().ok()?)));
    let base: BTreeMap<String, String> = own.collect();
    let mut env = match &begin.cast {
        Some(cast) => {
            let launch = launch_of(cast, &base);
            let mut env = step_env(&base, &launch);
            let cpus = launch.millicpu / MILLI;
            for name in ["BERTH_CPUS", "OMP_NUM_THREADS"]
                .into_iter()
                .filter(|_| cast.cpu_share > 0)
            {
                let own = base.get(name).and_then(|text| text.parse::<u32>().ok());
                env.extend(own.map(|own| (name.to_owned(), own.min(cpus).to_string())));
            }
            for name in ["SLURM_STEP_ID", "SLURM_STEPID"] {
                env.entry(name.to_owned())
                    .and_modify(|step| *step = cast.step.to_string());
            }
            env
        }
        None => base,
    };
    // A caller in the job has the threads of its whole worker, unless it has set others.
    let threads = std::env::var("OMP_NUM_THREADS").ok();
    let is_inherited =
        |name: &str, value| name == "OMP_NUM_THREADS" && threads.as_ref() == Some(value);
    let asked = (begin.env.iter()).filter(|(name, value)| !is_inherited(name, value));
    env.extend(asked.map(|(name, value)| (name.clone(), value.clone())));
    if begin.time_limit_ms > 0 {
        let deadline_s = crate::clock::wall_ms().saturating_add(begin.time_limit_ms) / 1_000;
        env.insert(DEADLINE_VARIABLE.to_owned(), deadline_s.to_string());
    }
    env
}

/// The nodes, and which ranks each has.
fn seats(places: &[v1::Place]) -> (Vec<&v1::Place>, Vec<Seats>) {
    let mut nodes: Vec<&v1::Place> = Vec::new();
    let mut seats: Vec<Seats> = Vec::new();
    for place in places {
        let known = nodes.iter().position(|node| *node == place);
        let node = known.unwrap_or_else(|| {
            nodes.push(place);
            nodes.len() - 1
        });
        let node_rank = u32::try_from(node).unwrap_or(u32::MAX);
        match seats
            .last_mut()
            .filter(|seats| seats.node_rank == node_rank)
        {
            Some(seats) => seats.tasks += 1,
            None => seats.push(Seats {
                node_rank,
                tasks: 1,
            }),
        }
    }
    (nodes, seats)
}

/// The rank as if it were a task of its own job.
fn launch_of(cast: &v1::Cast, base: &BTreeMap<String, String>) -> LaunchTask {
    let text = |name: &str| base.get(name).cloned().unwrap_or_default();
    let number = |name: &str| text(name).parse::<u32>().unwrap_or_default();
    let (nodes, seats) = seats(&cast.places);
    let own = cast.places.get(cast.rank as usize);
    let here = cast.places.iter().enumerate();
    let here = here.filter(|(_, place)| Some(*place) == own);
    let ranks: Vec<usize> = here.map(|(rank, _)| rank).collect();
    let local_rank = ranks.iter().position(|rank| *rank == cast.rank as usize);
    let count = |n: usize| u32::try_from(n).unwrap_or(u32::MAX);
    let size = count(cast.places.len());
    let cpus = match (
        number("BERTH_CPUS").max(number("OMP_NUM_THREADS")),
        cast.cpu_share,
    ) {
        (all, 0) => all,
        (all, share) => (all.saturating_mul(share).saturating_add(MILLI / 2) / MILLI).max(1),
    };
    let visible = text("CUDA_VISIBLE_DEVICES");
    let gpus = visible.split(',').filter(|name| !name.is_empty());
    LaunchTask {
        key: TaskKey {
            job: JobId(text("BERTH_JOB_ID").parse().unwrap_or_default()),
            epoch: Epoch(number("BERTH_ATTEMPT")),
            rank: Rank(cast.rank),
        },
        job_name: text("BERTH_JOB_NAME"),
        user: text("BERTH_USER"),
        gpus: (0u16..)
            .zip(gpus)
            .map(|(gpu, _)| GpuShare {
                gpu,
                milligpu: MILLI,
            })
            .collect(),
        millicpu: cpus.saturating_mul(MILLI),
        world_size: size,
        local_rank: local_rank.map_or(0, count),
        local_world_size: count(ranks.len()),
        node_rank: nodes
            .iter()
            .position(|node| Some(*node) == own)
            .map_or(0, count),
        node_names: nodes.iter().map(|node| node.node_name.clone()).collect(),
        addresses: nodes.iter().map(|node| node.address.clone()).collect(),
        seats: seats.into(),
        master_addr: (cast.places.first()).map_or(String::new(), |first| first.address.clone()),
        master_port: u16::try_from(cast.master_port).unwrap_or_default(),
        group: GroupOfTask {
            name: text("BERTH_GROUP"),
            first_rank: 0,
            size,
            ..GroupOfTask::default()
        },
        rules: TaskRules {
            ..TaskRules::default()
        },
        ..LaunchTask::default()
    }
}
