//! The Python hooks that a job's tasks have left off, because a framework is not what they rely on.

use std::collections::{BTreeMap, BTreeSet};

use berth_state::Job;
use berth_types::{Epoch, JobId, MAX_DISABLED_HOOKS, RankReport};

#[derive(Default)]
pub(in crate::agents) struct DisabledHooks(BTreeMap<JobId, (Epoch, BTreeSet<String>)>);

impl DisabledHooks {
    pub(in crate::agents) fn on_reports(&mut self, job: &Job, reports: &[RankReport]) {
        for text in reports.iter().flat_map(|report| &report.disabled_hooks) {
            let (epoch, texts) = self.0.entry(job.id).or_default();
            if std::mem::replace(epoch, job.epoch) != job.epoch {
                texts.clear();
            }
            if texts.len() < MAX_DISABLED_HOOKS {
                texts.insert(text.clone());
            }
        }
    }

    pub(super) fn forget(&mut self, job: JobId) {
        self.0.remove(&job);
    }

    pub(super) fn of(&self, job: &Job) -> Vec<String> {
        let current = self.0.get(&job.id).filter(|(epoch, _)| *epoch == job.epoch);
        current.map_or_default(|(_, texts)| texts.iter().cloned().collect())
    }
}
