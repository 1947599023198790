//! Submission: under a key, so that a lost answer never makes a second job, and only to masters that know all of the job.

use std::borrow::Cow;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use berth_api::Accepted;
use berth_proto::{DecodeError, env_vars, rpc, v1};
use berth_types::job_rules::RELEASE_0_3;
use berth_types::legacy_labels::DASHBOARD_LABEL;
use berth_types::workflow::MAX_WORKFLOW_BYTES;
use berth_types::{ApiError, ErrorKind, Fault, JobId, JobSpec, Workflow};
use futures_util::future::BoxFuture;
use prost::Message;

use crate::client::{Client, PAUSE};
use crate::error::Error;

/// How long masters that have just started take to agree on their version.
const VERSION_TIMEOUT: Duration = Duration::from_secs(3);

/// The cluster version of the first release. A lower one is that of masters that have not agreed yet.
const FIRST_RELEASED: u32 = 4;

/// How a master refuses a job that names its version: if it does not know that form, and if it does not know the cluster to be so far.
const NOT_VOUCHED: [&str; 2] = ["MALFORMED_REQUEST", "CLUSTER_NOT_UPGRADED"];

/// A clock that differs less from the cluster's is no reason to refuse a key.
const CLOCK_IS_OFF_MS: u64 = 60_000;

/// An idempotency key that a clock with this time would draw.
fn key_at(now_ms: u64) -> uuid::Uuid {
    let (seconds, nanos) = (now_ms / 1_000, now_ms % 1_000 * 1_000_000);
    let nanos = u32::try_from(nanos).expect("less than a second");
    uuid::Uuid::new_v7(uuid::Timestamp::from_unix(uuid::NoContext, seconds, nanos))
}

/// Says origin and dashboard as masters before cluster version 15 know them, since nearly every job has one of these.
fn as_released(spec: &mut JobSpec) {
    if let Some(port) = spec.dashboard.take() {
        spec.labels.insert(DASHBOARD_LABEL.into(), port.to_string());
    }
    if let Some(origin) = spec.origin.take() {
        env_vars::publish(&origin, &spec.work_dir, None, &mut spec.env);
        env_vars::name_caller(&origin, &mut spec.env);
    }
}

impl Client {
    /// Submits a job under a key; repeating it makes no second job. Returns its id, and whether it was there already.
    pub fn submit<'a>(
        &'a self,
        key: uuid::Uuid,
        spec: &'a JobSpec,
    ) -> BoxFuture<'a, Result<(JobId, bool), Error>> {
        Box::pin(async move {
            // Asking for the version first would cost a short command a second round trip.
            let has_one_form = spec.since() > RELEASE_0_3 || spec.has_settings_of_0_3();
            if has_one_form && spec.since() > self.version.load(Ordering::Relaxed) {
                let request = v1::SubmitRequest::new(key.as_u128(), spec).for_version(spec.since());
                match self.send(request).await {
                    Err(Error::Api(error)) if NOT_VOUCHED.contains(&error.reason.as_str()) => {}
                    answer => return answer,
                }
            }
            let mut spec = Cow::Borrowed(spec);
            if spec.since() >= RELEASE_0_3 && self.version_from(FIRST_RELEASED).await? < RELEASE_0_3
            {
                as_released(spec.to_mut());
            }
            let since = match berth_template::needs_filling(&spec) {
                true => spec.since().max(RELEASE_0_3),
                false => spec.since(),
            };
            self.needs_version(since).await?;
            self.send(v1::SubmitRequest::new(key.as_u128(), &spec))
                .await
        })
    }

    async fn send(&self, request: v1::SubmitRequest) -> Result<(JobId, bool), Error> {
        let answer = self.unary(rpc::JOBS_SUBMIT, request).await?;
        Ok((JobId(answer.job), answer.duplicate))
    }

    /// Submits a job under a new key.
    pub async fn submit_new(&self, spec: &JobSpec) -> Result<(JobId, bool), Error> {
        self.with_new_key(async |key| self.submit(key, spec).await)
            .await
    }

    /// Submits all jobs of a workflow or none, under a key or a new one. Repeating it under the same key makes no job twice.
    pub async fn submit_workflow(
        &self,
        key: Option<uuid::Uuid>,
        workflow: &Workflow,
    ) -> Result<Accepted, Error> {
        let submit = async |key| self.submit_together(key, workflow).await;
        match key {
            Some(key) => submit(key).await,
            None => self.with_new_key(submit).await,
        }
    }

    async fn submit_together(
        &self,
        key: uuid::Uuid,
        workflow: &Workflow,
    ) -> Result<Accepted, Error> {
        // Masters of every version take a single job that names no other.
        if let ([job], "") = (workflow.jobs.as_slice(), workflow.name.as_str())
            && job.after.is_empty()
        {
            let (id, duplicate) = self.submit(key, &job.spec).await?;
            return Ok(Accepted {
                workflow: String::new(),
                jobs: vec![id],
                duplicate,
            });
        }
        let request = v1::SubmitWorkflowRequest::new(key.as_u128(), workflow);
        if request.encoded_len() > MAX_WORKFLOW_BYTES {
            let what = format!("they take {} bytes", request.encoded_len());
            let hint = format!("at most {MAX_WORKFLOW_BYTES}; an array holds its texts once");
            return Err(
                ApiError::faults("INVALID_JOB", vec![Fault::new("jobs", what, hint)]).into(),
            );
        }
        self.needs_version(workflow.since()).await?;
        let answer = self.unary(rpc::JOBS_SUBMIT_WORKFLOW, request);
        let accepted = Accepted::from(answer.await?);
        match accepted.jobs.len() == workflow.jobs.len() {
            true => Ok(accepted),
            false => Err(DecodeError::new("jobs", "not one id for each job", "").into()),
        }
    }

    /// The cluster's version, once it is at least this one or has had the time to rise.
    async fn version_from(&self, version: u32) -> Result<u32, Error> {
        let began = Instant::now();
        let mut found = self.version.load(Ordering::Relaxed);
        while found < version.max(RELEASE_0_3) {
            found = self.status().await?.cluster_version;
            self.version.store(found, Ordering::Relaxed);
            if found >= version || began.elapsed() > VERSION_TIMEOUT {
                break;
            }
            tokio::time::sleep(PAUSE.1).await;
        }
        Ok(found)
    }

    /// A master of 0.1.0 would take any job, and run it without the image, the hold or whatever else it does not know.
    async fn needs_version(&self, version: u32) -> Result<(), Error> {
        let is_known = self.version.load(Ordering::Relaxed) >= version;
        if is_known || self.version_from(version).await? >= version {
            return Ok(());
        }
        let what =
            "some masters are too old for this job, or were not there since the cluster started";
        let hint = "upgrade every master, or start it; then it works at once";
        let kind = ErrorKind::FailedPrecondition;
        Err(ApiError::new(kind, "CLUSTER_NOT_UPGRADED", what, hint).into())
    }

    /// If masters refuse a new key because the clock of this machine is off, the cluster's clock draws one.
    pub(crate) async fn with_new_key<T>(
        &self,
        submit: impl AsyncFn(uuid::Uuid) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let answer = submit(uuid::Uuid::now_v7()).await;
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
        submit(key_at(cluster_ms)).await
    }
}
