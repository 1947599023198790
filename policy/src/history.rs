//! Predicts runtimes from finished jobs with the same user, a similar name or the same size.
//!
//! Source: the rolling estimate of QSSF (Hu et al., "Characterization and prediction of deep learning workloads in
//! large-scale GPU datacenters", SC 2021, section 4.2.2), a decaying average over a user's similarly named jobs. QSSF's
//! second part, gradient-boosted trees over job attributes, is omitted.
//!
//! A policy must pass every [`ClusterSnapshot`] to its [`RuntimeHistory`]. The history is not replicated, so a new
//! leader starts afresh.
//!
//! Deviations: names are similar if they are equal without digits and their separators, whereas the paper clusters them
//! by edit distance. Failed and cancelled jobs count, as in the paper's own code.

use std::collections::BTreeMap;

use berth_planner::Job;
use berth_planner::policy::ClusterSnapshot;
use berth_types::JobId;

use crate::changes::{JobChangeTracker, JobDelta};
use crate::duration;

/// Weight of a new runtime in the moving average, after the first few samples.
const EWMA_WEIGHT: f64 = 0.1;

/// Beyond this many keys, the least recently updated half is dropped.
const MAX_KEYS: usize = 65_536;

/// Attributes that jobs can share, the most predictive first. Names are [`family_name`]s, and sizes are in milligpu.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum SimilarityKey {
    UserNameSize(String, String, u64),
    UserName(String, String),
    Name(String),
    UserSize(String, u64),
    User(String),
    QueueSize(String, u64),
    Any,
}

#[derive(Clone, Copy, Debug, Default)]
struct MovingAverage {
    ms: f64,
    count: u32,
    /// The value of `ended_jobs` at the last update.
    last_update: u64,
}

/// Average runtimes of finished jobs, by shared attributes.
#[derive(Clone, Debug, Default)]
pub struct RuntimeHistory {
    means: BTreeMap<SimilarityKey, MovingAverage>,
    ended_jobs: u64,
    changes: JobChangeTracker,
}

impl RuntimeHistory {
    /// Learns from the jobs that have ended since the previous snapshot, and returns their ids.
    pub fn observe(&mut self, view: &ClusterSnapshot) -> Vec<JobId> {
        // Taken out so that the closure can borrow `self`.
        let mut changes = std::mem::take(&mut self.changes);
        let mut ended = Vec::new();
        changes.observe(view, |change| {
            if let JobDelta::Ended(job, runtime_ms) = change {
                ended.push(job.id);
                if let Some(runtime_ms) = runtime_ms {
                    self.learn(job, runtime_ms);
                }
            }
        });
        self.changes = changes;
        ended
    }

    /// Records the runtime of a finished job.
    pub fn learn(&mut self, job: &Job, runtime_ms: u64) {
        self.ended_jobs += 1;
        for key in similarity_keys(job) {
            let mean = self.means.entry(key).or_default();
            mean.count = mean.count.saturating_add(1);
            // The first samples form a plain mean, so that the initial 0 does not bias it.
            let weight = EWMA_WEIGHT.max(1.0 / f64::from(mean.count));
            mean.ms += weight * (runtime_ms as f64 - mean.ms);
            mean.last_update = self.ended_jobs;
        }
        if self.means.len() > MAX_KEYS {
            let mut updates: Vec<u64> = self.means.values().map(|mean| mean.last_update).collect();
            updates.sort_unstable();
            let cutoff = updates[updates.len() / 2];
            self.means.retain(|_, mean| mean.last_update > cutoff);
        }
    }

    /// Predicts a runtime from the most predictive key that has samples. Returns `None` until any job has finished.
    pub fn predict_ms(&self, job: &Job) -> Option<u64> {
        self.first_mean_ms(&similarity_keys(job))
    }

    /// Predicts a runtime only from the same user's similarly named jobs.
    pub fn predict_by_name_ms(&self, job: &Job) -> Option<u64> {
        let [user_name_size, user_name, ..] = similarity_keys(job);
        self.first_mean_ms(&[user_name_size, user_name])
    }

    fn first_mean_ms(&self, keys: &[SimilarityKey]) -> Option<u64> {
        let mean = keys.iter().find_map(|key| self.means.get(key))?;
        Some(mean.ms.max(1.0) as u64)
    }
}

fn similarity_keys(job: &Job) -> [SimilarityKey; 7] {
    let user = job.spec.user.clone();
    let name = family_name(&job.spec.name);
    let size = duration::requested_milligpu(job);
    [
        SimilarityKey::UserNameSize(user.clone(), name.clone(), size),
        SimilarityKey::UserName(user.clone(), name.clone()),
        SimilarityKey::Name(name),
        SimilarityKey::UserSize(user.clone(), size),
        SimilarityKey::User(user),
        SimilarityKey::QueueSize(job.spec.queue.clone(), size),
        SimilarityKey::Any,
    ]
}

/// Strips counters from a job name: `bert-large_017` and `bert-large_18` are one family.
pub fn family_name(name: &str) -> String {
    let mut text = String::with_capacity(name.len());
    for letter in name.chars().filter(|c| !c.is_ascii_digit()) {
        if letter.is_ascii() {
            text.push(letter.to_ascii_lowercase());
        } else {
            text.extend(letter.to_lowercase());
        }
    }
    text.trim_matches(|c: char| !c.is_alphanumeric()).to_owned()
}
