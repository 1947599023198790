//! Many runs on several threads.

use berth_world::workload_sim::Span;
use thiserror::Error;

use crate::experiment::{RunReport, Workload, measure};
use crate::output::{Bar, Interrupt};
use crate::parallel::{Part, in_parallel};

/// Points of a curve over time.
const CURVE_POINTS: usize = 500;

/// What to run.
#[derive(Clone, Copy, Debug)]
pub struct Plan<'p> {
    /// On what, by policy.
    pub workloads: &'p [Workload],
    /// By whom.
    pub policies: &'p [String],
    /// How often each, with seeds from 0.
    pub seeds: u64,
    /// Threads; one per core if 0.
    pub threads: usize,
}

/// A run that came to its end.
#[derive(Clone, Debug)]
pub struct Run {
    /// The policy, as asked for.
    pub policy: String,
    /// The seed.
    pub seed: u64,
    /// The figures.
    pub report: RunReport,
    /// For the pictures.
    pub curves: Curves,
}

/// What is drawn of a run.
#[derive(Clone, Debug, Default)]
pub struct Curves {
    /// Times to completion in seconds, sorted.
    pub jct_s: Vec<f64>,
    /// Time in seconds, jobs that waited, share of the GPUs that was held.
    pub series: Vec<(f64, f64, f64)>,
    /// Who held what, of the first seed only.
    pub timeline: Vec<Span>,
}

/// A run that broke off.
#[derive(Clone, Debug, Error)]
#[error("{policy} with seed {seed}: {why}")]
pub struct RunFailed {
    /// The policy, as asked for.
    pub policy: String,
    /// The seed.
    pub seed: u64,
    /// What went wrong.
    pub why: String,
}

impl Plan<'_> {
    /// Runs all, or until Ctrl-C: then what is under way is dropped. What came out is in the order of policies and
    /// seeds, whatever the number of threads.
    pub fn carry_out(&self, interrupt: &Interrupt) -> (Vec<Run>, Vec<RunFailed>) {
        let seeds = 0..self.seeds;
        let all = (self.policies.iter()).flat_map(|p| seeds.clone().map(move |seed| (p, seed)));
        let turns: Vec<(&String, u64)> = all.collect();
        let mut bar = Bar::new(turns.len() as u64, "runs");
        let work =
            |turn: usize, part: &Part| self.one(turns[turn].0, turns[turn].1, interrupt, part);
        let found = in_parallel(self.threads, turns.len(), interrupt, &mut bar, work);
        let (mut finished, mut failed) = (Vec::new(), Vec::new());
        for (turn, result) in found {
            let (policy, seed) = turns[turn];
            match result.flatten() {
                Ok(run) => finished.push(run),
                Err(why) => failed.push(RunFailed {
                    policy: policy.clone(),
                    seed,
                    why,
                }),
            }
        }
        (finished, failed)
    }

    fn one(
        &self,
        name: &str,
        seed: u64,
        interrupt: &Interrupt,
        part: &Part,
    ) -> Result<Run, String> {
        let index = self.policies.iter().position(|policy| policy == name);
        let workload = index.and_then(|index| self.workloads.get(index));
        let mut workload = workload.ok_or("no workload")?.clone();
        let mut policy = workload.policy(name).map_err(|error| error.to_string())?;
        workload.setting.timeline = seed == 0;
        let measured = measure(&workload, policy.as_mut(), seed, &mut |progress| {
            part.at(progress.finished, progress.jobs);
            interrupt.control()
        });
        let measured = measured.map_err(|error| error.to_string())?;
        let ended = measured.outcome.jobs.iter().filter(|job| {
            job.outcome != Some(berth_types::Outcome::Rejected) && job.end_ms.is_some()
        });
        let mut jct_s: Vec<f64> = ended
            .map(|job| job.end_ms.unwrap_or(0).saturating_sub(job.submit_ms) as f64 / 1_000.0)
            .collect();
        jct_s.sort_by(f64::total_cmp);
        let points = measured.outcome.series.points();
        let step = points.len().div_ceil(CURVE_POINTS).max(1);
        let series = points.chunks(step).map(|chunk| {
            let count = chunk.len() as f64;
            let waiting: f64 = chunk.iter().map(|p| p.waiting).sum();
            let used: f64 = chunk.iter().map(|p| p.used_milligpu).sum();
            let all: f64 = used + chunk.iter().map(|p| p.free_milligpu).sum::<f64>();
            let at_s = chunk.first().map_or(0.0, |p| p.at_ms as f64 / 1_000.0);
            (
                at_s,
                waiting / count,
                if all > 0.0 { used / all } else { 0.0 },
            )
        });
        Ok(Run {
            policy: name.to_owned(),
            seed,
            curves: Curves {
                jct_s,
                series: series.collect(),
                timeline: measured.outcome.timeline.clone(),
            },
            report: RunReport::of(&measured, &workload, false),
        })
    }
}
