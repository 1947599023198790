//! Alibaba openb (cluster-trace-gpu-v2023): pods that ask for a part of a GPU, for some, or for none.
//!
//! Columns: `name,cpu_milli,memory_mib,num_gpu,gpu_milli,gpu_spec,qos,pod_phase,creation_time,deletion_time,
//! scheduled_time`; times in seconds. Some lists end after `gpu_milli`.
//!
//! Without an order of arrivals, pods come at their own times and stay as long as they did. With one ([`ArrivalOrder`]),
//! the list becomes a packing run as in FGD's evaluation (Weng et al., USENIX ATC 2023, section 6): pods come one at a
//! time in the given order, some several times; each starts at once or never, and none ever leaves. The limit of 1,001
//! pods per node that holds there is never met: every pod asks for at least one CPU, and no node has more than 128.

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
    /// Creation, start and end.
    times_ms: Option<[u64; 3]>,
    end: RecordedEnd,
}

/// An order of pod arrivals, and the node ranks that break ties between equal nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ArrivalOrder {
    file: Arc<str>,
    /// The line numbers of the order and of the ranks.
    lines: (u64, u64),
    /// Indexes into the list sorted by name.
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
        let column = |name| table.column(name);
        let kind = column("kind")?;
        let seeds = column("seed")?;
        let numbers = column("numbers")?;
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
                let numbers: Result<Vec<usize>, InputError> =
                    words.map(|word| parse(&row, &numbers, word)).collect();
                *target = Some((row.location().line, numbers?));
            }
        }
        let (Some((order_line, order)), Some((ranks_line, ranks))) = (order, ranks) else {
            let seen_seeds: Vec<String> = seen_seeds.iter().map(u64::to_string).collect();
            let message = format!("seed {seed} has no pod_order or no node_rank");
            let hint = format!("the file has seeds {}", seen_seeds.join(", "));
            return Err(InputLocation::file(&file)
                .column("seed")
                .error(message, hint));
        };
        Ok(Self {
            file,
            lines: (order_line, ranks_line),
            order,
            ranks,
        })
    }

    /// Replaces the ranks with those of the published runs, and returns true, if this order and these ranks are what
    /// FGD's simulator draws for `seed` without other draws. The published runs made ten draws in between, and their
    /// results are reproduced only with those. `list` holds the pods sorted by name, and `milligpu` is the cluster's
    /// capacity.
    pub fn use_published_ranks(&mut self, seed: u64, list: &[Arc<JobSpec>], milligpu: u64) -> bool {
        let mut rng = GoRandom::new(seed);
        if draw_order(&mut rng, list, milligpu, self.order.len()) != self.order {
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
    pub fn draw(seed: u64, list: &[Arc<JobSpec>], milligpu: u64, nodes: usize) -> Self {
        let mut rng = GoRandom::new(seed);
        Self {
            order: draw_order(&mut rng, list, milligpu, usize::MAX),
            ranks: draw_ranks(&mut rng, nodes),
            ..Self::default()
        }
    }

    /// Sorts the cluster's nodes by rank, because policies break ties by registration order. Fails unless each node has
    /// exactly one rank.
    pub fn sort_nodes(&self, cluster: &mut SimCluster) -> Result<(), InputError> {
        let mut sorted = self.ranks.clone();
        sorted.sort_unstable();
        let location = || InputLocation::line(&self.file, self.lines.1).column("node_rank");
        if !sorted.iter().copied().eq(0..sorted.len()) {
            let message = "ranks are not the numbers from 0, each once";
            return Err(location().error(message, "is this the right file?"));
        }
        if self.ranks.len() != cluster.nodes.len() {
            let ranks = self.ranks.len();
            let nodes = cluster.nodes.len();
            let message = format!("{ranks} ranks for a cluster of {nodes} nodes");
            return Err(
                location().error(message, "these orders were drawn for the cluster `openb`")
            );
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
    (0..WATCH_DRAWS).for_each(|_| {
        rng.draw();
    });
    rng.permutation(nodes)
}

/// Draws the pod order of FGD's evaluation (Weng et al., USENIX ATC 2023, section 6.1). Shuffles the list, then adds or
/// removes random pods until the demand is 130 % of the cluster. Stops early beyond `max_pods`.
fn draw_order(
    rng: &mut GoRandom,
    list: &[Arc<JobSpec>],
    milligpu: u64,
    max_pods: usize,
) -> Vec<usize> {
    rng.draw();
    let mut order: Vec<usize> = (0..list.len()).collect();
    rng.shuffle(&mut order);
    let request = |pod: usize| list[pod].groups.first().map(|group| &group.resources);
    let total_of = |pod| request(pod).map_or(0, |resources| u64::from(resources.milligpu));
    let mut total: u64 = order.iter().map(|&pod| total_of(pod)).sum();
    let limit = milligpu * DEMAND_TENTHS / 10;
    if list.is_empty() || total == 0 {
        return order;
    }
    while total > limit {
        let pod = order.remove(rng.below(order.len() as u32) as usize);
        total -= total_of(pod);
        if total <= limit {
            return order;
        }
    }
    loop {
        let pod = rng.below(list.len() as u32) as usize;
        // FGD's simulator counts only one of the pod's GPUs here, and so overshoots a little.
        let first_gpu =
            request(pod).map_or(0, |resources| u64::from(resources.milligpu.min(MILLI)));
        if total + first_gpu > limit || order.len() > max_pods {
            return order;
        }
        total += total_of(pod);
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
    let mut builder = TraceBuilder::new(limits).columns("name", "num_gpu");
    for pod in read_pods(source)? {
        let Some([created, started, ended]) = pod.times_ms else {
            let hint = "give an order with --arrivals and --arrival-seed";
            let location = InputLocation::line(&pod.location.file, 1).column("creation_time");
            return Err(location.error("this list has no times", hint));
        };
        let truth = RecordedRun {
            run_ms: ended - started,
            end: pod.end,
        };
        let job = to_trace_job(&pod, pod.name.clone(), created, false, truth);
        builder.push(pod.location, job)?;
    }
    Ok(builder.finish(&name, TimeOrigin::FirstSubmission, None))
}

/// Loads pods in an arrival order, for a packing run. [`LoadedTrace::typical`] gets each listed pod once, which is the
/// distribution by which FGD measures fragmentation. A pod that fits no node still arrives, and is then rejected: two
/// in `gpuspec10` request more CPUs than nodes of their model have.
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
    let specs: Vec<TraceJob> = pods
        .iter()
        .map(|pod| to_trace_job(pod, pod.name.clone(), 0, true, forever))
        .collect();
    let mut arrival_counts = vec![0u32; pods.len()];
    let limits = ClusterLimits::unlimited();
    let mut builder = TraceBuilder::new(&limits).columns("name", "num_gpu");
    for (position, &index) in (0u64..).zip(&arrivals.order) {
        let (Some(pod), Some(first)) = (pods.get(index), specs.get(index)) else {
            let message = format!("pod {index} where the list has {}", pods.len());
            let location =
                InputLocation::line(&arrivals.file, arrivals.lines.0).column("pod_order");
            return Err(location.error(message, "is this the order of this list?"));
        };
        arrival_counts[index] += 1;
        let mut arrival = first.clone();
        arrival.submit_ms = position * ARRIVAL_GAP_MS;
        if arrival_counts[index] > 1 {
            arrival.key = format!("{}.{}", pod.name, arrival_counts[index]);
        }
        builder.push(pod.location.clone(), arrival)?;
    }
    Ok(LoadedTrace {
        typical: specs.into_iter().map(|job| job.spec).collect(),
        ..builder.finish(&name, TimeOrigin::Kept, None)
    })
}

fn to_trace_job(
    pod: &OpenbPod,
    key: String,
    submit_ms: u64,
    start_now: bool,
    truth: RecordedRun,
) -> TraceJob {
    let group = GroupSpec {
        name: "worker".into(),
        command: vec!["replayed".into()],
        min_workers: 1,
        max_workers: 1,
        gang: true,
        resources: pod.resources.clone(),
        node_labels: Default::default(),
        ..GroupSpec::default()
    };
    let spec = JobSpec {
        name: pod.name.clone(),
        user: "unknown".into(),
        groups: vec![group],
        start_now,
        restart: RestartSpec {
            max_restarts: 0,
            ..RestartSpec::default()
        },
        ..JobSpec::default()
    };
    TraceJob {
        key,
        submit_ms,
        spec: Arc::new(spec),
        truth: JobTruth::Rigid(truth),
    }
}

struct OpenbColumns {
    name: TableColumn,
    cpu: TableColumn,
    memory: TableColumn,
    gpus: TableColumn,
    share: TableColumn,
    models: Option<TableColumn>,
    phase: Option<TableColumn>,
    times: Option<[TableColumn; 3]>,
}

fn read_pods(source: InputSource) -> Result<Vec<OpenbPod>, InputError> {
    let mut table = TableReader::open(source, TableDialect::CSV)?;
    let times = match table.optional_column("creation_time") {
        None => None,
        Some(created) => Some([
            created,
            table.column("scheduled_time")?,
            table.column("deletion_time")?,
        ]),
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
    let gpu_types = models
        .split('|')
        .map(str::trim)
        .filter(|model| !model.is_empty() && milligpu > 0)
        .map(str::to_owned)
        .collect();
    let times_ms = match &columns.times {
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
            gpu_mem_bytes: 0,
            ..WorkerResources::default()
        },
        times_ms,
        end: match optional(&columns.phase)? {
            "Failed" => RecordedEnd::Failed,
            _ => RecordedEnd::Completed,
        },
    })
}

/// Creation, start and end; a pod that never started is taken to have run from its creation.
fn parse_times(
    row: &TableRow<'_>,
    [created, started, ended]: &[TableColumn; 3],
) -> Result<[u64; 3], InputError> {
    let created_ms = row.seconds_as_ms(created)?;
    let started_ms = row.optional_seconds_as_ms(started)?.unwrap_or(created_ms);
    let ended_ms = row.seconds_as_ms(ended)?;
    if started_ms < created_ms || ended_ms < started_ms {
        let (column, message) = if started_ms < created_ms {
            (started, "is before the pod was created")
        } else {
            (ended, "is before the pod started")
        };
        let message = format!("`{}` {message}", row.text(column)?);
        return Err(row.error(column, message, "correct or drop the row"));
    }
    Ok([created_ms, started_ms, ended_ms])
}
