//! A warm leader in steady state: the time from the report of a job's end to the plan that starts the next job.
//!
//! `cargo bench -p berth-policy --bench leader -- [NODES WAITING SECONDS]`. In each second, 40 jobs end, as many
//! arrive, and users read as often. The replica and the rounds share a thread here; background passes and reads have
//! their own, as in a master. Disks and networks take no time.
//!
//! Given a single number, it compares a leader that has that many teams with one that has none.

#![expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::print_stdout,
    reason = "threads and clocks as in a master"
)]

#[path = "../../scheduler/src/planning/background.rs"]
mod background;
#[path = "../tests/policy/live/busy.rs"]
mod busy;
#[path = "leader/teams.rs"]
mod teams;

use std::sync::mpsc::{Sender, channel};
use std::time::{Duration, Instant};

use background::BackgroundThread;
use berth_api::Request;
use berth_planner::policy::FallbackReason;
use berth_planner::{BackgroundPlanner, LARGE_CLUSTER_SIZE, Plan, Planner};
use berth_replica::PreparedRead;
use berth_types::JobFilter;
use busy::{BusyLeader, default_policy};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const JOB_END_INTERVAL: Duration = Duration::from_millis(25);
const PAGE_BYTES: u64 = 4_096;

fn main() {
    let numbers: Vec<u64> = std::env::args()
        .filter_map(|arg| arg.parse().ok())
        .collect();
    match numbers[..] {
        [nodes, pending, seconds] => measure(nodes, pending, seconds),
        [teams] => teams::measure(teams),
        _ => {
            for (nodes, pending) in [(100, 1_000), (10_000, 100_000), (10_000, 1_000_000)] {
                measure(nodes, pending, 30);
            }
        }
    }
}

fn resident_bytes() -> u64 {
    let statm = std::fs::read_to_string("/proc/self/statm").expect("procfs is mounted");
    let resident_pages = statm.split(' ').nth(1).expect("statm has a second field");
    resident_pages.parse::<u64>().expect("a page count") * PAGE_BYTES
}

/// Cycles through the status, a page of the queue, and a page of one user's jobs.
fn read_request(number: u32) -> Request {
    let page = JobFilter {
        limit: 100,
        ..JobFilter::default()
    };
    match number % 3 {
        0 => Request::Status,
        1 => Request::ListJobs(JobFilter {
            in_queue_order: true,
            ..page
        }),
        _ => Request::ListJobs(JobFilter {
            user: Some(format!("user{}", u64::from(number) % busy::USERS)),
            ..page
        }),
    }
}

fn measure(nodes: u64, pending: u64, seconds: u64) {
    let mut cluster = BusyLeader::new(nodes, Planner::with_background_passes(LARGE_CLUSTER_SIZE));
    let planner = BackgroundPlanner::new(default_policy());
    let background =
        BackgroundThread::start(planner, cluster.limits.clone()).expect("the thread starts");
    cluster.warm_up(pending as usize, |planner, view| {
        background.exchange(planner, view)
    });
    println!(
        "{nodes} nodes, {} jobs running, {} waiting",
        cluster.replica.state().active.len(),
        cluster.replica.state().pending.len()
    );

    let reader = spawn_reader();
    let mut latencies = Vec::new();
    let mut verdicts = Vec::new();
    let started = Instant::now();
    let ends = (seconds * 1_000 / JOB_END_INTERVAL.as_millis() as u64) as u32;
    for number in 0..ends {
        // Latency counts from the job's scheduled end, so that it includes any lag of the leader.
        let due = started + JOB_END_INTERVAL * number;
        std::thread::sleep(due.saturating_duration_since(Instant::now()));
        cluster.end_random_job();
        cluster.submit();
        cluster.call(read_request(number));
        cluster.tick(JOB_END_INTERVAL.as_millis() as u64);

        let mut has_started = false;
        let mut on_plan = |plan: &Plan| {
            if !has_started && plan.stats.starts > 0 {
                has_started = true;
                latencies.push(due.elapsed());
            }
            if let Some(verdict) = &plan.verdict {
                verdicts.push(verdict.fallback);
            }
        };
        // Run rounds until none is due.
        while cluster
            .round(
                |planner, view| background.exchange(planner, view),
                &mut on_plan,
            )
            .is_some()
        {}
        for read in cluster.reads.drain(..) {
            reader.send(read).expect("the reader thread is running");
        }
    }
    print_results(&cluster, ends, latencies, &verdicts);
}

/// `verdicts` has one entry for each comparison by the guard, which is `None` if there was no fallback.
fn print_results(
    cluster: &BusyLeader,
    ends: u32,
    mut latencies: Vec<Duration>,
    verdicts: &[Option<FallbackReason>],
) {
    latencies.sort_unstable();
    let [median, p99] = [50, 99].map(|percent| latencies[latencies.len() * percent / 100]);
    let state = cluster.replica.state();
    let fallbacks: Vec<_> = verdicts.iter().flatten().collect();
    println!(
        "  {} of {ends} ends let a job start: median {median:.1?}, 99th percentile {p99:.1?}",
        latencies.len()
    );
    println!(
        "  learned policy: {:?}, {} comparisons, fallbacks: {fallbacks:?}",
        state.rollout.stage.mode,
        verdicts.len()
    );
    println!(
        "  {:.1} % of GPUs allocated, {} bytes of memory for each job",
        100.0 * state.index.nodes.used_milligpu as f64 / state.index.nodes.usable_milligpu as f64,
        resident_bytes() / state.jobs.len() as u64
    );
}

/// Starts a thread that answers reads, so that they do not delay the leader.
fn spawn_reader() -> Sender<PreparedRead> {
    let (reader, reads) = channel::<PreparedRead>();
    std::thread::spawn(move || {
        for read in reads {
            assert!(read.answer().is_ok());
        }
    });
    reader
}
