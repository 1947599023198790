//! A warm leader in steady state: the time from the report of a job's end to the plan that starts the next job.
//!
//! `cargo bench -p berth-policy --bench leader -- [NODES WAITING SECONDS]`. In each second, 40 jobs end, as many arrive, and users read
//! as often. The replica and the rounds share a thread here; reviews and reads have their own, as in a master. Disks and networks take no time.
//!
//! With one number, it compares a leader with so many teams with one that has none.

#![expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::print_stdout,
    reason = "threads and clocks as in a master"
)]

#[path = "../tests/policy/live/busy.rs"]
mod busy;
#[path = "../../scheduler/src/planning/reviews.rs"]
mod reviews;
#[path = "leader/teams.rs"]
mod teams;

use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use berth_api::Request;
use berth_planner::{LARGE_CLUSTER, Plan, Planner, Reviewer};
use berth_replica::Read;
use berth_types::JobFilter;
use busy::{Busy, default_policy};
use reviews::Reviews;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const GAP: Duration = Duration::from_millis(25);

fn main() {
    match Vec::from_iter(std::env::args().filter_map(|word| word.parse().ok()))[..] {
        [nodes, waiting, seconds] => measure(nodes, waiting, seconds),
        [teams] => teams::measure(teams),
        _ => {
            for (nodes, waiting) in [(100, 1_000), (10_000, 100_000), (10_000, 1_000_000)] {
                measure(nodes, waiting, 30);
            }
        }
    }
}

fn resident_bytes() -> u64 {
    let pages = std::fs::read_to_string("/proc/self/statm").expect("Linux");
    pages
        .split(' ')
        .nth(1)
        .and_then(|pages| pages.parse::<u64>().ok())
        .expect("a number")
        * 4_096
}

/// In turns: the status, a page of the queue, and a page of one user's jobs.
fn read(number: u32) -> Request {
    let page = JobFilter {
        limit: 100,
        ..JobFilter::default()
    };
    match number % 3 {
        0 => Request::Status,
        1 => Request::ListJobs(JobFilter {
            in_turn: true,
            ..page
        }),
        _ => Request::ListJobs(JobFilter {
            user: Some(format!("user{}", u64::from(number) % busy::USERS)),
            ..page
        }),
    }
}

fn measure(nodes: u64, waiting: u64, seconds: u64) {
    let mut busy = Busy::new(nodes, Planner::with_reviews(LARGE_CLUSTER));
    let reviews =
        Reviews::start(Reviewer::new(default_policy()), busy.limits.clone()).expect("a thread");
    busy.warm_up(waiting as usize, |planner, view| {
        reviews.exchange(planner, view)
    });
    println!(
        "{nodes} nodes, {} jobs running, {} waiting",
        busy.replica.state().active.len(),
        busy.replica.state().pending.len()
    );
    let (reader, reads) = channel::<Read>();
    std::thread::spawn(|| {
        reads
            .into_iter()
            .for_each(|read| assert!(read.answer().is_ok()))
    });
    let (mut times, mut verdicts) = (Vec::new(), Vec::new());
    let (began, ends) = (
        Instant::now(),
        (seconds * 1_000 / GAP.as_millis() as u64) as u32,
    );
    for number in 0..ends {
        // Counted from when the job ends, so that a leader that falls behind shows.
        let due = began + GAP * number;
        std::thread::sleep(due.saturating_duration_since(Instant::now()));
        busy.end_one();
        busy.submit();
        busy.call(read(number));
        busy.tick(GAP.as_millis() as u64);
        let mut first = None;
        let mut look = |plan: &Plan| {
            first = first.or((plan.stats.starts > 0).then(|| due.elapsed()));
            verdicts.extend(plan.verdict.as_ref().map(|verdict| verdict.fallback));
        };
        while busy
            .round(|planner, view| reviews.exchange(planner, view), &mut look)
            .is_some()
        {}
        busy.reads
            .drain(..)
            .for_each(|read| reader.send(read).expect("it runs"));
        times.extend(first);
    }
    times.sort_unstable();
    let [median, tail] = [50, 99].map(|percent| times[times.len() * percent / 100]);
    let (state, fallbacks) = (
        busy.replica.state(),
        Vec::from_iter(verdicts.iter().flatten()),
    );
    println!(
        "  {} of {ends} ends let a job start: median {median:.1?}, 99th percentile {tail:.1?}",
        times.len()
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
