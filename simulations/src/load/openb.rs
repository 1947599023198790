//! Alibaba openb (cluster-trace-gpu-v2023): pods that request a fraction of a GPU, whole GPUs, or none.
//!
//! Columns: `name,cpu_milli,memory_mib,num_gpu,gpu_milli,gpu_spec,qos,pod_phase,creation_time,deletion_time,
//! scheduled_time`; times in seconds. Some lists end after `gpu_milli`.
//!
//! By default, pods arrive and leave at their recorded times. With an [`ArrivalOrder`], the list becomes a packing run
//! as in the evaluation of fragmentation gradient descent (FGD; Weng et al., USENIX ATC 2023, section 6): pods arrive
//! one at a time, some repeatedly; each starts at once or never, and none leaves. FGD's limit of 1,001 pods per node is
//! not modelled, because every pod requests at least one CPU and no node has more than 128.

use std::collections::HashMap;
use std::str::FromStr;
use std::sync::Arc;

use berth_types::{GroupSpec, JobSpec, MILLI, RestartSpec, WorkerResources};
use berth_world::workload_sim::{JobTruth, RecordedEnd, RecordedRun, SimCluster, TraceJob};

use super::go_random::GoRandom;
use super::helios::MAX_GPUS;
use super::{ClusterLimits, LoadedTrace, TimeOrigin, TraceBuilder};
use crate::input::{
    InputError, InputLocation, InputSource, TableColumn, TableDialect, TableReader, TableRow,
};

/// The largest plausible CPU request of a pod.
const MAX_MILLICPU: u32 = 1 << 24;
/// The largest plausible memory request of a pod.
const MAX_MEM_MIB: u32 = 1 << 26;
/// Time between two arrivals of a packing run. Only their order matters.
const ARRIVAL_GAP_MS: u64 = 1_000;

/// Total demand in FGD's evaluation, in tenths of the cluster.
const DEMAND_TENTHS: u64 = 13;
/// Draws that the published runs made between the pod order and the node ranks. The scheduler's ten API server watches
/// take their timeouts from the same generator.
const WATCH_DRAWS: usize = 10;

#[derive(Clone, Debug)]
struct OpenbPod {
    location: InputLocation,
    name: String,
    resources: WorkerResources,
    times: Option<PodTimes>,
    end: RecordedEnd,
}

#[derive(Clone, Copy, Debug)]
struct PodTimes {
    created_ms: u64,
    run_ms: u64,
}

/// An order of pod arrivals, and the node ranks that break ties between equal nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ArrivalOrder {
    file: Arc<str>,
    /// The lines that hold the order and the ranks, for errors.
    order_line: u64,
    ranks_line: u64,
    /// Indices into the pod list, which is sorted by name.
    order: Vec<usize>,
    /// Each node's rank, with nodes sorted by name.
    ranks: Vec<usize>,
}

impl ArrivalOrder {
    /// Reads one seed's order and ranks. A line has a kind, a seed and space-separated numbers, with tabs between the
    /// three.
    pub fn read(source: InputSource, seed: u64) -> Result<Self, InputError> {
        let columns = ["kind", "seed", "numbers"];
        let mut table = TableReader::without_header(source, TableDialect::TSV, &columns);
        let file = Arc::clone(table.file());
        let kind = table.column("kind")?;
        let seeds = table.column("seed")?;
        let numbers = table.column("numbers")?;

        let mut order = None;
        let mut ranks = None;
        let mut seen_seeds = Vec::new();
        while let Some(row) = table.next_row()? {
            let row_seed: u64 = parse(&row, &seeds, row.text(&seeds)?)?;
            if !seen_seeds.contains(&row_seed) {
                seen_seeds.push(row_seed);
            }
            let target = match row.text(&kind)? {
                "pod_order" => &mut order,
                "node_rank" => &mut ranks,
                other => {
                    let message = format!("`{other}` is not known");
                    return Err(row.error(&kind, message, "pod_order or node_rank"));
                }
            };
            if row_seed == seed {
                let words = row.text(&numbers)?.split_ascii_whitespace();
                let parsed: Result<Vec<usize>, InputError> =
                    words.map(|word| parse(&row, &numbers, word)).collect();
                *target = Some((row.location().line, parsed?));
            }
        }

        let (Some((order_line, order)), Some((ranks_line, ranks))) = (order, ranks) else {
            let seen_seeds: Vec<String> = seen_seeds.iter().map(u64::to_string).collect();
            let message = format!("seed {seed} has no pod_order or no node_rank");
            let hint = format!("the file has seeds {}", seen_seeds.join(", "));
            let location = InputLocation::file(&file).column("seed");
            return Err(location.error(message, hint));
        };
        Ok(Self {
            file,
            order_line,
            ranks_line,
            order,
            ranks,
        })
    }

    /// Replaces the ranks with those of the published runs, and returns whether it did.
    ///
    /// Files made by drawing the ranks directly after the order miss the `WATCH_DRAWS` in between, and so do not
    /// reproduce the published results. Such a file is recognised by repeating its draws; any other is left as it is.
    /// `pods` must be sorted by name.
    pub fn use_published_ranks(
        &mut self,
        seed: u64,
        pods: &[Arc<JobSpec>],
        cluster_milligpu: u64,
    ) -> bool {
        let mut rng = GoRandom::new(seed);
        let order = draw_order(&mut rng, pods, cluster_milligpu, self.order.len());
        if order != self.order {
            return false;
        }
        let count = self.ranks.len();
        if rng.clone().permutation(count) != self.ranks {
            return false;
        }
        self.ranks = draw_ranks(&mut rng, count);
        true
    }

    /// Draws the order and ranks that the published runs would have used for `seed`.
    pub fn draw(seed: u64, pods: &[Arc<JobSpec>], cluster_milligpu: u64, nodes: usize) -> Self {
        let mut rng = GoRandom::new(seed);
        Self {
            order: draw_order(&mut rng, pods, cluster_milligpu, usize::MAX),
            ranks: draw_ranks(&mut rng, nodes),
            ..Self::default()
        }
    }

    /// Sorts the cluster's nodes by rank, because policies break ties by registration order. Fails unless each node has
    /// exactly one rank.
    pub fn sort_nodes(&self, cluster: &mut SimCluster) -> Result<(), InputError> {
        let mut sorted = self.ranks.clone();
        sorted.sort_unstable();
        let location = || InputLocation::line(&self.file, self.ranks_line).column("node_rank");
        if !sorted.iter().copied().eq(0..sorted.len()) {
            let message = "ranks are not the numbers from 0, each once";
            return Err(location().error(message, "is this the right file?"));
        }
        if self.ranks.len() != cluster.nodes.len() {
            let ranks = self.ranks.len();
            let nodes = cluster.nodes.len();
            let message = format!("{ranks} ranks for a cluster of {nodes} nodes");
            let hint = "these orders were drawn for the cluster `openb`";
            return Err(location().error(message, hint));
        }

        let nodes = &mut cluster.nodes;
        nodes.sort_by(|a, b| a.name.cmp(&b.name));
        let mut ranked: Vec<_> = self.ranks.iter().zip(std::mem::take(nodes)).collect();
        ranked.sort_by_key(|(rank, _)| **rank);
        nodes.extend(ranked.into_iter().map(|(_, node)| node));
        Ok(())
    }
}

/// The ranks of nodes, drawn after the order of pods.
fn draw_ranks(rng: &mut GoRandom, nodes: usize) -> Vec<usize> {
    for _ in 0..WATCH_DRAWS {
        rng.draw();
    }
    rng.permutation(nodes)
}

/// Draws the pod order of FGD's evaluation (Weng et al., USENIX ATC 2023, section 6.1). Shuffles the list, then adds or
/// removes random pods until the demand is 130 % of the cluster. Stops early beyond `max_pods`.
fn draw_order(
    rng: &mut GoRandom,
    pods: &[Arc<JobSpec>],
    cluster_milligpu: u64,
    max_pods: usize,
) -> Vec<usize> {
    // Skip one draw, to stay in step with the sequence of FGD's simulator.
    rng.draw();
    let mut order: Vec<usize> = (0..pods.len()).collect();
    rng.shuffle(&mut order);
    let demand = |pod: usize| {
        let group = pods[pod].groups.first();
        group.map_or(0, |group| u64::from(group.resources.milligpu))
    };
    let mut total: u64 = order.iter().copied().map(demand).sum();
    let limit = cluster_milligpu * DEMAND_TENTHS / 10;
    // Adding pods without GPUs would never reach the limit.
    if total == 0 {
        return order;
    }

    if total > limit {
        while total > limit {
            let pod = order.remove(rng.below(order.len() as u32) as usize);
            total -= demand(pod);
        }
        return order;
    }
    loop {
        let pod = rng.below(pods.len() as u32) as usize;
        // FGD's simulator counts only one of the pod's GPUs here, and so overshoots a little.
        let first_gpu = demand(pod).min(u64::from(MILLI));
        if total + first_gpu > limit || order.len() > max_pods {
            return order;
        }
        total += demand(pod);
        order.push(pod);
    }
}

fn parse<N: FromStr>(
    row: &TableRow<'_>,
    column: &TableColumn,
    text: &str,
) -> Result<N, InputError> {
    text.parse().map_err(|_| {
        let message = format!("`{}` is not a whole number", text.escape_debug());
        row.error(column, message, "numbers from 0, separated by spaces")
    })
}

/// Loads pods at their recorded times. Fails for a list without times, which needs an arrival order.
pub fn load(source: InputSource, limits: &ClusterLimits) -> Result<LoadedTrace, InputError> {
    let name = source.stem();
    let mut builder = TraceBuilder::new(limits).with_error_columns("name", "num_gpu");
    for pod in read_pods(source)? {
        let Some(times) = pod.times else {
            let hint = "give an order with --arrivals and --arrival-seed";
            let location = InputLocation::line(&pod.location.file, 1).column("creation_time");
            return Err(location.error("this list has no times", hint));
        };
        let truth = RecordedRun {
            run_ms: times.run_ms,
            end: pod.end,
        };
        let job = TraceJob {
            key: pod.name.clone(),
            submit_ms: times.created_ms,
            spec: Arc::new(job_spec(&pod)),
            truth: JobTruth::Rigid(truth),
        };
        builder.push(pod.location, job)?;
    }
    Ok(builder.finish(&name, TimeOrigin::FirstSubmission, None))
}

/// Loads pods in an arrival order, for a packing run. [`LoadedTrace::typical_specs`] gets each listed pod once, which
/// is the distribution by which FGD measures fragmentation. A pod that fits no node still arrives, and is then
/// rejected: two in `gpuspec10` request more CPUs than nodes of their model have.
pub fn load_packing(
    source: InputSource,
    arrivals: &ArrivalOrder,
) -> Result<LoadedTrace, InputError> {
    let name = source.stem();
    let mut pods = read_pods(source)?;
    pods.sort_by(|a, b| a.name.cmp(&b.name));
    let forever = RecordedRun {
        run_ms: u64::MAX,
        end: RecordedEnd::Completed,
    };
    let packing_spec = |pod: &OpenbPod| JobSpec {
        start_now: true,
        ..job_spec(pod)
    };
    let specs: Vec<_> = pods.iter().map(packing_spec).map(Arc::new).collect();

    let mut arrival_counts = vec![0u32; pods.len()];
    let limits = ClusterLimits::unlimited();
    let mut builder = TraceBuilder::new(&limits).with_error_columns("name", "num_gpu");
    for (position, &index) in (0u64..).zip(&arrivals.order) {
        let Some(pod) = pods.get(index) else {
            let message = format!("pod {index} where the list has {}", pods.len());
            let location =
                InputLocation::line(&arrivals.file, arrivals.order_line).column("pod_order");
            return Err(location.error(message, "is this the order of this list?"));
        };
        arrival_counts[index] += 1;
        let arrival = TraceJob {
            key: match arrival_counts[index] {
                1 => pod.name.clone(),
                count => format!("{}.{count}", pod.name),
            },
            submit_ms: position * ARRIVAL_GAP_MS,
            spec: Arc::clone(&specs[index]),
            truth: JobTruth::Rigid(forever),
        };
        builder.push(pod.location.clone(), arrival)?;
    }
    Ok(LoadedTrace {
        typical_specs: specs,
        ..builder.finish(&name, TimeOrigin::Kept, None)
    })
}

fn job_spec(pod: &OpenbPod) -> JobSpec {
    let group = GroupSpec {
        command: vec!["replayed".into()],
        resources: pod.resources.clone(),
        ..GroupSpec::default()
    };
    JobSpec {
        name: pod.name.clone(),
        user: "unknown".into(),
        groups: vec![group].into(),
        restart: RestartSpec {
            max_restarts: 0,
            ..RestartSpec::default()
        },
        ..JobSpec::default()
    }
}

struct OpenbColumns {
    name: TableColumn,
    cpu: TableColumn,
    memory: TableColumn,
    gpus: TableColumn,
    /// Thousandths of each GPU.
    share: TableColumn,
    models: Option<TableColumn>,
    phase: Option<TableColumn>,
    times: Option<TimeColumns>,
}

struct TimeColumns {
    created: TableColumn,
    started: TableColumn,
    ended: TableColumn,
}

fn read_pods(source: InputSource) -> Result<Vec<OpenbPod>, InputError> {
    let mut table = TableReader::open(source, TableDialect::CSV)?;
    let times = match table.optional_column("creation_time") {
        None => None,
        Some(created) => Some(TimeColumns {
            created,
            started: table.column("scheduled_time")?,
            ended: table.column("deletion_time")?,
        }),
    };
    let columns = OpenbColumns {
        name: table.column("name")?,
        cpu: table.column("cpu_milli")?,
        memory: table.column("memory_mib")?,
        gpus: table.column("num_gpu")?,
        share: table.column("gpu_milli")?,
        models: table.optional_column("gpu_spec"),
        phase: table.optional_column("pod_phase"),
        times,
    };
    let mut lines: HashMap<String, u64> = HashMap::new();
    let mut pods = Vec::new();
    while let Some(row) = table.next_row()? {
        let pod = parse_pod(&row, &columns)?;
        if let Some(first) = lines.insert(pod.name.clone(), pod.location.line) {
            let message = format!("pod `{}` was on line {first} already", pod.name);
            return Err(row.error(&columns.name, message, "each pod has its own name"));
        }
        pods.push(pod);
    }
    Ok(pods)
}

fn parse_pod(row: &TableRow<'_>, columns: &OpenbColumns) -> Result<OpenbPod, InputError> {
    let optional = |column: &Option<TableColumn>| column.as_ref().map_or(Ok(""), |c| row.text(c));
    let gpus = row.count(&columns.gpus, MAX_GPUS)?;
    let share = row.count(&columns.share, MILLI)?;
    let milligpu = match (gpus, share) {
        (0, _) => 0,
        (1, 1..) => share,
        (gpus, MILLI) => gpus * MILLI,
        (gpus, share) => {
            let message = format!("`{share}` of each of {gpus} GPUs");
            let hint = "a part of one GPU, or 1000 of each";
            return Err(row.error(&columns.share, message, hint));
        }
    };
    let models = optional(&columns.models)?;
    let mut gpu_types = Vec::new();
    if milligpu > 0 {
        let names = models.split('|').map(str::trim);
        gpu_types.extend(names.filter(|name| !name.is_empty()).map(str::to_owned));
    }
    let times = match &columns.times {
        None => None,
        Some(columns) => Some(parse_times(row, columns)?),
    };
    Ok(OpenbPod {
        location: row.location(),
        name: row.text(&columns.name)?.to_owned(),
        resources: WorkerResources {
            milligpu,
            millicpu: row.count(&columns.cpu, MAX_MILLICPU)?,
            mem_bytes: u64::from(row.count(&columns.memory, MAX_MEM_MIB)?) << 20,
            gpu_types,
            ..WorkerResources::default()
        },
        times,
        end: match optional(&columns.phase)? {
            "Failed" => RecordedEnd::Failed,
            _ => RecordedEnd::Completed,
        },
    })
}

/// A pod that never started is taken to have run from its creation.
fn parse_times(row: &TableRow<'_>, columns: &TimeColumns) -> Result<PodTimes, InputError> {
    let TimeColumns {
        created,
        started,
        ended,
    } = columns;
    let created_ms = row.seconds_as_ms(created)?;
    let started_ms = row.optional_seconds_as_ms(started)?.unwrap_or(created_ms);
    let ended_ms = row.seconds_as_ms(ended)?;
    for (column, is_too_early, event) in [
        (started, started_ms < created_ms, "was created"),
        (ended, ended_ms < started_ms, "started"),
    ] {
        if is_too_early {
            let message = format!("`{}` is before the pod {event}", row.text(column)?);
            return Err(row.error(column, message, "correct or drop the row"));
        }
    }
    Ok(PodTimes {
        created_ms,
        run_ms: ended_ms - started_ms,
    })
}
