//! The options of `srun` as a step: how many tasks run on which of a job's nodes, and with what.

mod tasks;

use std::collections::{BTreeMap, BTreeSet};

use berth_types::layout::{MAX_LAYOUT_TASKS, spread};
use berth_types::slurm_env::{Component, runs};
use berth_types::{JobId, Layout};

use crate::options::Options;
use crate::{Refusal, job, values};
pub use tasks::{Facts, Output, Task, multi_prog, tasks, variables};

/// One program of a step, before its nodes are chosen.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Part {
    /// The job's workers that will do.
    pub workers: Vec<u32>,
    /// So many of the first it must have.
    pub pinned: usize,
    /// The job's GPUs by worker, if they differ.
    pub uneven_gpus: BTreeMap<u32, u32>,
    /// What it has on each of its nodes.
    pub seats: Vec<Seat>,
    /// The index in `seats` of each task.
    pub order: Vec<usize>,
    /// With those that variables stand for.
    pub options: Options,
    /// The program and its arguments.
    pub command: Vec<String>,
    /// To be told.
    pub warnings: Vec<String>,
}

/// What a step has on one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Seat {
    /// Its tasks.
    pub tasks: u32,
    /// Its CPUs.
    pub cpus: u32,
    /// The job's.
    pub of_cpus: u32,
    /// The GPUs that it sees, if the job has so many there.
    pub gpus: u32,
    /// The GPUs that it asks for.
    pub min_gpus: u32,
    /// No other step may have its CPUs.
    pub keeps_cpus: bool,
    /// Nor its GPUs.
    pub keeps_gpus: bool,
    /// The memory that it asks for; 0 if it does not.
    pub mem_bytes: u64,
    /// The job's; no limit if 0.
    pub of_mem_bytes: u64,
}

/// What `srun` is told for one component.
#[derive(Clone, Copy, Debug)]
pub struct Wish<'a> {
    /// The job.
    pub job: JobId,
    /// Its nodes.
    pub component: &'a Component,
    /// Their own names, where the component has their addresses.
    pub names: &'a [String],
    /// From the command line.
    pub said: &'a Options,
    /// From variables.
    pub inherited: &'a Options,
}

/// The worker of each seat of all parts, if those that are not busy will do. No two parts share one.
pub fn choose_all(parts: &[Part], busy: &BTreeSet<u32>) -> Option<Vec<u32>> {
    let mut all = Vec::new();
    for (index, part) in parts.iter().enumerate() {
        let later = parts[index + 1..]
            .iter()
            .flat_map(|own| &own.workers[..own.pinned]);
        let taken = BTreeSet::from_iter(busy.iter().chain(&all).chain(later).copied());
        all.extend(part.choose(&taken)?);
    }
    Some(all)
}

/// The seats of all parts, with the GPUs that they have on these workers.
pub fn seats_on(parts: &[Part], workers: &[u32]) -> impl Iterator<Item = Seat> {
    let seats = parts
        .iter()
        .flat_map(|part| part.seats.iter().map(move |seat| (part, seat)));
    seats.zip(workers).map(|((part, seat), worker)| Seat {
        gpus: part.gpus_on(seat, *worker),
        ..*seat
    })
}

/// The options of one of several programs in one component, which must leave nodes for the others.
///
/// # Errors
/// If a number cannot be read.
pub fn on_fewest_nodes(said: &Options, component: &Component) -> Result<Options, Refusal> {
    let (own, _) = job::layout(said)?;
    if own.nodes > 0 || said.has("nodelist") {
        return Ok(said.clone());
    }
    let each = [own.cpus_per_task, component.layout.cpus_per_task, 1]
        .into_iter()
        .find(|cpus| *cpus > 0);
    let on_node = match own.tasks_per_node {
        0 => component.share.cpus / each.unwrap_or(1),
        said => said,
    };
    let nodes = own.tasks.div_ceil(on_node.max(1)).max(1);
    Ok(said.clone().with("nodes", &nodes.to_string()))
}

impl Part {
    /// The worker of each seat, if those that are not busy will do.
    pub fn choose(&self, busy: &BTreeSet<u32>) -> Option<Vec<u32>> {
        let free = self.workers.iter().filter(|worker| !busy.contains(worker));
        let mut chosen = Vec::from_iter(free.take(self.seats.len()).copied());
        if chosen.len() < self.seats.len() || !chosen.starts_with(&self.workers[..self.pinned]) {
            return None;
        }
        if !is_arbitrary(&self.options) {
            chosen.sort_unstable();
        }
        let mut seats = self.seats.iter().zip(&chosen);
        seats
            .all(|(seat, worker)| self.gpus_on(seat, *worker) >= seat.min_gpus)
            .then_some(chosen)
    }

    fn gpus_on(&self, seat: &Seat, worker: u32) -> u32 {
        self.uneven_gpus
            .get(&worker)
            .map_or(seat.gpus, |held| seat.gpus.min(*held))
    }
}

impl Wish<'_> {
    fn unable(&self, why: &str) -> Refusal {
        Refusal::new(format!("Unable to create step for job {}: {why}", self.job))
    }

    /// Lays the step out.
    ///
    /// # Errors
    /// If the job has not that much.
    pub fn part(&self, command: Vec<String>) -> Result<Part, Refusal> {
        let options = self.inherited.clone().then(self.said);
        check(&options)?;
        let (asked, _) = job::layout(&options)?;
        let (own, _) = job::layout(self.said)?;
        let mut part = Part {
            command,
            ..Part::default()
        };
        let listed = self.nodes(&options, &mut part)?;
        let all = count(part.workers.len());
        if own.nodes > self.component.nodes() {
            return Err(Refusal::new(format!(
                "Only allocated {} nodes asked for {}",
                self.component.nodes(),
                own.nodes
            )));
        }
        let mut nodes = match (own.nodes, asked.nodes) {
            (0, 0) if part.pinned > 0 => count(part.pinned),
            (0, 0) => all,
            (0, inherited) => inherited.max(count(part.pinned)).min(all),
            (least, _) if least > all => {
                return Err(self.unable("Requested node configuration is not available"));
            }
            (least, _) => own.max_nodes.clamp(least, all),
        };
        if is_arbitrary(&options) && !listed.is_empty() {
            let tasks = if own.tasks > 0 {
                own.tasks as usize
            } else {
                listed.len()
            };
            part.order = listed
                .into_iter()
                .cycle()
                .take(tasks.min(MAX_LAYOUT_TASKS as usize))
                .collect();
            nodes = count(part.order.iter().max().map_or(1, |last| last + 1));
        } else {
            let tasks = self.tasks((&asked, &own), &mut nodes, &mut part.warnings);
            if tasks > MAX_LAYOUT_TASKS {
                return Err(self.unable("Task count specification invalid"));
            }
            let room = match asked.tasks_per_node {
                0 => self.component.share.cpus / asked.cpus_per_task.max(1),
                most => most,
            };
            part.order = order(
                (tasks, nodes, room),
                options.get("distribution").unwrap_or_default(),
            )?;
        }
        if part.pinned > nodes as usize {
            part.workers.truncate(std::mem::take(&mut part.pinned));
        }
        let mut tasks = vec![0; nodes as usize];
        part.order.iter().for_each(|seat| tasks[*seat] += 1);
        let seat = |(tasks, gpus)| self.seat(&options, (&asked, &own), (tasks, gpus));
        part.seats = tasks
            .into_iter()
            .zip(self.gpus_by_node((&asked, &own), nodes))
            .map(seat)
            .collect::<Result<_, _>>()?;
        part.options = options;
        part.warnings.extend(tasks::unbound(&part));
        self.within_uneven_gpus(part)
    }

    /// Refuses a step that would wait for ever for GPUs that only fuller nodes have.
    fn within_uneven_gpus(&self, mut part: Part) -> Result<Part, Refusal> {
        let Some(gpus) = &self.component.uneven_gpus else {
            return Ok(part);
        };
        part.uneven_gpus = (self.component.first_rank..)
            .zip(gpus.iter().copied())
            .collect();
        match part.choose(&BTreeSet::new()) {
            Some(_) => Ok(part),
            None => Err(self.unable(&format!(
                "Invalid generic resource (gres) specification: the job's nodes have {} GPUs",
                runs(gpus.iter().copied())
            ))),
        }
    }

    /// How a total of `--gpus` is spread: the step's, or the job's for a step on all its nodes. Zeros if there is none.
    fn gpus_by_node(
        &self,
        (asked, own): (&Layout, &Layout),
        nodes: u32,
    ) -> impl Iterator<Item = u32> {
        let job = &self.component.layout;
        let by_task = asked.gpus_per_task > 0 || asked.tasks_per_gpu > 0;
        let is_as_job = nodes == self.component.nodes()
            && !job.whole_nodes
            && job.gpus_per_node == 0
            && !self.said.has("gres");
        let total = match own.gpus {
            total if self.component.uneven_gpus.is_some() && (by_task || total == 0) => 0,
            0 if is_as_job && !by_task => job.gpus,
            total if by_task => total.div_ceil(nodes).saturating_mul(nodes),
            total => total,
        };
        spread(total, nodes).map(move |gpus| gpus.max(total.min(1)))
    }

    /// Sets the workers that will do. Returns where each name of `--nodelist` stands among them.
    fn nodes(&self, options: &Options, part: &mut Part) -> Result<Vec<usize>, Refusal> {
        let hosts = &self.component.hosts;
        let find = |name: &String| {
            hosts
                .iter()
                .position(|own| own == name)
                .or_else(|| self.names.iter().position(|own| own == name))
        };
        if self.said.get("nodelist") == Some("") {
            return Err(Refusal::new("Hostlist is empty!  Can't run job."));
        }
        let (mut nodes, mut listed) = (Vec::new(), Vec::new());
        for name in options.read("nodelist", values::nodes)?.unwrap_or_default() {
            let node = find(&name)
                .ok_or_else(|| self.unable("Requested node configuration is not available"))?;
            listed.push(
                nodes
                    .iter()
                    .position(|own| *own == node)
                    .unwrap_or(nodes.len()),
            );
            nodes.extend(Some(node).filter(|node| !nodes.contains(node)));
        }
        part.pinned = nodes.len();
        let excluded = Vec::from_iter(
            options
                .read("exclude", values::nodes)?
                .unwrap_or_default()
                .iter()
                .filter_map(find),
        );
        let first = options.number::<usize>("relative")?;
        if let Some(node) = nodes.iter().find(|node| excluded.contains(node)) {
            return Err(overlap(&hosts[*node]));
        }
        let (least, _) = self.said.read("nodes", values::range)?.unwrap_or((1, 1));
        if let Some(first) =
            first.filter(|first| first.saturating_add(least as usize) > hosts.len())
        {
            return Err(Refusal::new(format!(
                "--relative and --nodes option incompatible with count of allocated nodes ({first}+{least}>{})",
                hosts.len()
            )));
        }
        let others = Vec::from_iter(
            (first.unwrap_or(0)..hosts.len())
                .filter(|node| !nodes.contains(node) && !excluded.contains(node)),
        );
        if first.is_some() && nodes.is_empty() {
            let (least, _) = options.read("nodes", values::range)?.unwrap_or((1, 1));
            part.pinned = others.len().min(least as usize);
        }
        part.workers = nodes
            .into_iter()
            .chain(others)
            .map(|node| self.component.first_rank + count(node))
            .collect();
        match part.workers.is_empty() {
            true => Err(self.unable("Requested node configuration is not available")),
            false => Ok(listed),
        }
    }

    fn tasks(
        &self,
        (asked, own): (&Layout, &Layout),
        nodes: &mut u32,
        warnings: &mut Vec<String>,
    ) -> u32 {
        let share = self.component.share;
        let gpus = match &self.component.uneven_gpus {
            Some(gpus) => gpus.iter().take(*nodes as usize).sum(),
            None => share.gpus * *nodes,
        };
        let by_node = asked.tasks_per_node.saturating_mul(*nodes);
        let tasks = [
            own.tasks,
            if own.nodes > 0 { by_node } else { 0 },
            asked.tasks,
            by_node,
            asked.tasks_per_gpu.saturating_mul(gpus),
            share.cpus.checked_div(own.cpus_per_task).unwrap_or(0) * *nodes,
        ];
        let tasks = tasks.into_iter().find(|tasks| *tasks > 0).unwrap_or(*nodes);
        if own.tasks_per_node > 0 && own.nodes == 0 {
            *nodes = tasks.div_ceil(own.tasks_per_node).min(*nodes);
        }
        if asked.tasks_per_node > 0 && tasks > asked.tasks_per_node.saturating_mul(*nodes) {
            warnings.push(format!(
                "can't honor --ntasks-per-node set to {} which doesn't match the requested tasks {tasks} with the maximum number of requested nodes {nodes}. Ignoring --ntasks-per-node.",
                asked.tasks_per_node
            ));
        }
        if tasks < *nodes && asked.nodes > 0 {
            warnings.push(format!(
                "can't run {tasks} processes on {nodes} nodes, setting nnodes to {tasks}"
            ));
        }
        *nodes = tasks.min(*nodes);
        tasks
    }

    fn seat(
        &self,
        options: &Options,
        (asked, own): (&Layout, &Layout),
        (tasks, spread_gpus): (u32, u32),
    ) -> Result<Seat, Refusal> {
        let (share, of_job) = (self.component.share, &self.component.layout);
        let is_launcher = options.has("external-launcher");
        let overlaps = is_launcher || options.has("overlap") || options.has("interactive");
        let is_none = self
            .said
            .get("gres")
            .and_then(values::gres)
            .is_some_and(|(_, count)| count == 0);
        let by_tasks = tasks
            .checked_div(asked.tasks_per_gpu)
            .map(|_| tasks.div_ceil(asked.tasks_per_gpu));
        let said = [
            own.gpus_per_node,
            spread_gpus,
            asked.gpus_per_task.saturating_mul(tasks),
            by_tasks.unwrap_or(0),
        ];
        let gpus = said
            .into_iter()
            .find(|gpus| *gpus > 0 && !is_launcher)
            .or(is_none.then_some(0));
        if gpus.is_some_and(|gpus| gpus > share.gpus) {
            return Err(self.unable("Invalid generic resource (gres) specification"));
        }
        let needs = tasks.saturating_mul(asked.cpus_per_task.max(1));
        if needs > share.cpus && !(asked.overcommit || is_launcher) {
            return Err(self.unable("More processors requested than permitted"));
        }
        let by_gpus = asked
            .cpus_per_gpu
            .saturating_mul(gpus.unwrap_or(share.gpus));
        let is_exact = asked.cpus_per_task > 0
            || by_gpus > 0
            || options.has("exact")
            || options.has("exclusive");
        let job_names_gpus = of_job.share(1).gpus > 0;
        let cpus = match is_exact && !is_launcher && !options.has("whole") {
            true => needs.max(by_gpus).min(share.cpus),
            false => share.cpus,
        };
        let mem_bytes = own.with_memory(cpus, gpus.unwrap_or(share.gpus)).mem_bytes;
        if (1..own.mem_per_node_bytes).contains(&share.mem_bytes) {
            return Err(self.unable("Memory required by task is not available"));
        }
        Ok(Seat {
            tasks,
            cpus,
            mem_bytes: mem_bytes.min(share.mem_bytes),
            of_mem_bytes: share.mem_bytes,
            of_cpus: share.cpus,
            gpus: gpus.unwrap_or(share.gpus),
            min_gpus: gpus.unwrap_or(0),
            keeps_cpus: !overlaps,
            keeps_gpus: !overlaps && (gpus.is_some() || job_names_gpus),
        })
    }
}

fn count(number: usize) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

/// For a node that a step both needs and must not have.
pub fn overlap(node: &str) -> Refusal {
    Refusal::new(format!(
        "Requested nodelist {node} overlaps with excluded {node}."
    ))
}

/// True if the list of nodes has an entry for each task.
pub(crate) fn is_arbitrary(options: &Options) -> bool {
    options
        .get("distribution")
        .is_some_and(|kind| kind.starts_with("arbitrary"))
}

fn is_packed(distribution: &str) -> bool {
    distribution
        .split(',')
        .any(|word| word.eq_ignore_ascii_case("pack"))
}

/// True if tasks are spread as evenly as possible, which is how masters divide GPUs.
pub(crate) fn is_spread(options: &Options) -> bool {
    !is_arbitrary(options) && !options.get("distribution").is_some_and(is_packed)
}

/// Refuses values that no step could follow, before a job waits for its nodes.
pub(crate) fn check(options: &Options) -> Result<(), Refusal> {
    for name in ["immediate", "wait"] {
        // The `--wait` of `sbatch` is a flag, which its variable sets with a word.
        if options
            .get(name)
            .is_some_and(|text| !["", "yes", "true"].contains(&text.to_lowercase().as_str()))
        {
            options.number::<u32>(name)?;
        }
    }
    options.read("kill-command", |name| {
        if name.is_empty() {
            Some(0)
        } else {
            values::signal(name)
        }
    })?;
    let is_rate = |item: &&str| {
        let rate = item.rsplit('=').next().unwrap_or_default();
        ["low", "medium", "high", "highm1", "verbose"].contains(&rate)
            || rate.parse::<u32>().is_ok()
    };
    if let Some(item) = options
        .list("gpu-freq")
        .into_iter()
        .find(|item| !is_rate(item))
    {
        return Err(Refusal::new(format!(
            "Invalid --gpu-freq argument: gpu:{item}"
        )));
    }
    options.read("distribution", values::distribution)?;
    tasks::binding(options, 0, 0).map(drop)
}

/// The node of each task. A node has `room` for so many.
fn order((tasks, nodes, room): (u32, u32, u32), distribution: &str) -> Result<Vec<usize>, Refusal> {
    let mut left = Vec::from_iter(spread(tasks, nodes));
    if is_packed(distribution) {
        let (mut rest, room) = (tasks, room.max(tasks.div_ceil(nodes)));
        for (here, later_nodes) in left.iter_mut().zip((0..nodes).rev()) {
            *here = room.min(rest - later_nodes);
            rest -= *here;
        }
    }
    let plane = distribution
        .strip_prefix("plane=")
        .and_then(|size| size.parse().ok())
        .filter(|size| *size > 0);
    let at_once = match distribution
        .split([':', ','])
        .next()
        .unwrap_or_default()
        .to_lowercase()
        .as_str()
    {
        "" | "*" | "block" | "pack" | "nopack" => u32::MAX,
        "cyclic" => 1,
        _ => plane.ok_or_else(|| Refusal::invalid("distribution"))?,
    };
    let mut order = Vec::new();
    while order.len() < tasks as usize {
        for (node, left) in left.iter_mut().enumerate() {
            order.extend(std::iter::repeat_n(node, at_once.min(*left) as usize));
            *left = left.saturating_sub(at_once);
        }
    }
    Ok(order)
}
