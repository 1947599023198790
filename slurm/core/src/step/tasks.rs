//! What each task of a step runs, sees and is told, once the step has its nodes.

use berth_types::output_pattern::Placeholders;
use berth_types::slurm_env::runs;
use berth_types::{Indices, hostlist};

use super::{Part, count};
use crate::environment::Env;
use crate::options::Options;
use crate::{Refusal, job};

/// One task.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Task {
    /// Its node, counted over all parts.
    pub node: usize,
    /// The program and its arguments.
    pub command: Vec<String>,
    /// Its own variables.
    pub env: Env,
    /// Which of the step's GPUs on its node it sees; all if empty.
    pub gpus: Vec<u32>,
    /// Standard input, output and error.
    pub streams: [Output; 3],
}

/// The other end of a task's stream.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Output {
    /// That of `srun`.
    #[default]
    Caller,
    /// A file that `srun` opens for all tasks.
    Shared(String),
    /// A file on the task's node.
    Own(String),
}

/// What a step has got.
#[derive(Clone, Copy, Debug)]
pub struct Facts<'a> {
    /// For the names of files, with the step's number.
    pub job: Placeholders<'a>,
    /// Its workers, over all parts.
    pub workers: &'a [u32],
    /// Their nodes.
    pub hosts: &'a [String],
    /// Their names, where `hosts` has addresses.
    pub names: &'a [String],
    /// Where its tasks start.
    pub directory: &'a str,
}

/// What all tasks are told.
pub fn variables(parts: &[Part], facts: &Facts<'_>) -> Env {
    let seats = || parts.iter().flat_map(|part| &part.seats);
    let (tasks, nodes) = (
        seats().map(|seat| seat.tasks).sum::<u32>().to_string(),
        facts.hosts.len().to_string(),
    );
    let by_node = runs(seats().map(|seat| seat.tasks));
    let mut env = Env::new();
    let mut all = |names: &str, value: &str| {
        env.extend(
            names
                .split(' ')
                .map(|name| (name.to_owned(), value.to_owned())),
        )
    };
    all(
        "SLURM_STEP_ID SLURM_STEPID",
        &facts.job.step.unwrap_or(0).to_string(),
    );
    all(
        "SLURM_STEP_NODELIST",
        &hostlist::fold_in_order(&Vec::from_iter(facts.hosts.iter().map(String::as_str))),
    );
    // A step within this one would lack the list of an arbitrary distribution.
    let options = parts
        .first()
        .map(|part| &part.options)
        .filter(|options| !super::is_arbitrary(options));
    if let Some(text) =
        options.and_then(|options| crate::values::distribution(options.get("distribution")?))
    {
        let (kind, size) = text
            .split_once('=')
            .map_or((&*text, None), |(kind, size)| (kind, Some(size)));
        all("SLURM_DISTRIBUTION", kind);
        size.inspect(|size| all("SLURM_DIST_PLANESIZE", size));
    }
    all("SLURM_PRIO_PROCESS", "0");
    all("SLURM_TOPOLOGY_ADDR_PATTERN", "node");
    all("SLURM_STEP_NUM_NODES", &nodes);
    all("SLURM_STEP_NUM_TASKS", &tasks);
    all("SLURM_STEP_TASKS_PER_NODE", &by_node);
    if parts
        .first()
        .is_some_and(|part| !part.options.has("preserve-env") && !part.options.has("interactive"))
    {
        all("SLURM_NTASKS SLURM_NPROCS", &tasks);
        all("SLURM_NNODES", &nodes);
        all("SLURM_TASKS_PER_NODE", &by_node);
    }
    env
}

/// The tasks by rank.
///
/// # Errors
/// If a binding or the name of a file cannot be read.
pub fn tasks(parts: &[Part], facts: &Facts<'_>) -> Result<Vec<Task>, Refusal> {
    let (mut all, mut first_node) = (Vec::new(), 0);
    let seats = Vec::from_iter(super::seats_on(parts, facts.workers));
    for part in parts {
        let mut ranks = vec![Vec::new(); part.seats.len()];
        for (rank, seat) in (all.len()..).zip(&part.order) {
            ranks[*seat].push(rank.to_string());
        }
        let ranks = Vec::from_iter(ranks.iter().map(|own| own.join(",")));
        let mut next = vec![0; part.seats.len()];
        for &index in &part.order {
            let (rank, node, seat, local) = (
                count(all.len()),
                first_node + index,
                seats[first_node + index],
                next[index],
            );
            next[index] += 1;
            let name = &facts.names[node];
            let mut env = vec![
                ("SLURM_PROCID", rank.to_string()),
                ("SLURM_LOCALID", local.to_string()),
                ("SLURM_NODEID", node.to_string()),
                ("SLURM_GTIDS", ranks[index].clone()),
                ("SLURM_CPUS_ON_NODE", seat.cpus.to_string()),
                // Scripts and the daemons of `mpirun` look for it in the node list.
                ("SLURMD_NODENAME", facts.hosts[node].clone()),
                ("SLURM_TOPOLOGY_ADDR", name.clone()),
            ];
            env.extend((seat.gpus > 0).then(|| ("SLURM_GPUS_ON_NODE", seat.gpus.to_string())));
            env.extend(of_options(&part.options));
            let place = Placeholders {
                rank,
                node_rank: count(node),
                node: name,
                ..facts.job
            };
            let stream = |pattern| stream(pattern, place, facts.directory);
            let (output, error) = (part.options.get("output"), part.options.get("error"));
            all.push(Task {
                node,
                command: part.command.clone(),
                env: env
                    .into_iter()
                    .map(|(name, value)| (name.to_owned(), value))
                    .collect(),
                gpus: binding(&part.options, local, seat.gpus)?,
                streams: [
                    stream(part.options.get("input"))?,
                    stream(output)?,
                    stream(error.or(output))?,
                ],
            });
        }
        first_node += part.seats.len();
    }
    Ok(all)
}

/// The variables that repeat a step's options.
fn of_options(options: &Options) -> impl Iterator<Item = (&'static str, String)> {
    let names = [
        ("cpus-per-task", "SLURM_CPUS_PER_TASK"),
        ("ntasks-per-node", "SLURM_NTASKS_PER_NODE"),
        ("gpus-per-task", "SLURM_GPUS_PER_TASK"),
    ];
    names
        .into_iter()
        .filter_map(|(option, name)| Some((name, options.get(option)?.to_owned())))
}

/// A warning if a map or a mask leaves a task none of the step's GPUs.
pub(super) fn unbound(part: &Part) -> Option<String> {
    let (name, text) = part
        .options
        .last_of(&["gpu-bind", "tres-bind"])
        .filter(|(_, text)| text.contains("_gpu:"))?;
    let mut seats = part.seats.iter().filter(|seat| seat.gpus > 0);
    seats
        .any(|seat| {
            (0..seat.tasks).any(|local| binding(&part.options, local, seat.gpus) == Ok(Vec::new()))
        })
        .then(|| {
            format!(
                "--{name}={text} names a GPU that the step lacks, so a task sees all of the step's"
            )
        })
}

fn stream(
    pattern: Option<&str>,
    place: Placeholders<'_>,
    directory: &str,
) -> Result<Output, Refusal> {
    let nothing = Output::Own("/dev/null".to_owned());
    let pattern = match pattern.unwrap_or("all") {
        "all" | "ALL" | "-" => return Ok(Output::Caller),
        "none" | "NONE" => return Ok(nothing),
        own if let Ok(rank) = own.parse::<u32>() => {
            return Ok(if rank == place.rank {
                Output::Caller
            } else {
                nothing
            });
        }
        pattern => pattern,
    };
    let name = place.fill(pattern).map_err(|what| {
        Refusal::new(format!(
            "the name `{pattern}` has {what}, which stands for nothing"
        ))
    })?;
    let other = Placeholders {
        rank: u32::MAX,
        node_rank: u32::MAX,
        node: "",
        ..place
    };
    let file = job::absolute(&name, directory);
    Ok(if other.fill(pattern) == Ok(name) {
        Output::Shared(file)
    } else {
        Output::Own(file)
    })
}

/// Which of so many GPUs the task with this number on its node sees.
pub(super) fn binding(options: &Options, local: u32, gpus: u32) -> Result<Vec<u32>, Refusal> {
    let (asked, _) = job::layout(options)?;
    let said = options
        .last_of(&["gpu-bind", "tres-bind"])
        .map(|(_, text)| text.trim_start_matches("gres/gpu:"));
    let said = said.map(|text| text.trim_start_matches("verbose").trim_start_matches(','));
    let wrong = || {
        Refusal::new(format!(
            "Invalid --gpu-bind argument: {}",
            said.unwrap_or_default()
        ))
    };
    let number = |text: &str| {
        text.parse::<u32>()
            .ok()
            .filter(|number| *number > 0)
            .ok_or_else(wrong)
    };
    let listed = |list: &str, radix: u32| {
        let mut all = Vec::new();
        for item in list.split(',') {
            let (value, times) = item.split_once('*').unwrap_or((item, "1"));
            let value = value.strip_prefix("0x").map_or_else(
                || u64::from_str_radix(value, radix),
                |hex| u64::from_str_radix(hex, 16),
            );
            all.extend(std::iter::repeat_n(
                value.map_err(|_| wrong())?,
                number(times)?.min(local + 1) as usize,
            ));
        }
        Ok::<_, Refusal>(all[local as usize % all.len()])
    };
    let each = |count: u32| {
        Vec::from_iter((0..count.min(gpus)).map(|gpu| (local.wrapping_mul(count) + gpu) % gpus))
    };
    let shared = |tasks: u32| Vec::from_iter((local / tasks).checked_rem(gpus));
    Ok(
        match said
            .filter(|text| !text.is_empty())
            .map(|text| text.split_once(':').unwrap_or((text, "")))
        {
            None if asked.gpus_per_task > 0 => each(asked.gpus_per_task),
            None if asked.tasks_per_gpu > 0 => shared(asked.tasks_per_gpu),
            None | Some(("none" | "closest", _)) => Vec::new(),
            Some(("per_task", count)) => each(number(count)?),
            Some(("single", tasks)) => shared(number(tasks)?),
            Some(("map_gpu", list)) => Vec::from_iter(
                u32::try_from(listed(list, 10)?)
                    .ok()
                    .filter(|gpu| *gpu < gpus),
            ),
            Some(("mask_gpu", list)) => {
                let mask = listed(list, 16)?;
                (0..gpus.min(64))
                    .filter(|gpu| mask >> gpu & 1 == 1)
                    .collect()
            }
            Some(_) => return Err(wrong()),
        },
    )
}

/// Gives each task the program that the file of `--multi-prog` has for it, before the arguments that it has.
///
/// # Errors
/// If a line cannot be read, or a task has none.
pub fn multi_prog(text: &str, tasks: &mut [Task]) -> Result<(), Refusal> {
    let mut lines = Vec::new();
    for line in text
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
    {
        let wrong = || {
            Refusal::new(format!(
                "Line `{line}` of the configuration file is invalid"
            ))
        };
        let words = shlex::split(line)
            .filter(|words| words.len() > 1)
            .ok_or_else(wrong)?;
        let ranks = if words[0] == "*" {
            None
        } else {
            Some(words[0].parse::<Indices>().map_err(|_| wrong())?)
        };
        lines.push((ranks, words));
    }
    for (rank, task) in (0u32..).zip(tasks) {
        let found = lines.iter().find(|(ranks, ..)| {
            ranks
                .as_ref()
                .is_none_or(|own| own.position(rank).is_some())
        });
        let (ranks, words) = found.ok_or_else(|| {
            Refusal::new(format!(
                "Configuration file invalid, no record for task id {rank}"
            ))
        })?;
        let offset = ranks
            .as_ref()
            .and_then(|own| own.position(rank))
            .unwrap_or(rank);
        let filled = words[1..].iter().map(|word| {
            word.replace("%t", &rank.to_string())
                .replace("%o", &offset.to_string())
        });
        task.command.splice(..1, filled);
    }
    Ok(())
}
