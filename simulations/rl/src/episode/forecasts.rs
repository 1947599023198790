//! Runs the masters' runtime predictor once for an episode, as if every job started when it was submitted. Running it
//! within each rollout would cost more than all the rest.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use berth_policy::learned::durations::{
    RuntimeForecast, RuntimeModel, bucket_start_s, runtime_bucket,
};

use super::EpisodeJob;
use crate::millis;

/// A running job is first counted at this bucket, about an hour, and then after every `BUCKET_STRIDE` more.
const FIRST_COUNTED_BUCKET: u8 = 24;
const BUCKET_STRIDE: u8 = 2;

/// The next time at which the predictor learns about a job.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct PredictorUpdate {
    at_ms: u64,
    job: usize,
    counted_until: u8,
    bucket: u8,
    has_ended: bool,
}

impl PredictorUpdate {
    fn next(jobs: &[EpisodeJob], job: usize, counted_until: u8) -> Self {
        let EpisodeJob {
            submit_s,
            work_s,
            speeds,
            ..
        } = &jobs[job];
        let runtime_s = work_s * speeds.len() as f64 / speeds.iter().sum::<f64>();
        let last = runtime_bucket(millis(runtime_s));
        let bucket = (counted_until + BUCKET_STRIDE).max(FIRST_COUNTED_BUCKET);
        let has_ended = bucket > last;
        let age_s = if has_ended {
            runtime_s
        } else {
            bucket_start_s(bucket.into())
        };
        Self {
            at_ms: millis(submit_s + age_s),
            job,
            counted_until,
            bucket: bucket.min(last),
            has_ended,
        }
    }
}

pub(super) fn at_submission(jobs: &[EpisodeJob]) -> Vec<RuntimeForecast> {
    let mut model = RuntimeModel::default();
    let mut updates: BinaryHeap<Reverse<PredictorUpdate>> = BinaryHeap::new();
    let mut forecasts = Vec::with_capacity(jobs.len());
    for (index, job) in jobs.iter().enumerate() {
        while updates
            .peek()
            .is_some_and(|Reverse(next)| next.at_ms <= millis(job.submit_s))
            && let Some(Reverse(seen)) = updates.pop()
        {
            let class = &jobs[seen.job].class;
            model.record_survival(class, seen.counted_until..seen.bucket);
            if seen.has_ended {
                model.record_end(class, seen.bucket);
            } else {
                updates.push(Reverse(PredictorUpdate::next(jobs, seen.job, seen.bucket)));
            }
        }
        forecasts.push(model.forecast(&job.class).clone());
        updates.push(Reverse(PredictorUpdate::next(jobs, index, 0)));
    }
    forecasts
}
