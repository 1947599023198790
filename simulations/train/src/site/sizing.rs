//! Fits the sizing network to a site's elastic jobs, by a search in the full simulator.

use berth_policy::learned::ModelArtifact;
use berth_rl::Objective;
use berth_sim::runner::{RunInterrupted, in_parallel};
use berth_sim::statistics::mean_or_zero;
use berth_world::workload_sim::SimSettings;

use super::under;
use crate::evaluate::read_file;
use crate::recorded::{faster, shaken, with_jobs};
use crate::rollout::Times;
use crate::search::{Search, SearchOptions, Task};
use crate::train::{Queues, sizing_weights, with_sizing_weights};

/// How many times as fast jobs arrive in each replay.
const LOADS: [f64; 4] = [1.0, 1.15, 0.9, 1.05];

struct BaselineReplay {
    setting: SimSettings,
    /// Under the weights that the search starts from.
    times: Times,
}

struct SizingTask<'a> {
    start: &'a ModelArtifact,
    objective: Objective,
    replays: Vec<BaselineReplay>,
}

impl Task for SizingTask<'_> {
    type Lesson = BaselineReplay;
    const HEURISTIC: &'static str = "the present sizing network";
    const STEP: f64 = Queues::STEP;
    const TRUST: f64 = Queues::TRUST;
    const PARTS: usize = LOADS.len();
    const ENDING: &'static str = Queues::ENDING;

    fn first(&self) -> Vec<f64> {
        sizing_weights(self.start)
    }

    fn lessons(&self) -> &[BaselineReplay] {
        &self.replays
    }

    fn choice(&self) -> &[BaselineReplay] {
        &self.replays[..2]
    }

    fn cost(&self, baseline: &BaselineReplay, weights: &[f64]) -> anyhow::Result<f64> {
        let cost = |times: &Times| match self.objective {
            Objective::CompletionTime => times.cost(),
            Objective::Slowdown => mean_or_zero(&times.slowdowns(&baseline.times)),
        };
        let times = under(&with_sizing_weights(self.start, weights), &baseline.setting)?;
        Ok(cost(&times) / cost(&baseline.times))
    }

    /// Weights that gain nothing are dropped, since they could spoil a better agent's test.
    fn artifact(&self, weights: &[f64], _recipe: String, costs: &[f64]) -> Vec<u8> {
        if mean_or_zero(costs) < 1.0 {
            with_sizing_weights(self.start, weights).to_bytes()
        } else {
            self.start.to_bytes()
        }
    }
}

/// Returns `start` with the best sizing network that the search finds.
pub(super) fn train(
    start: &ModelArtifact,
    history: &SimSettings,
    objective: Objective,
    options: &SearchOptions,
) -> anyhow::Result<ModelArtifact> {
    let replays = in_parallel(options.jobs, LOADS.len(), &|turn| {
        let jobs = faster(history.trace.jobs.clone(), LOADS[turn]);
        let setting = shaken(&with_jobs(history, jobs), turn as u64);
        Ok(BaselineReplay {
            times: under(start, &setting)?,
            setting,
        })
    })?;
    let kind = format!(
        "site {objective:?} {} {} {}",
        start.weights_hash(),
        history.trace.jobs.len(),
        replays[0].times.cost()
    );
    let task = SizingTask {
        start,
        objective,
        replays,
    };
    Search::open_or_restart(options, &kind)?.run(&task, "berth-train site")?;
    if crate::is_interrupted() {
        return Err(RunInterrupted.into());
    }
    read_file(
        &options.path("weights", Queues::ENDING),
        ModelArtifact::from_bytes,
    )
}
