//! Shows how a training run goes: in TensorBoard, as a progress bar and as a learning curve.

use std::io::Write;
use std::path::Path;
use std::time::Instant;

use berth_rl::ppo::IterationStats;
use berth_sim::compare::ratio_chart;
use berth_sim::output::{self, ProgressReporter};

use super::checkpoint::{CurvePoint, RunRecord};
use crate::tensorboard::EventWriter;

/// The longest bar of the curve in the terminal, in characters.
const CURVE_WIDTH: f64 = 40.0;

/// Progress and speed count only the work of this process, not that before a checkpoint.
pub(super) struct ProgressLog {
    events: EventWriter,
    bar: ProgressReporter,
    started: Instant,
    iterations: u64,
    earlier_decisions: u64,
}

impl ProgressLog {
    pub(super) fn create(
        out: &Path,
        iterations_left: u64,
        record: &RunRecord,
    ) -> std::io::Result<Self> {
        Ok(Self {
            events: EventWriter::create(out)?,
            bar: ProgressReporter::new(iterations_left, "iterations"),
            started: Instant::now(),
            iterations: 0,
            earlier_decisions: record.decisions,
        })
    }

    fn decisions_per_s(&self, record: &RunRecord) -> f64 {
        (record.decisions - self.earlier_decisions) as f64 / self.started.elapsed().as_secs_f64()
    }

    /// The tags are CleanRL's, and as there, a step is a decision.
    pub(super) fn iteration(
        &mut self,
        record: &RunRecord,
        stats: &IterationStats,
    ) -> std::io::Result<()> {
        let speed = self.decisions_per_s(record);
        for (tag, value) in [
            ("charts/episodic_return", stats.episodic_return),
            ("charts/learning_rate", stats.learning_rate),
            ("charts/SPS", speed),
            ("losses/policy_loss", stats.policy_loss),
            ("losses/value_loss", stats.value_loss),
            ("losses/entropy", stats.entropy),
            ("losses/approx_kl", stats.approx_kl),
            ("losses/clipfrac", stats.clipfrac),
            ("losses/explained_variance", stats.explained_variance),
        ] {
            self.events.scalar(record.decisions, tag, value)?;
        }
        self.iterations += 1;
        self.bar.set_message(format!(
            "(cost {:.3} of the rule's, {speed:.0} decisions/s)",
            record.latest_cost()
        ));
        self.bar.set_done(self.iterations);
        Ok(())
    }

    pub(super) fn validation(&mut self, record: &RunRecord) -> std::io::Result<()> {
        self.events.scalar(
            record.decisions,
            "eval/cost_over_rule",
            record.latest_cost(),
        )
    }

    /// Draws the learning curve into `svg_path` and on standard error.
    pub(super) fn finish(self, record: &RunRecord, svg_path: &Path) -> anyhow::Result<()> {
        let speed = self.decisions_per_s(record);
        let elapsed_s = self.started.elapsed().as_secs_f64();
        drop(self.bar);
        let svg = curve_svg(&record.curve)?;
        output::write(svg_path, |file| file.write_all(svg.as_bytes()))?;

        let mut out = std::io::stderr().lock();
        let costs = || record.curve.iter().map(|point| point.cost);
        let lowest = costs().fold(1.0, f64::min);
        let span = (costs().fold(1.0, f64::max) - lowest).max(1e-9);
        writeln!(out, "iteration  validation cost, relative to the rule")?;
        for CurvePoint { iteration, cost } in &record.curve {
            let length = 1.0 + CURVE_WIDTH * (cost - lowest) / span;
            writeln!(
                out,
                "{iteration:>9}  {cost:.4}  {}",
                "#".repeat(length as usize)
            )?;
        }
        if self.iterations > 0 {
            writeln!(
                out,
                "{} iterations in {elapsed_s:.0} s, at {speed:.0} decisions a second",
                self.iterations
            )?;
        }
        Ok(())
    }
}

fn curve_svg(curve: &[CurvePoint]) -> anyhow::Result<String> {
    let agent = Vec::from_iter(
        curve
            .iter()
            .map(|point| (point.iteration as f64, point.cost)),
    );
    let rule = Vec::from_iter(curve.iter().map(|point| (point.iteration as f64, 1.0)));
    ratio_chart(
        "Validation cost in the lean mode (lower is better)",
        ["iterations", "cost relative to the rule"],
        &[("agent".to_owned(), agent), ("rule".to_owned(), rule)],
    )
}
