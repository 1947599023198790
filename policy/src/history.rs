//! Durations predicted from jobs that ended: of the same user, under like names, of the same size.
//!
//! Source: the rolling estimate of QSSF (Hu et al., "Characterization and prediction of deep learning workloads in
//! large-scale GPU datacenters", SC 2021, section 4.2.2): the durations of a user's earlier jobs of like names, with
//! weights that decay. Its second part, gradient-boosted trees over job attributes, is left out.
//!
//! A policy that owns a [`History`] shows it every [`View`]. It is kept by the leader only: after a change of leader it learns anew.
//!
//! Deviations: names are alike if they are equal once digits and what separates them are dropped; the paper clusters
//! them by edit distance. Failed and cancelled jobs count, as in the paper's own code.

use std::collections::BTreeMap;

use berth_planner::Job;
use berth_planner::policy::View;
use berth_types::JobId;

use crate::changes::{Change, Changes};
use crate::duration;

/// Weight of a new duration against all before it, once there are some.
const NEWEST: f64 = 0.1;

/// Most kinds of jobs remembered; the half that was not met for longest is forgotten then.
const MAX_KINDS: usize = 65_536;

/// What jobs can have in common, the most telling first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    UserNameSize(String, String, u64),
    UserName(String, String),
    Name(String),
    UserSize(String, u64),
    User(String),
    QueueSize(String, u64),
    Any,
}

/// A mean with decaying weights.
#[derive(Clone, Copy, Debug, Default)]
struct Mean {
    ms: f64,
    count: u32,
    /// When it was met last, in ended jobs.
    met: u64,
}

/// Durations of jobs that ended, by what jobs have in common.
#[derive(Clone, Debug, Default)]
pub struct History {
    means: BTreeMap<Kind, Mean>,
    ended: u64,
    changes: Changes,
}

impl History {
    /// Learns from what ended since the last view. Returns the jobs that are gone.
    pub fn observe(&mut self, view: &View) -> Vec<JobId> {
        let (mut changes, mut gone) = (std::mem::take(&mut self.changes), Vec::new());
        changes.observe(view, |change| {
            if let Change::Ended(job, ran_ms) = change {
                gone.push(job.id);
                if let Some(ran_ms) = ran_ms {
                    self.learn(job, ran_ms);
                }
            }
        });
        self.changes = changes;
        gone
    }

    /// Learns from a job that ended after it had run for so long.
    pub fn learn(&mut self, job: &Job, ran_ms: u64) {
        self.ended += 1;
        for kind in kinds(job) {
            let mean = self.means.entry(kind).or_default();
            mean.count = mean.count.saturating_add(1);
            let weight = NEWEST.max(1.0 / f64::from(mean.count));
            mean.ms += weight * (ran_ms as f64 - mean.ms);
            mean.met = self.ended;
        }
        if self.means.len() > MAX_KINDS {
            let mut met: Vec<u64> = self.means.values().map(|mean| mean.met).collect();
            met.sort_unstable();
            let oldest = met[met.len() / 2];
            self.means.retain(|_, mean| mean.met > oldest);
        }
    }

    /// How long a job will run, by the most telling thing that it has in common with jobs that ended; `None` before
    /// the first one.
    pub fn predict_ms(&self, job: &Job) -> Option<u64> {
        let mean = kinds(job)
            .into_iter()
            .find_map(|kind| self.means.get(&kind))?;
        Some(mean.ms.max(1.0) as u64)
    }

    /// The same, by jobs of the same user and like names alone.
    pub fn predict_alike_ms(&self, job: &Job) -> Option<u64> {
        let alike = kinds(job).into_iter().take(2);
        let mean = alike.filter_map(|kind| self.means.get(&kind)).next()?;
        Some(mean.ms.max(1.0) as u64)
    }
}

fn kinds(job: &Job) -> [Kind; 7] {
    let spec = &job.spec;
    let (user, queue) = (spec.user.clone(), spec.queue.clone());
    let name = family(&spec.name);
    let size = duration::asked_milligpu(job);
    [
        Kind::UserNameSize(user.clone(), name.clone(), size),
        Kind::UserName(user.clone(), name.clone()),
        Kind::Name(name),
        Kind::UserSize(user.clone(), size),
        Kind::User(user),
        Kind::QueueSize(queue, size),
        Kind::Any,
    ]
}

/// A name without what counts up: `bert-large_017` and `bert-large_18` are one family.
pub fn family(name: &str) -> String {
    let letters = name.chars().filter(|c| !c.is_ascii_digit());
    let text: String = letters.flat_map(char::to_lowercase).collect();
    text.trim_matches(|c: char| !c.is_alphanumeric()).to_owned()
}
