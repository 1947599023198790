//! `berth-train evaluate --suite rigid`: recorded jobs of a fixed size, from the recorded load to overload.

use std::io::Write;
use std::sync::Arc;

use berth_sim::cluster;
use berth_sim::experiment::StopCosts;
use berth_sim::experiment::costs::SaveEvery;
use berth_sim::input::Source;
use berth_sim::load::{self, Extras, Format, Limits};
use berth_world::twin::{self, Figures, Setting};

use crate::parallel::measured;
use crate::workloads::traces;

const DAY_MS: u64 = 86_400_000;
/// None of them knows the future.
const FOR_SAVING: [&str; 5] = [
    "learned",
    "fifo",
    "fifo:backfill=greedy",
    "soft+las",
    "srtf:preempt=yes,durations=predicted",
];
/// None of them evicts a job that never saves.
const FOR_UNSAVED: [&str; 4] = ["learned", "fifo", "fifo:backfill=greedy", "qssf"];

/// Days of a trace that no constant of the policy was chosen on.
struct Weeks {
    cluster: &'static str,
    file: &'static str,
    format: Format,
    days: std::ops::Range<u64>,
    loads: [f64; 3],
}

const WEEKS: [Weeks; 2] = [
    Weeks {
        cluster: "venus",
        file: "helios-venus-2020/jobs.csv.gz",
        format: Format::Helios,
        days: 120..134,
        loads: [1.0, 1.6, 2.0],
    },
    Weeks {
        cluster: "philly-vc",
        file: "philly-2017/jobs.csv.gz",
        format: Format::Philly,
        days: 73..87,
        loads: [1.0, 3.0, 6.0],
    },
];

impl Weeks {
    fn setting(&self, load: f64, costs: StopCosts) -> anyhow::Result<Setting> {
        let cluster = cluster::open(self.cluster)?.cluster;
        let mut limits = Limits::of(&cluster);
        limits.skip_oversized = true;
        let source = Source::open(&traces()?.join(self.file))?;
        let mut trace = load::load(self.format, source, &Extras::default(), &limits)?.trace;
        trace
            .jobs
            .retain(|job| self.days.contains(&(job.submit_ms / DAY_MS)));
        for job in &mut trace.jobs {
            job.submit_ms = ((job.submit_ms - self.days.start * DAY_MS) as f64 / load) as u64;
        }
        let mut setting = Setting::new(Arc::new(cluster), Arc::new(trace));
        setting.overheads = costs.overheads();
        Ok(setting)
    }
}

/// Its figures, and the longest wait for a first start in seconds.
fn run(setting: &Setting, name: &str) -> anyhow::Result<(Figures, f64)> {
    let outcome = twin::run(
        setting,
        &mut *berth_policy::by_name(name)?,
        &mut twin::unwatched,
    )?;
    anyhow::ensure!(
        outcome.unfinished == 0,
        "{name} left {} jobs waiting",
        outcome.unfinished
    );
    let waits = outcome
        .jobs
        .iter()
        .filter_map(|job| Some(job.first_start_ms? - job.submit_ms));
    Ok((
        outcome.figures(name, ""),
        waits.max().unwrap_or(0) as f64 / 1000.0,
    ))
}

/// Prints a row for each workload as soon as it is measured.
///
/// # Errors
/// If a file is not there or not sound, or a run breaks off.
pub fn evaluate(threads: usize, out: &mut impl Write) -> anyhow::Result<()> {
    let never = StopCosts {
        checkpoint_every: SaveEvery::Never,
        ..StopCosts::default()
    };
    writeln!(
        out,
        "| cluster | load | jobs save | mean, s | of fifo's | best other | of its mean | of the best p99 | longest wait, of fifo's | GPU-hours lost |\n|{}",
        " --- |".repeat(10)
    )?;
    for (saves, costs, names) in [
        ("yes", StopCosts::default(), &FOR_SAVING[..]),
        ("no", never, &FOR_UNSAVED),
    ] {
        for (weeks, load) in WEEKS
            .iter()
            .flat_map(|weeks| weeks.loads.map(|load| (weeks, load)))
        {
            let setting = weeks.setting(load, costs)?;
            let runs = measured(threads, names.len(), &|turn| run(&setting, names[turn]))?;
            let ((own, own_wait_s), (fifo, fifo_wait_s)) = (&runs[0], &runs[1]);
            let others = || runs[1..].iter().map(|(figures, _)| figures);
            let best = others()
                .min_by(|a, b| a.avg_jct_s.total_cmp(&b.avg_jct_s))
                .unwrap_or(fifo);
            let best_p99_s = others()
                .map(|other| other.p99_jct_s)
                .fold(f64::INFINITY, f64::min);
            writeln!(
                out,
                "| {} | {load} | {saves} | {:.0} | {:.3} | {} | {:.3} | {:.3} | {:.2} | {:.0} |",
                weeks.cluster,
                own.avg_jct_s,
                own.avg_jct_s / fifo.avg_jct_s,
                best.policy,
                own.avg_jct_s / best.avg_jct_s,
                own.p99_jct_s / best_p99_s,
                own_wait_s.max(1.0) / fifo_wait_s.max(1.0),
                own.lost_gpu_hours,
            )?;
        }
    }
    Ok(())
}
