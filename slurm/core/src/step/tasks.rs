//! Computes each task's command, environment, GPU binding and streams, once a step has its nodes.

use berth_types::output_pattern::OutputPlaceholders;
use berth_types::slurm_env::run_length_encode;
use berth_types::{IndexRanges, hostlist};

use super::{StepPart, saturating_u32};
use crate::environment::EnvMap;
use crate::options::SlurmOptions;
use crate::{SlurmError, job};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StepTask {
    /// The index of the task's node, counted over all parts.
    pub node: usize,
    /// The program and its arguments.
    pub command: Vec<String>,
    /// The variables that are specific to this task.
    pub env: EnvMap,
    /// The visible GPUs, as indices into the step's GPUs on the node. Empty means all.
    pub gpus: Vec<u32>,
    /// Standard input, output and error.
    pub streams: [StreamTarget; 3],
}

/// The other end of a task's stream.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum StreamTarget {
    /// The corresponding stream of `srun`.
    #[default]
    Srun,
    /// A file that `srun` opens for all tasks.
    SharedFile(String),
    /// A file on the task's node.
    TaskFile(String),
}

/// The nodes and identity that a step has been given.
#[derive(Clone, Copy, Debug)]
pub struct StepPlacement<'a> {
    /// The values for file name patterns, including the step's number.
    pub placeholders: OutputPlaceholders<'a>,
    /// The ranks of the chosen workers, over all parts.
    pub workers: &'a [u32],
    /// The host of each worker.
    pub hosts: &'a [String],
    /// The node name of each worker, which differs where `hosts` has addresses.
    pub names: &'a [String],
    /// The tasks' working directory.
    pub directory: &'a str,
}

/// Returns the environment variables that all tasks share.
pub fn step_env(parts: &[StepPart], placement: &StepPlacement<'_>) -> EnvMap {
    let slots = || parts.iter().flat_map(|part| &part.slots);
    let tasks = slots().map(|slot| slot.tasks).sum::<u32>().to_string();
    let nodes = placement.hosts.len().to_string();
    let by_node = run_length_encode(slots().map(|slot| slot.tasks));
    let mut env = EnvMap::new();
    let mut set = |names: &str, value: &str| {
        env.extend(
            names
                .split(' ')
                .map(|name| (name.to_owned(), value.to_owned())),
        )
    };
    set(
        "SLURM_STEP_ID SLURM_STEPID",
        &placement.placeholders.step.unwrap_or(0).to_string(),
    );
    set(
        "SLURM_STEP_NODELIST",
        &hostlist::fold_in_order(
            &placement
                .hosts
                .iter()
                .map(String::as_str)
                .collect::<Vec<_>>(),
        ),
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
        set("SLURM_DISTRIBUTION", kind);
        size.inspect(|size| set("SLURM_DIST_PLANESIZE", size));
    }
    set("SLURM_PRIO_PROCESS", "0");
    set("SLURM_TOPOLOGY_ADDR_PATTERN", "node");
    set("SLURM_STEP_NUM_NODES", &nodes);
    set("SLURM_STEP_NUM_TASKS", &tasks);
    set("SLURM_STEP_TASKS_PER_NODE", &by_node);
    if parts
        .first()
        .is_some_and(|part| !part.options.has("preserve-env") && !part.options.has("interactive"))
    {
        set("SLURM_NTASKS SLURM_NPROCS", &tasks);
        set("SLURM_NNODES", &nodes);
        set("SLURM_TASKS_PER_NODE", &by_node);
    }
    env
}

/// Returns the tasks in rank order. Fails on an invalid GPU binding or file name pattern.
pub fn build_tasks(
    parts: &[StepPart],
    placement: &StepPlacement<'_>,
) -> Result<Vec<StepTask>, SlurmError> {
    let mut tasks = Vec::new();
    let mut first_node = 0;
    let slots = Vec::from_iter(super::slots_on(parts, placement.workers));
    for part in parts {
        let mut ranks = vec![Vec::new(); part.slots.len()];
        for (rank, slot) in (tasks.len()..).zip(&part.task_slots) {
            ranks[*slot].push(rank.to_string());
        }
        let ranks: Vec<_> = ranks.iter().map(|on_node| on_node.join(",")).collect();
        let mut next = vec![0; part.slots.len()];
        for &index in &part.task_slots {
            let rank = saturating_u32(tasks.len());
            let node = first_node + index;
            let slot = slots[first_node + index];
            let local_id = next[index];
            next[index] += 1;
            let name = &placement.names[node];
            let mut env = vec![
                ("SLURM_PROCID", rank.to_string()),
                ("SLURM_LOCALID", local_id.to_string()),
                ("SLURM_NODEID", node.to_string()),
                ("SLURM_GTIDS", ranks[index].clone()),
                ("SLURM_CPUS_ON_NODE", slot.cpus.to_string()),
                // Scripts and the daemons of `mpirun` look this value up in the node list.
                ("SLURMD_NODENAME", placement.hosts[node].clone()),
                ("SLURM_TOPOLOGY_ADDR", name.clone()),
            ];
            env.extend((slot.gpus > 0).then(|| ("SLURM_GPUS_ON_NODE", slot.gpus.to_string())));
            env.extend(option_env(&part.options));
            let values = OutputPlaceholders {
                rank,
                node_rank: saturating_u32(node),
                node: name,
                ..placement.placeholders
            };
            let stream = |pattern| stream_target(pattern, values, placement.directory);
            let output = part.options.get("output");
            let error = part.options.get("error");
            tasks.push(StepTask {
                node,
                command: part.command.clone(),
                env: env
                    .into_iter()
                    .map(|(name, value)| (name.to_owned(), value))
                    .collect(),
                gpus: gpu_binding(&part.options, local_id, slot.gpus)?,
                streams: [
                    stream(part.options.get("input"))?,
                    stream(output)?,
                    stream(error.or(output))?,
                ],
            });
        }
        first_node += part.slots.len();
    }
    Ok(tasks)
}

/// The variables that repeat a step's options.
fn option_env(options: &SlurmOptions) -> impl Iterator<Item = (&'static str, String)> {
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
pub(super) fn unbound_warning(part: &StepPart) -> Option<String> {
    let (name, text) = part
        .options
        .last_of(&["gpu-bind", "tres-bind"])
        .filter(|(_, text)| text.contains("_gpu:"))?;
    let mut slots = part.slots.iter().filter(|slot| slot.gpus > 0);
    slots
        .any(|slot| {
            (0..slot.tasks)
                .any(|local_id| gpu_binding(&part.options, local_id, slot.gpus) == Ok(Vec::new()))
        })
        .then(|| {
            format!(
                "--{name}={text} names a GPU that the step lacks, so a task sees all of the step's"
            )
        })
}

fn stream_target(
    pattern: Option<&str>,
    values: OutputPlaceholders<'_>,
    directory: &str,
) -> Result<StreamTarget, SlurmError> {
    let dev_null = StreamTarget::TaskFile("/dev/null".to_owned());
    let pattern = match pattern.unwrap_or("all") {
        "all" | "ALL" | "-" => return Ok(StreamTarget::Srun),
        "none" | "NONE" => return Ok(dev_null),
        text if let Ok(rank) = text.parse::<u32>() => {
            return Ok(if rank == values.rank {
                StreamTarget::Srun
            } else {
                dev_null
            });
        }
        pattern => pattern,
    };
    let name = values.fill(pattern).map_err(|unknown| {
        SlurmError::new(format!(
            "the name `{pattern}` has {unknown}, which stands for nothing"
        ))
    })?;
    let other = OutputPlaceholders {
        rank: u32::MAX,
        node_rank: u32::MAX,
        node: "",
        ..values
    };
    let file = job::absolute_path(&name, directory);
    Ok(if other.fill(pattern) == Ok(name) {
        StreamTarget::SharedFile(file)
    } else {
        StreamTarget::TaskFile(file)
    })
}

/// Returns which of the node's `gpus` the task with this `local_id` sees. Empty means all.
pub(super) fn gpu_binding(
    options: &SlurmOptions,
    local_id: u32,
    gpus: u32,
) -> Result<Vec<u32>, SlurmError> {
    let (layout, _) = job::parse_layout(options)?;
    let binding = options
        .last_of(&["gpu-bind", "tres-bind"])
        .map(|(_, text)| text.trim_start_matches("gres/gpu:"));
    let binding = binding.map(|text| text.trim_start_matches("verbose").trim_start_matches(','));
    let invalid = || {
        SlurmError::new(format!(
            "Invalid --gpu-bind argument: {}",
            binding.unwrap_or_default()
        ))
    };
    let number = |text: &str| {
        text.parse::<u32>()
            .ok()
            .filter(|number| *number > 0)
            .ok_or_else(invalid)
    };
    let pick = |list: &str, radix: u32| {
        let mut values = Vec::new();
        for item in list.split(',') {
            let (value, times) = item.split_once('*').unwrap_or((item, "1"));
            let value = value.strip_prefix("0x").map_or_else(
                || u64::from_str_radix(value, radix),
                |hex| u64::from_str_radix(hex, 16),
            );
            values.extend(std::iter::repeat_n(
                value.map_err(|_| invalid())?,
                number(times)?.min(local_id + 1) as usize,
            ));
        }
        Ok::<_, SlurmError>(values[local_id as usize % values.len()])
    };
    let per_task = |count: u32| {
        (0..count.min(gpus))
            .map(|gpu| (local_id.wrapping_mul(count) + gpu) % gpus)
            .collect::<Vec<_>>()
    };
    let shared = |tasks: u32| Vec::from_iter((local_id / tasks).checked_rem(gpus));
    Ok(
        match binding
            .filter(|text| !text.is_empty())
            .map(|text| text.split_once(':').unwrap_or((text, "")))
        {
            None if layout.gpus_per_task > 0 => per_task(layout.gpus_per_task),
            None if layout.tasks_per_gpu > 0 => shared(layout.tasks_per_gpu),
            None | Some(("none" | "closest", _)) => Vec::new(),
            Some(("per_task", count)) => per_task(number(count)?),
            Some(("single", tasks)) => shared(number(tasks)?),
            Some(("map_gpu", list)) => Vec::from_iter(
                u32::try_from(pick(list, 10)?)
                    .ok()
                    .filter(|gpu| *gpu < gpus),
            ),
            Some(("mask_gpu", list)) => {
                let mask = pick(list, 16)?;
                (0..gpus.min(64))
                    .filter(|gpu| mask >> gpu & 1 == 1)
                    .collect()
            }
            Some(_) => return Err(invalid()),
        },
    )
}

/// Replaces each task's program with its entry in a `--multi-prog` file, keeping its arguments.
///
/// # Errors
/// Fails if a line is invalid, or a task has no entry.
pub fn apply_multi_prog(text: &str, tasks: &mut [StepTask]) -> Result<(), SlurmError> {
    let mut lines = Vec::new();
    for line in text
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
    {
        let invalid = || {
            SlurmError::new(format!(
                "Line `{line}` of the configuration file is invalid"
            ))
        };
        let words = shlex::split(line)
            .filter(|words| words.len() > 1)
            .ok_or_else(invalid)?;
        let ranks = if words[0] == "*" {
            None
        } else {
            Some(words[0].parse::<IndexRanges>().map_err(|_| invalid())?)
        };
        lines.push((ranks, words));
    }
    for (rank, task) in (0u32..).zip(tasks) {
        let found = lines.iter().find(|(ranks, ..)| {
            ranks
                .as_ref()
                .is_none_or(|ranks| ranks.position(rank).is_some())
        });
        let (ranks, words) = found.ok_or_else(|| {
            SlurmError::new(format!(
                "Configuration file invalid, no record for task id {rank}"
            ))
        })?;
        let offset = ranks
            .as_ref()
            .and_then(|ranks| ranks.position(rank))
            .unwrap_or(rank);
        let expanded = words[1..].iter().map(|word| {
            word.replace("%t", &rank.to_string())
                .replace("%o", &offset.to_string())
        });
        task.command.splice(..1, expanded);
    }
    Ok(())
}
