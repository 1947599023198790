//! How fast it is, in seconds of CPU on one core: whole runs of recorded workloads, and one planning round of a full
//! cluster as nodes and jobs grow.

use std::cell::Cell;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use berth_baselines::registry;
use berth_planner::View;
use berth_planner::estimate::Insights;
use berth_planner::{PlanLimits, decide};
use berth_state::{Job, Node, State};
use berth_types::{
    Attempt, AttemptPhase, Epoch, GpuInfo, GpuShare, GroupSpec, JobId, JobSpec, MILLI, NodeId,
    NodeSpec, Rank, Resources, TaskPhase, TaskPlacement, TaskRecord,
};
use berth_world::workload_sim::{self, Setting};
use rustix::time::{ClockId, clock_gettime};

use super::sia::{self, Case};
use super::table::{Band, Row};
use crate::cluster;
use crate::compare::plots::by_magnitude;
use crate::experiment::StopCosts;
use crate::input::Source;
use crate::load::{self, Extras, Format, Limits};
use crate::output::{self, until_interrupted};

/// Most CPU seconds for Sia's first workload; the authors' simulator takes 55 s on a quiet machine.
const SIA_S: f64 = 1.1;
/// Most CPU seconds for all Venus jobs under `fifo`.
const VENUS_S: f64 = 5.0;
/// Most CPU seconds for a round at the design point.
const ROUND_S: f64 = 1.0;
/// Nodes of the rounds, each of 8 GPUs, with ten jobs that wait for each node.
const NODES: [u32; 3] = [100, 1_000, 10_000];
/// Most that a node may cost in the largest round, of what it costs in the smallest.
const GROWTH: f64 = 1.5;
/// GPUs of a node.
const GPUS: u16 = 8;
/// Of so many runs the least counts: what shares a machine's memory can only make one slower.
const RUNS: usize = 3;
/// Of so many rounds the median counts.
const ROUNDS: usize = 21;
/// GPUs that a waiting job asks for, in turn: mostly few, some whole nodes.
const ASKED: [u32; 16] = [1, 1, 1, 1, 1, 1, 1, 2, 2, 2, 4, 4, 4, 8, 8, 8];

/// CPU seconds that this process has used.
fn cpu_s() -> f64 {
    let now = clock_gettime(ClockId::ProcessCPUTime);
    let nanos = u32::try_from(now.tv_nsec).unwrap_or(0);
    Duration::new(u64::try_from(now.tv_sec).unwrap_or(0), nanos).as_secs_f64()
}

/// CPU seconds of the fastest of some runs.
fn least_s(run: impl Fn() -> anyhow::Result<()>) -> anyhow::Result<f64> {
    let mut least_s = f64::INFINITY;
    for _ in 0..RUNS {
        let begin_s = cpu_s();
        run()?;
        least_s = least_s.min(cpu_s() - begin_s);
    }
    Ok(least_s)
}

/// philly-1 under `sia`, reading its files included.
///
/// # Errors
/// If a file is not sound.
pub fn sia(traces: &Path) -> anyhow::Result<Vec<Row>> {
    let case = Case {
        setting: "het64".to_owned(),
        workload: "philly/workload-1".to_owned(),
        policy: "sia".to_owned(),
    };
    let taken_s = least_s(|| {
        let setting = sia::setting(&case, traces)?;
        let mut policy = registry::by_name("sia")?;
        workload_sim::run(&setting, &mut *policy, &mut until_interrupted)?;
        Ok(())
    })?;
    let what = "philly-1 under sia, CPU s".to_owned();
    let row = Row::new("speed", what, taken_s, Some(SIA_S), Band::AtMost);
    Ok(vec![row])
}

/// All Venus jobs under `fifo` with backfill as `berth-sim run` does it, reading the file included.
///
/// # Errors
/// If a file is not sound.
pub fn venus(traces: &Path) -> anyhow::Result<Vec<Row>> {
    let jobs = Cell::new(0);
    let taken_s = least_s(|| {
        let cluster = cluster::open("venus")?.cluster;
        let source = Source::open(&traces.join("helios-venus-2020/jobs.csv.gz"))?;
        let (extras, limits) = (Extras::default(), Limits::of(&cluster));
        let trace = load::load(Format::Helios, source, &extras, &limits)?.trace;
        jobs.set(trace.jobs.len());
        let mut setting = Setting::new(Arc::new(cluster), Arc::new(trace));
        setting.overheads = StopCosts::default().overheads();
        let mut policy = registry::by_name("fifo")?;
        workload_sim::run(&setting, &mut *policy, &mut until_interrupted)
            .context("Venus under fifo")?;
        Ok(())
    })?;
    let what = format!("{} Venus jobs under fifo with backfill, CPU s", jobs.get());
    let row = Row::new("speed", what, taken_s, Some(VENUS_S), Band::AtMost);
    Ok(vec![row])
}

/// One round of a full cluster under `best-fit`, from a view to a plan, as it grows; drawn there, too.
///
/// # Errors
/// If the policy does not exist, or the picture cannot be written.
pub fn rounds(picture: Option<&Path>) -> anyhow::Result<Vec<Row>> {
    let (mut rows, mut points) = (Vec::new(), Vec::new());
    for nodes in NODES {
        let view = full(nodes);
        let mut policy = registry::by_name("best-fit")?;
        let mut taken_s: Vec<f64> = (0..ROUNDS)
            .map(|_| {
                let begin_s = cpu_s();
                decide(&mut *policy, &view, &PlanLimits::default());
                cpu_s() - begin_s
            })
            .collect();
        taken_s.sort_by(f64::total_cmp);
        let what = format!(
            "a round of best-fit, {nodes} nodes ({} GPUs), {} jobs wait, CPU s",
            nodes * u32::from(GPUS),
            waiting(nodes)
        );
        let is_last = Some(&nodes) == NODES.last();
        let (bound, band) = match is_last {
            true => (Some(ROUND_S), Band::AtMost),
            false => (None, Band::Told),
        };
        rows.push(Row::new("speed", what, taken_s[ROUNDS / 2], bound, band));
        points.push((f64::from(nodes), taken_s[ROUNDS / 2]));
    }
    for pair in points.windows(2) {
        let what = format!(
            "a round with {} nodes, times as long as with a tenth of nodes and jobs",
            pair[1].0
        );
        let times = pair[1].1 / pair[0].1.max(1e-9);
        rows.push(Row::new("speed", what, times, None, Band::Told));
    }
    if let [first, .., last] = points.as_slice() {
        let what = format!(
            "the time for each of {} nodes, of that with {}",
            last.0, first.0
        );
        let growth = (last.1 / last.0) / (first.1 / first.0).max(1e-9);
        rows.push(Row::new("speed", what, growth, Some(GROWTH), Band::AtMost));
    }
    if let Some(picture) = picture {
        let svg = draw(&points)?;
        output::write(picture, |out| out.write_all(svg.as_bytes()))?;
    }
    Ok(rows)
}

/// What a round takes for each node: a level line where it grows as the cluster does.
fn draw(points: &[(f64, f64)]) -> anyhow::Result<String> {
    let each = points.iter().map(|(nodes, s)| (*nodes, s * 1e6 / nodes));
    let each: Vec<(f64, f64)> = each.collect();
    let top = each.iter().map(|point| point.1).fold(0.0, f64::max);
    by_magnitude(
        "A planning round of best-fit, every GPU held, ten jobs waiting for each node",
        [
            "nodes of 8 GPUs (logarithmic)",
            "microseconds of CPU for each node",
        ],
        (top * 1.5).max(1.0),
        &[("best-fit".to_owned(), each)],
    )
}

fn waiting(nodes: u32) -> u64 {
    u64::from(nodes) * 10
}

/// Nodes whose every GPU is held, and jobs that wait.
fn full(nodes: u32) -> View {
    let mut state = State::new();
    let mut next = 1;
    for id in (1..=nodes).map(NodeId) {
        let node = Node::new(id, Arc::new(node(id)), 1, 0);
        state.nodes.insert(id, Arc::new(node));
        for gpu in 0..GPUS {
            let job = running(JobId(next), id, gpu);
            state.jobs.insert(job.id, Arc::new(job));
            next += 1;
        }
    }
    for (_, gpus) in (0..waiting(nodes)).zip(ASKED.into_iter().cycle()) {
        let job = Job::new(JobId(next), Arc::new(spec(gpus)), 0);
        state.jobs.insert(job.id, Arc::new(job));
        next += 1;
    }
    state.rebuild_derived();
    View {
        round: 1,
        seed: 1,
        now_ms: 3_600_000,
        state,
        insights: Insights::new(),
        pools: Arc::default(),
        telemetry: Default::default(),
    }
}

fn node(id: NodeId) -> NodeSpec {
    let gpu = |index: u16| GpuInfo {
        uuid: format!("{id}-{index}"),
        model: "a100".to_owned(),
        mem_bytes: 80 << 30,
        nvlink_group: 0,
        numa: 0,
    };
    NodeSpec {
        name: format!("n{id}"),
        millicpu: 128_000,
        mem_bytes: 1 << 40,
        gpus: (0..GPUS).map(gpu).collect(),
        port_first: 20_000,
        port_count: 1_000,
        ..NodeSpec::default()
    }
}

fn spec(gpus: u32) -> JobSpec {
    let group = GroupSpec {
        name: "worker".to_owned(),
        command: vec!["train".to_owned()],
        min_workers: 1,
        max_workers: 1,
        gang: true,
        resources: Resources {
            milligpu: gpus * MILLI,
            millicpu: gpus * MILLI,
            ..Resources::default()
        },
        node_labels: Default::default(),
        ..GroupSpec::default()
    };
    JobSpec {
        groups: vec![group],
        ..JobSpec::default()
    }
}

fn running(id: JobId, node: NodeId, gpu: u16) -> Job {
    let mut job = Job::new(id, Arc::new(spec(1)), 0);
    let placement = TaskPlacement {
        rank: Rank(0),
        group: 0,
        node,
        gpus: vec![GpuShare {
            gpu,
            milligpu: MILLI,
        }],
        slice_milligpu: 0,
    };
    job.epoch = Epoch(1);
    job.attempt = Some(Box::new(Attempt {
        epoch: Epoch(1),
        phase: AttemptPhase::Running,
        tasks: vec![TaskRecord {
            placement,
            phase: TaskPhase::Running { since_ms: 0 },
        }],
        master_port: 20_000 + gpu,
        started_ms: 0,
        resumed_step: None,
        placed_because: String::new(),
        ports: Vec::new(),
        usage: None,
        beside: None,
        generation: None,
    }));
    job
}
