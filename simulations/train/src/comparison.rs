//! Whether a candidate is better than the present policy, on jobs that it was not trained on.

use std::fmt::Write;

use berth_rl::Objective;
use berth_sim::statistics::{MeanEstimate, mean_or_zero};

use crate::rollout::Times;

/// Jobs are taken together in so many stretches of time: those that wait at the same time wait for each other.
const STRETCHES: usize = 8;
/// A candidate must save at least this share of the time.
const LEAST_GAIN: f64 = 0.01;
/// The slowest jobs, and those that wait longest, may take at most so many times as long.
const MOST_TAIL: f64 = 1.1;
const MOST_WAIT: f64 = 1.25;

/// Of the present policy, then of the candidate.
#[derive(Clone, Debug, PartialEq)]
pub struct Comparison {
    /// Jobs that count in each run.
    pub jobs: usize,
    pub objective: Objective,
    /// The objective's mean, which decides the test.
    pub score: [f64; 2],
    /// Mean time to completion.
    pub mean_s: [f64; 2],
    /// Its 99th percentile.
    pub p99_s: [f64; 2],
    /// The longest wait for a first start.
    pub longest_wait_s: [f64; 2],
    /// Half the width of the 95 % interval of [`ratio`](Self::ratio).
    pub plus_minus: f64,
}

impl Comparison {
    /// Of pairs of runs of the same jobs, of which those from `first` on count.
    pub fn of(runs: &[[Times; 2]], first: usize, objective: Objective) -> Self {
        let jobs = runs
            .first()
            .map_or(0, |[run, _]| run.jct_s.len().saturating_sub(first));
        let both = |figure: &dyn Fn(&Times) -> f64| {
            [0, 1].map(|side| {
                mean_or_zero(
                    &runs
                        .iter()
                        .map(|run| figure(&run[side]))
                        .collect::<Vec<_>>(),
                )
            })
        };
        let scores = |times: &Times| match objective {
            Objective::CompletionTime => times.jct_s.clone(),
            Objective::Slowdown => times.slowdowns(&runs[0][0]),
        };
        let score = both(&|times| mean_or_zero(&scores(times)[first..]));
        let ratio = score[1] / score[0].max(f64::MIN_POSITIVE);
        // The error of a ratio of two sums is that of what each stretch is off from it (Cochran, Sampling Techniques, chapter 6).
        let off = (0..STRETCHES).map(|at| {
            let stretch = first + at * jobs / STRETCHES..first + (at + 1) * jobs / STRETCHES;
            let [present, candidate] = both(&|times| mean_or_zero(&scores(times)[stretch.clone()]));
            (candidate - ratio * present) / score[0].max(f64::MIN_POSITIVE)
        });
        Self {
            jobs,
            objective,
            score,
            mean_s: both(&|times| mean_or_zero(&times.jct_s[first..])),
            p99_s: both(&|times| {
                let mut all = times.jct_s[first..].to_vec();
                all.sort_by(f64::total_cmp);
                all.get(jobs * 99 / 100).copied().unwrap_or(0.0)
            }),
            longest_wait_s: both(&|times| {
                times.wait_s[first..].iter().copied().fold(0.0, f64::max)
            }),
            plus_minus: MeanEstimate::from_samples(&Vec::from_iter(off))
                .and_then(|mean| mean.half_width)
                .unwrap_or(f64::INFINITY),
        }
    }

    /// The candidate's score, over the present one.
    pub fn ratio(&self) -> f64 {
        self.score[1] / self.score[0].max(f64::MIN_POSITIVE)
    }

    /// Why the candidate does not win, if it does not.
    pub fn objection(&self) -> Option<&'static str> {
        // A wait that is short beside the slowest jobs starves nobody.
        let most_wait_s = (MOST_WAIT * self.longest_wait_s[0]).max(self.p99_s[0]);
        if self.ratio() - self.plus_minus > 1.0 {
            Some("it is worse")
        } else if self.ratio() + self.plus_minus >= 1.0 || self.ratio() > 1.0 - LEAST_GAIN {
            Some("it is not clearly better")
        } else if self.p99_s[1] > MOST_TAIL * self.p99_s[0] {
            Some("the slowest jobs take too much longer")
        } else {
            (self.longest_wait_s[1] > most_wait_s).then_some("some jobs wait too much longer")
        }
    }

    /// In a sentence.
    pub fn summary(&self, present: &str) -> String {
        let ratio = self.ratio();
        let off = self.plus_minus;
        let change = match self.objective {
            Objective::CompletionTime => format!("take {ratio:.3} times as long"),
            Objective::Slowdown => format!("are slowed down {ratio:.3} times as much"),
        };
        format!(
            "{}: the newest {} jobs {change} as under {present} (95 %: {:.3} to {:.3})",
            self.objection().unwrap_or("it wins"),
            self.jobs,
            (ratio - off).max(0.0),
            ratio + off
        )
    }

    /// In Markdown.
    pub fn table(&self) -> String {
        let mut text = "| seconds | present | candidate |\n| --- | --- | --- |\n".to_owned();
        for (name, [present, candidate]) in [
            ("mean job completion time", self.mean_s),
            ("99th percentile", self.p99_s),
            ("longest wait", self.longest_wait_s),
        ] {
            let _ = writeln!(text, "| {name} | {present:.1} | {candidate:.1} |");
        }
        if self.objective == Objective::Slowdown {
            let [present, candidate] = self.score;
            let _ = writeln!(
                text,
                "| mean slowdown (a factor) | {present:.3} | {candidate:.3} |"
            );
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn objection(candidate: impl Fn(usize) -> f64) -> Option<&'static str> {
        let times = |jct_s: Vec<f64>| Times {
            wait_s: vec![1.0; jct_s.len()],
            jct_s,
            ..Times::default()
        };
        Comparison::of(
            &[[
                times(vec![100.0; 900]),
                times((0..900).map(candidate).collect()),
            ]],
            100,
            Objective::CompletionTime,
        )
        .objection()
    }

    #[test]
    fn the_objective_decides_whether_favouring_short_jobs_wins() {
        let times = |jct_s: [f64; 2]| Times {
            jct_s: jct_s.repeat(400),
            runtime_s: [3_600.0, 90_000.0].repeat(400),
            wait_s: vec![1.0; 800],
            ..Times::default()
        };
        let runs = [[times([7_200.0, 90_000.0]), times([3_600.0, 97_200.0])]];
        assert_eq!(
            Comparison::of(&runs, 0, Objective::CompletionTime).objection(),
            Some("it is worse")
        );
        let by_slowdown = Comparison::of(&runs, 0, Objective::Slowdown);
        assert_eq!(by_slowdown.objection(), None);
        assert!(by_slowdown.table().contains("| 1.500 | 1.040 |"));
    }

    #[test]
    fn only_a_gain_that_is_steady_and_spares_the_slowest_wins() {
        assert_eq!(objection(|job| if job < 100 { 1e6 } else { 90.0 }), None);
        assert_eq!(objection(|_| 120.0), Some("it is worse"));
        assert_eq!(objection(|_| 99.5), Some("it is not clearly better"));
        assert_eq!(
            objection(|job| if job < 200 { 10.0 } else { 100.0 }),
            Some("it is not clearly better")
        );
        assert_eq!(
            objection(|job| if job % 20 == 0 { 300.0 } else { 50.0 }),
            Some("the slowest jobs take too much longer")
        );
    }
}
