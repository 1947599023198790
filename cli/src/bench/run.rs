//! `berth bench run`: trivial jobs end to end, and the time from submission to the first line of output.

use std::path::Path;
use std::time::{Duration, Instant};

use berth_client::Client;
use berth_client::local_cluster::Cluster;
use berth_types::{JobSpec, JobState};
use hdrhistogram::Histogram;
use serde_json::json;

use super::latency::submission;
use super::load::{self, Load, Until, trivial_job};
use super::submit::pick_master;
use super::target::Target;
use super::units::{cpu_ms_each, cpu_text, millis};
use crate::args::BenchRun;
use crate::context::Context;
use crate::failure::{Failure, Outcome};
use crate::local::cluster::{Plan, keeper_process, running};
use crate::local::daemons::{AgentSettings, MasterSettings};
use crate::local::layout::agent;
use crate::local::process::ProcessId;
use crate::show::{View, facts};

/// Tasks that the agent of its own cluster runs at once.
const SLOTS: u32 = 64;
/// Shortest and longest pause between two counts of finished jobs.
const COUNT_EVERY: [Duration; 2] = [Duration::from_millis(10), Duration::from_millis(250)];
/// Bare spawns before the jobs, and as many after them: enough for a CPU clock that counts in 10 ms.
const SPAWNS: u64 = 500;
/// A measurement in which nothing finishes for so long has failed.
const STUCK_AFTER: Duration = Duration::from_secs(60);

/// The cluster that is brought up if nobody names one.
pub(super) fn own_cluster(args: &BenchRun) -> Plan {
    Plan {
        masters: args.masters,
        first_port: 0,
        agents: 1,
        name_by_address: false,
        master: MasterSettings::default(),
        agent: AgentSettings {
            gpus: Some(0),
            gpu_model: "sim".into(),
            gpu_memory: "16GiB".into(),
            cpus: Some(SLOTS.to_string()),
            memory: None,
        },
        invited: None,
        settings: Vec::new(),
    }
}

/// What is to be run.
#[derive(Clone, Copy)]
pub(super) enum Work<'a> {
    /// So many of this job.
    Singles(&'a JobSpec),
    /// One array, with so many elements.
    Array(&'a JobSpec),
}

/// Runs both measurements and prints them.
pub(super) async fn measure(context: &Context, args: &BenchRun) -> Outcome {
    let target = Target::new(context, &own_cluster(args)).await?;
    let client = target.client(context)?;
    // On a cluster of others nobody knows what fits, so the jobs ask for nothing.
    let millicpu = if target.own { berth_types::MILLI } else { 0 };
    let spec = trivial_job(&context.user(), millicpu);
    let bare = || {
        target
            .dir
            .as_ref()
            .and_then(|_| bare_spawns(&spec.groups[0].command[0]))
    };
    let before = bare();
    let trivial = throughput(args, &client, &target, Work::Singles(&spec)).await?;
    let bare_ms = cpu_ms_each(before.zip(bare()).map(|(a, b)| a + b), 2 * SPAWNS);
    let latency = submission(args, &target, &[])?;
    let mut view = view(args, &trivial, bare_ms, &latency);
    super::start_overhead::add(&mut view, args, &target, latency.value_at_quantile(0.5))?;
    context.screen.print(&view)?;
    Ok(0)
}

pub(super) struct Trivial {
    pub(super) seconds: f64,
    pub(super) cpu: Option<u64>,
    pub(super) parts: Vec<(&'static str, u64)>,
}

/// Processes by kind: masters, agents and keepers of the cluster, and this one.
fn processes(dir: &Path) -> Vec<(&'static str, ProcessId)> {
    let mut all = Vec::new();
    for (name, id) in running(dir).unwrap_or_default() {
        let kind = if name.starts_with("master") {
            "masters"
        } else {
            "agents"
        };
        all.push((kind, id));
    }
    if let Ok(cluster) = Cluster::load(dir) {
        let keepers = cluster
            .agents
            .iter()
            .filter_map(|a| keeper_process(&agent(dir, &a.name)));
        all.extend(keepers.map(|k| ("keepers and tasks", k)));
    }
    let own = i32::try_from(std::process::id())
        .ok()
        .and_then(ProcessId::of);
    all.extend(own.map(|p| ("client", p)));
    all
}

/// CPU used so far, with that of children that were waited for: a keeper's tasks.
fn cpu_of(processes: &[(&'static str, ProcessId)]) -> Option<Vec<(&'static str, u64)>> {
    let ticks = processes.iter().map(|(kind, p)| {
        let cpu = p.cpu()?;
        Some((*kind, cpu.own + cpu.children))
    });
    ticks.collect()
}

/// CPU ticks of parent and children for starting a program [`SPAWNS`] times with `posix_spawn`, and waiting for it.
fn bare_spawns(program: &str) -> Option<u64> {
    let own = ProcessId::of(i32::try_from(std::process::id()).ok()?)?;
    let ticks = || own.cpu().map(|cpu| cpu.own + cpu.children);
    let (mut command, before) = (std::process::Command::new(program), ticks()?);
    for _ in 0..SPAWNS {
        command.status().ok()?;
    }
    Some(ticks()? - before)
}

async fn completed(client: &Client) -> Result<u64, Failure> {
    let status = client.status().await?;
    Ok(status.jobs.get(&JobState::Completed).copied().unwrap_or(0))
}

pub(super) async fn throughput(
    args: &BenchRun,
    client: &Client,
    target: &Target,
    work: Work<'_>,
) -> Result<Trivial, Failure> {
    let jobs = args.jobs as u64;
    let (Work::Singles(spec) | Work::Array(spec)) = work;
    let spec = &JobSpec {
        array: None,
        ..spec.clone()
    };
    let load = |n: u64, master: String| Load {
        master,
        dialler: client.dialler(),
        connections: 2,
        clients: args.clients,
        spec: spec.clone(),
        count_from: Instant::now(),
        until: Until::Accepted(n),
    };
    // The first task of an agent starts its keeper; that is not what is measured.
    let before = completed(client).await?;
    load::run(&load(1, pick_master(client, false).await?)).await?;
    wait_for(client, before + 1).await?;

    let measured = target.dir.as_deref().map(processes).unwrap_or_default();
    let cpu_before = cpu_of(&measured).filter(|_| target.dir.is_some());
    let start = Instant::now();
    let ends = match work {
        Work::Singles(_) => {
            load::run(&load(jobs, pick_master(client, false).await?)).await?;
            jobs
        }
        Work::Array(array) => {
            client.submit_new(array).await?;
            // The array itself ends as a job, too.
            jobs + 1
        }
    };
    wait_for(client, before + 1 + ends).await?;
    let seconds = start.elapsed().as_secs_f64();
    let cpu_after = cpu_of(&measured).filter(|_| target.dir.is_some());
    let mut parts: Vec<(&'static str, u64)> = Vec::new();
    for ((kind, after), (_, before)) in cpu_after.iter().flatten().zip(cpu_before.iter().flatten())
    {
        match parts.iter_mut().find(|(k, _)| k == kind) {
            Some((_, sum)) => *sum += after - before,
            None => parts.push((kind, after - before)),
        }
    }
    let cpu = (!parts.is_empty()).then(|| parts.iter().map(|(_, t)| t).sum());
    Ok(Trivial {
        seconds,
        cpu,
        parts,
    })
}

async fn wait_for(client: &Client, wanted: u64) -> Result<(), Failure> {
    let mut last = (completed(client).await?, Instant::now());
    let (first, began) = last;
    while last.0 < wanted {
        // Counting costs the masters CPU too, so it is frequent only towards the end.
        let left = began
            .elapsed()
            .mul_f64((wanted - last.0) as f64 / (last.0 - first).max(1) as f64);
        tokio::time::sleep((left.min(began.elapsed()) / 4).clamp(COUNT_EVERY[0], COUNT_EVERY[1]))
            .await;
        let now = completed(client).await?;
        if now > last.0 {
            last = (now, Instant::now());
        } else if last.1.elapsed() > STUCK_AFTER {
            return Err(Failure::local(
                format!(
                    "{} of {wanted} jobs completed, and none for {} s",
                    last.0,
                    STUCK_AFTER.as_secs()
                ),
                "look at `berth jobs` and `berth why`",
            ));
        }
    }
    Ok(())
}

fn view(
    args: &BenchRun,
    trivial: &Trivial,
    bare_ms: Option<f64>,
    latency_us: &Histogram<u64>,
) -> View {
    let jobs = args.jobs as u64;
    let rate = jobs as f64 / trivial.seconds;
    let each = cpu_ms_each(trivial.cpu, jobs);
    let ratio = each.zip(bare_ms).map(|(each, bare)| each / bare);
    let parts: Vec<String> = trivial
        .parts
        .iter()
        .map(|(kind, ticks)| format!("{kind} {}", cpu_text(cpu_ms_each(Some(*ticks), jobs))))
        .collect();
    let quantile = |q| latency_us.value_at_quantile(q);
    let first_line = if latency_us.is_empty() {
        "not measured".into()
    } else {
        format!(
            "p50 {}, p99 {} over {} runs",
            millis(quantile(0.5)),
            millis(quantile(0.99)),
            latency_us.len()
        )
    };
    let by_kind: serde_json::Map<String, serde_json::Value> = trivial
        .parts
        .iter()
        .map(|(kind, ticks)| {
            (
                (*kind).replace(' ', "_"),
                json!(cpu_ms_each(Some(*ticks), jobs)),
            )
        })
        .collect();
    View {
        text: facts(&[
            ("jobs", format!("{jobs} in {:.2} s", trivial.seconds)),
            ("rate", format!("{rate:.0} a second")),
            ("cpu", format!("{} per job", cpu_text(each))),
            ("breakdown", parts.join(", ")),
            ("bare spawn", cpu_text(bare_ms)),
            (
                "job / spawn",
                ratio.map_or("n/a".into(), |ratio| format!("{ratio:.2}")),
            ),
            ("first line", first_line),
        ]),
        value: json!({
            "jobs": jobs,
            "seconds": trivial.seconds,
            "rate": rate,
            "cpu_ms_per_job": each,
            "cpu_ms_per_job_by_kind": by_kind,
            "cpu_ms_per_bare_spawn": bare_ms,
            "cpu_ratio": ratio,
            "first_line_p50_ms": quantile(0.5) as f64 / 1000.0,
            "first_line_p99_ms": quantile(0.99) as f64 / 1000.0,
            "first_line_runs": latency_us.len(),
        }),
        names: vec![format!("{rate:.0}")],
    }
}
