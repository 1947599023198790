//! Submission: under a key, so that a lost answer never makes a second job, and only to masters that know all of the job.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use berth_proto::v1;
use berth_types::{ApiError, ErrorKind, JobId, JobSpec};

use crate::client::{Client, PAUSE, jobs};
use crate::error::Error;

/// How long masters that have just started take to agree on their version.
const VERSION_TIMEOUT: Duration = Duration::from_secs(3);

/// A clock that differs less from the cluster's is no reason to refuse a key.
const CLOCK_IS_OFF_MS: u64 = 60_000;

/// An idempotency key that a clock with this time would draw.
fn key_at(now_ms: u64) -> uuid::Uuid {
    let (seconds, nanos) = (now_ms / 1_000, now_ms % 1_000 * 1_000_000);
    let nanos = u32::try_from(nanos).expect("less than a second");
    uuid::Uuid::new_v7(uuid::Timestamp::from_unix(uuid::NoContext, seconds, nanos))
}

impl Client {
    /// Submits a job under a key; repeating it makes no second job. Returns its id, and whether it was there already.
    pub async fn submit(&self, key: uuid::Uuid, spec: &JobSpec) -> Result<(JobId, bool), Error> {
        self.needs_version(spec.since()).await?;
        let request = v1::SubmitRequest::new(key.as_u128(), spec);
        let answer = self.call(|c| {
            let request = request.clone();
            async move { jobs(c).submit(request).await }
        });
        let answer = answer.await?;
        Ok((JobId(answer.job), answer.duplicate))
    }

    /// A master of 0.1.0 would take any job, and run it without the image, the hold or whatever else it does not know.
    async fn needs_version(&self, version: u32) -> Result<(), Error> {
        let began = Instant::now();
        while self.version.load(Ordering::Relaxed) < version {
            let found = self.status().await?.cluster_version;
            self.version.store(found, Ordering::Relaxed);
            if found >= version {
                break;
            } else if began.elapsed() > VERSION_TIMEOUT {
                let what = "some masters are too old for this job, or were not there since the cluster started";
                let hint = "upgrade every master, or start it; then it works at once";
                let kind = ErrorKind::FailedPrecondition;
                return Err(ApiError::new(kind, "CLUSTER_NOT_UPGRADED", what, hint).into());
            }
            tokio::time::sleep(PAUSE.1).await;
        }
        Ok(())
    }

    /// Submits a job under a new key. If masters refuse it because the clock of this machine is off, the cluster's clock draws
    /// one.
    pub async fn submit_new(&self, spec: &JobSpec) -> Result<(JobId, bool), Error> {
        let answer = self.submit(uuid::Uuid::now_v7(), spec).await;
        let is_off = |e: &ApiError| ["KEY_EXPIRED", "KEY_FROM_FUTURE"].contains(&e.reason.as_str());
        match &answer {
            Err(Error::Api(error)) if is_off(error) => {}
            _ => return answer,
        }
        let cluster_ms = self.status().await?.time_ms;
        let wall = SystemTime::now().duration_since(UNIX_EPOCH);
        let wall_ms = wall.map_or(0, |d| u64::try_from(d.as_millis()).unwrap_or(u64::MAX));
        if wall_ms.abs_diff(cluster_ms) < CLOCK_IS_OFF_MS {
            // The key has grown old on the way: an earlier try may have made the job.
            return answer;
        }
        self.submit(key_at(cluster_ms), spec).await
    }
}
