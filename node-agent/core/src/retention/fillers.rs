//! Finds the job that fills a disk: the one that has grown most since the disk became short, not the largest.

use std::collections::BTreeMap;

use berth_types::JobId;

use super::{DiskSpace, RetentionStep};

const SURVEY_PAUSE_MS: u64 = 200;
/// Growth is measured against a survey that is at most about this old.
const BASELINE_AGE_MS: u64 = 60_000;
/// Time for a stopped job's files to go, before another job can be blamed.
const STOP_PAUSE_MS: u64 = 2_000;
/// A job that has grown by less than the default reserve divided by this is no danger.
const MIN_GROWTH_DIVISOR: u64 = 8;

/// What a survey has found of a running job, on the data directory's disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct JobWrites {
    pub job: JobId,
    /// The size of its files in the data directory.
    pub held_bytes: u64,
    /// The size of those that have changed within the survey's window.
    pub recent_bytes: u64,
    /// The same for other files that it has open or in its working directory. Jobs may share those.
    pub outside_bytes: u64,
    /// All that its processes have ever written, to anywhere.
    pub written_bytes: u64,
}

impl JobWrites {
    fn growth_since(&self, before: Option<&Self>) -> u64 {
        let (inside, written) = match before {
            Some(before) => (
                self.held_bytes.saturating_sub(before.held_bytes),
                self.written_bytes.saturating_sub(before.written_bytes),
            ),
            None => (self.recent_bytes, self.written_bytes),
        };
        inside + self.outside_bytes.min(written.saturating_sub(inside))
    }
}

#[derive(Debug)]
struct Baseline {
    at_ms: u64,
    free_bytes: u64,
    /// `None` if there was no survey.
    jobs: Option<BTreeMap<JobId, JobWrites>>,
}

#[derive(Debug)]
pub(super) struct FillerDetector {
    baseline: Baseline,
    next_survey_ms: u64,
    paused_until_ms: u64,
    largest: Option<(JobId, u64)>,
}

impl Baseline {
    fn without_survey(at_ms: u64, space: &DiskSpace) -> Self {
        Self {
            at_ms,
            free_bytes: space.free_bytes,
            jobs: None,
        }
    }
}

impl FillerDetector {
    pub(super) fn new(now_ms: u64, space: &DiskSpace) -> Self {
        Self {
            baseline: Baseline::without_survey(now_ms, space),
            next_survey_ms: 0,
            paused_until_ms: 0,
            largest: None,
        }
    }

    pub(super) fn on_enough_space(&mut self, now_ms: u64, space: &DiskSpace) {
        self.reset(now_ms, space);
        self.largest = None;
    }

    /// From now on, only new writes count.
    pub(super) fn reset(&mut self, now_ms: u64, space: &DiskSpace) {
        self.baseline = Baseline::without_survey(now_ms, space);
    }

    pub(super) fn hurry(&mut self) {
        self.next_survey_ms = 0;
    }

    pub(super) fn largest_job(&self) -> Option<(JobId, u64)> {
        self.largest
    }

    pub(super) fn next_baseline(&mut self, now_ms: u64) -> Option<RetentionStep> {
        self.is_stale(now_ms).then(|| self.next_survey(now_ms))?
    }

    fn is_stale(&self, now_ms: u64) -> bool {
        self.baseline.jobs.is_none() || now_ms >= self.baseline.at_ms + BASELINE_AGE_MS
    }

    pub(super) fn next_survey(&mut self, now_ms: u64) -> Option<RetentionStep> {
        let window_ms = now_ms.saturating_sub(self.baseline.at_ms);
        (now_ms >= self.next_survey_ms.max(self.paused_until_ms))
            .then_some(RetentionStep::Survey { window_ms })
    }

    /// Returns the job to stop, with its growth.
    pub(super) fn on_survey(
        &mut self,
        now_ms: u64,
        space: &DiskSpace,
        jobs: Vec<JobWrites>,
        may_stop: bool,
    ) -> Option<(JobId, u64)> {
        self.next_survey_ms = now_ms + SURVEY_PAUSE_MS;
        let held = jobs.iter().map(|writes| (writes.job, writes.held_bytes));
        self.largest = held.max_by_key(|(_, bytes)| *bytes);
        let filler = self.filler(space, &jobs).filter(|_| may_stop);
        if filler.is_some() {
            self.paused_until_ms = now_ms + STOP_PAUSE_MS;
        }
        if filler.is_some() || self.is_stale(now_ms) {
            self.reset(now_ms, space);
            self.baseline.jobs = Some(
                jobs.into_iter()
                    .map(|writes| (writes.job, writes))
                    .collect(),
            );
        }
        filler
    }

    fn filler(&self, space: &DiskSpace, jobs: &[JobWrites]) -> Option<(JobId, u64)> {
        let before = |job| self.baseline.jobs.as_ref()?.get(&job);
        let growths = || {
            jobs.iter()
                .map(|writes| (writes.job, writes.growth_since(before(writes.job))))
        };
        let (job, most) = growths().max_by_key(|(_, bytes)| *bytes)?;
        // If jobs account for less than half of the lost space, something else fills the disk.
        let lost_bytes = self.baseline.free_bytes.saturating_sub(space.free_bytes);
        let by_jobs: u64 = growths().map(|(_, bytes)| bytes).sum();
        (most > space.reserve(None) / MIN_GROWTH_DIVISOR && by_jobs >= lost_bytes / 2)
            .then_some((job, most))
    }
}
