//! Figures that tasks report: gathered by attempt, and put into the log now and then, and before a task's end.

use std::sync::Arc;

use berth_state::Job;
use berth_state::command::Command;
use berth_types::job_rules::RELEASE_0_3;
use berth_types::metric_series::{Curves, Figure, FigureReport, Gathered, Points};
use berth_types::{JobId, TaskKey, TaskProgress};

use crate::leader::Leader;

/// A command is closed when it has so many.
const MOST_POINTS: usize = 4_096;
/// A loss that comes with progress alone counts after every rank's own figures.
const AFTER_FIGURES: u32 = 1 << 31;

pub(super) type Figures = imbl::OrdMap<JobId, (berth_types::Epoch, Arc<Gathered>)>;

pub(super) fn heard_curves<'a>(
    figures: &'a Figures,
    job: &Job,
) -> impl Iterator<Item = (&'a String, &'a [(u64, Figure)])> {
    let heard = figures
        .get(&job.id)
        .filter(|(epoch, _)| *epoch == job.epoch);
    heard
        .into_iter()
        .flat_map(|(_, gathered)| gathered.curves())
}

impl Leader<'_> {
    fn gathered(&mut self, key: TaskKey) -> &mut Gathered {
        let (epoch, gathered) = self.agents.figures.entry(key.job).or_default();
        if std::mem::replace(epoch, key.epoch) != key.epoch {
            *gathered = Arc::default();
        }
        Arc::make_mut(gathered)
    }

    pub(super) fn on_figures(&mut self, session: u64, key: TaskKey, report: &FigureReport) {
        let node = self.agents.node_of(session);
        if node.is_some_and(|node| self.state.task_on(node, key).is_some()) {
            let gathered = self.gathered(key);
            for (name, points) in &report.points {
                gathered.hear(report.rank, name, points);
            }
        }
    }

    pub(super) fn on_loss(&mut self, key: TaskKey, said: &TaskProgress) {
        if let Some(micros) = said.loss_micros {
            let point = (said.step, Figure::new(micros as f64 / 1e6));
            (self.gathered(key)).hear(AFTER_FIGURES | key.rank.0, "loss", &[point]);
        }
    }

    /// With what the log does not have yet.
    pub(crate) fn curves_of(&self, job: &Job) -> Curves {
        let mut curves = job.curves.as_deref().cloned().unwrap_or_default();
        let heard = heard_curves(&self.agents.figures, job);
        curves.add(
            &heard
                .map(|(name, own)| (name.clone(), own.to_vec()))
                .collect(),
        );
        curves
    }

    pub(crate) fn propose_figures(&mut self) {
        self.propose_figures_of(Vec::from_iter(self.agents.figures.keys().copied()));
    }

    pub(super) fn propose_figures_of(&mut self, jobs: impl IntoIterator<Item = JobId>) {
        if self.state.cluster_version < RELEASE_0_3 {
            return;
        }
        let (mut all, mut size) = (Vec::new(), 0);
        for job in jobs {
            let Some((epoch, gathered)) = self.agents.figures.get_mut(&job) else {
                continue;
            };
            let news = Arc::make_mut(gathered).news(0).into_iter();
            let points: Points = news.flat_map(|report| report.points).collect();
            // A name takes the room of a few points.
            size += points.values().map(|own| own.len() + 8).sum::<usize>();
            all.extend((!points.is_empty()).then_some((job, *epoch, points)));
            if size >= MOST_POINTS {
                let full = Command::RecordFigures(std::mem::take(&mut all));
                self.proposals.push(full, None);
                size = 0;
            }
        }
        if !all.is_empty() {
            self.proposals.push(Command::RecordFigures(all), None);
        }
    }
}
