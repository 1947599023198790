//! What a job was seen to do on one GPU model.

use std::sync::Arc;

use super::fit::Observation;
use super::throughput::ThroughputModel;

/// Measured configurations, each once, with the model that explains them.
#[derive(Clone, Debug, Default)]
pub struct Seen {
    /// In the order in which they were met.
    pub observations: Arc<Vec<Observation>>,
    /// Fitted to all of them; `None` before the first.
    pub fitted: Option<ThroughputModel>,
}

impl Seen {
    /// True if this configuration was measured.
    pub fn knows(&self, nodes: u32, workers: u32, samples: u32) -> bool {
        let same = |o: &Observation| (o.nodes, o.workers, o.samples) == (nodes, workers, samples);
        self.observations.iter().any(same)
    }

    /// Adds an observation and fits anew if its configuration was not known yet; true then.
    pub fn learn(
        &mut self,
        new: Observation,
        fit: impl FnOnce(&[Observation]) -> Option<ThroughputModel>,
    ) -> bool {
        let is_news = !self.knows(new.nodes, new.workers, new.samples);
        if is_news {
            Arc::make_mut(&mut self.observations).push(new);
            self.fitted = fit(&self.observations);
        }
        is_news
    }

    /// Most workers ever seen.
    pub fn largest(&self) -> u32 {
        let workers = self.observations.iter().map(|o| o.workers);
        workers.max().unwrap_or(0)
    }
}
