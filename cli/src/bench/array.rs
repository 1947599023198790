//! `berth bench run --array`: an array beside as many single jobs, one that waits, and steps in a running job.

use std::time::{Duration, Instant};

use berth_client::Client;
use berth_types::{ArraySpec, Indices, JobId, JobSpec, MILLI, StartRules, TaskRules};
use hdrhistogram::Histogram;
use serde_json::json;

use super::latency::first_line;
use super::load::trivial_job;
use super::run::{Trivial, Work, own_cluster, throughput};
use super::target::Target;
use super::units::{cpu_ms_each, cpu_text, millis};
use crate::args::BenchRun;
use crate::context::Context;
use crate::failure::{Failure, Outcome};
use crate::local::cluster::master_processes;
use crate::show::time::bytes;
use crate::show::{View, facts};

/// Elements of the array that waits.
const WAITING: u32 = 100_000;
/// Followers apply a little later, and allocators give back what they do not need.
const SETTLE: Duration = Duration::from_secs(2);
/// Programs in a step.
const RANKS: u32 = 2;
/// How long the job for the steps may take to start.
const STARTS_WITHIN: Duration = Duration::from_secs(30);

/// Runs all three and prints them.
pub(super) async fn measure(context: &Context, args: &BenchRun) -> Outcome {
    let target = Target::new(context, &own_cluster(args)).await?;
    let client = target.client(context)?;
    let millicpu = if target.own { MILLI } else { 0 };
    let spec = trivial_job(&context.user(), millicpu);
    let of = |count: usize| ArraySpec {
        indices: Indices::of_numbers((0u32..).take(count).collect::<Vec<_>>()),
        ..ArraySpec::default()
    };
    let array = JobSpec {
        array: Some(of(args.jobs).into()),
        ..spec.clone()
    };
    // Half of the single jobs before and half behind it: a cluster with a longer history is slower.
    let half = BenchRun {
        jobs: args.jobs.div_ceil(2),
        ..args.clone()
    };
    let before = throughput(&half, &client, &target, Work::Singles(&spec)).await?;
    let elements = throughput(args, &client, &target, Work::Array(&array)).await?;
    let behind = throughput(&half, &client, &target, Work::Singles(&spec)).await?;
    let singles = Trivial {
        seconds: before.seconds + behind.seconds,
        cpu: before.cpu.zip(behind.cpu).map(|(a, b)| a + b),
        parts: Vec::new(),
    };
    let waits = JobSpec {
        array: Some(of(WAITING as usize).into()),
        starts: StartRules {
            begin_ms: u64::MAX / 2,
            ..StartRules::default()
        },
        ..spec.clone()
    };
    let waiting = waiting(context, &client, &target, &waits).await?;
    let steps = steps(context, args, &client, &target, spec).await?;
    let view = view(args, [&singles, &elements], &waiting, &steps);
    context.screen.print(&view)?;
    Ok(0)
}

/// How long its submission took, and what its elements cost the master that has grown most, if that is known.
struct Waiting {
    accepted: Duration,
    bytes_each: Option<f64>,
    grown_bytes: Option<u64>,
}

async fn waiting(
    context: &Context,
    client: &Client,
    target: &Target,
    spec: &JobSpec,
) -> Result<Waiting, Failure> {
    let memory = || {
        let processes = target.dir.as_deref().map(master_processes);
        let bytes = processes.into_iter().flatten();
        bytes
            .filter_map(|(_, p)| p.memory_bytes())
            .collect::<Vec<u64>>()
    };
    tokio::time::sleep(SETTLE).await;
    let before = memory();
    let began = Instant::now();
    let (id, _) = client.submit_new(spec).await?;
    let accepted = began.elapsed();
    tokio::time::sleep(SETTLE).await;
    let after = memory();
    let grown = after
        .iter()
        .zip(&before)
        .map(|(after, before)| after.saturating_sub(*before));
    let grown_bytes = grown.max();
    client.cancel(id, &context.user()).await?;
    Ok(Waiting {
        accepted,
        bytes_each: grown_bytes.map(|bytes| bytes as f64 / f64::from(WAITING)),
        grown_bytes,
    })
}

/// From the call of `berth run` in a running job to the first line.
async fn steps(
    context: &Context,
    args: &BenchRun,
    client: &Client,
    target: &Target,
    mut spec: JobSpec,
) -> Result<Histogram<u64>, Failure> {
    spec.tasks = TaskRules {
        allocation: true,
        ..TaskRules::default()
    };
    for group in &mut spec.groups {
        (group.min_workers, group.max_workers) = (RANKS, RANKS);
        group.command = vec!["sleep".into(), "infinity".into()];
    }
    let (id, _) = client.submit_new(&spec).await?;
    runs(client, id).await?;
    let ranks = RANKS.to_string();
    let id_text = id.to_string();
    let call = ["run", "--job", &id_text, "-n", &ranks, "echo", "hello"];
    let measured = first_line(args.latency_runs, target, &call);
    client.cancel(id, &context.user()).await?;
    measured
}

async fn runs(client: &Client, id: JobId) -> Result<(), Failure> {
    let began = Instant::now();
    while client.job(id).await?.state != berth_types::JobState::Running {
        if began.elapsed() > STARTS_WITHIN {
            let hint = format!("`berth why {id}` tells why");
            return Err(Failure::local("the job for the steps does not start", hint));
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    Ok(())
}

fn view(
    args: &BenchRun,
    [singles, elements]: [&Trivial; 2],
    waiting: &Waiting,
    steps: &Histogram<u64>,
) -> View {
    let jobs = args.jobs as u64;
    let rate = |work: &Trivial| jobs as f64 / work.seconds;
    let cpu = |work: &Trivial| cpu_ms_each(work.cpu, jobs);
    let told = |work: &Trivial| {
        let cpu = cpu_text(cpu(work));
        format!("{:.0} a second, {cpu} of CPU each", rate(work))
    };
    let cpu_ratio = cpu(elements)
        .zip(cpu(singles))
        .map(|(own, other)| own / other);
    let rate_ratio = rate(elements) / rate(singles);
    let mut ratio = format!("{rate_ratio:.2} of the rate");
    if let Some(cpu) = cpu_ratio {
        ratio += &format!(", {cpu:.2} of the CPU");
    }
    let quantile = |q| steps.value_at_quantile(q);
    let memory = match (waiting.grown_bytes, waiting.bytes_each) {
        (Some(grown), Some(each)) => format!("{}, {each:.0} bytes each", bytes(grown)),
        _ => "not known".to_owned(),
    };
    let accepted_ms = waiting.accepted.as_secs_f64() * 1_000.0;
    View {
        text: facts(&[
            ("single jobs", format!("{jobs}: {}", told(singles))),
            ("an array", format!("{jobs}: {}", told(elements))),
            ("its elements", ratio),
            (
                "100k pending",
                format!("accepted in {accepted_ms:.1} ms; memory of a master: {memory}"),
            ),
            (
                "job step",
                format!(
                    "{RANKS} ranks in a running job, to the first line: p50 {}, p99 {} over {} runs",
                    millis(quantile(0.5)),
                    millis(quantile(0.99)),
                    steps.len()
                ),
            ),
        ]),
        value: json!({
            "jobs": jobs,
            "single_rate": rate(singles),
            "single_cpu_ms": cpu(singles),
            "array_rate": rate(elements),
            "array_cpu_ms": cpu(elements),
            "rate_ratio": rate_ratio,
            "cpu_ratio": cpu_ratio,
            "waiting_accepted_ms": accepted_ms,
            "waiting_bytes_each": waiting.bytes_each,
            "step_first_line_p50_ms": quantile(0.5) as f64 / 1_000.0,
            "step_first_line_p99_ms": quantile(0.99) as f64 / 1_000.0,
        }),
        names: vec![format!("{rate_ratio:.2}")],
    }
}
