//! A gRPC test client that rotates through the masters, retrying with the same idempotency key until a deadline.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use berth_proto::v1::cluster_client::ClusterClient;
use berth_proto::v1::jobs_client::JobsClient;
use berth_proto::v1::nodes_client::NodesClient;
use berth_proto::{MAX_RESPONSE_BYTES, connect, v1};
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

use crate::wait;

/// Timeout of a single request.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Total time for which a call is retried.
pub const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Maximum wait for an event, since some changes emit none and the stream may come from a frozen master.
const EVENT_TIMEOUT: Duration = Duration::from_millis(250);

/// A client with a channel to each master.
#[derive(Debug)]
pub struct TestClient {
    channels: Vec<Channel>,
    /// Index of the master that last answered successfully, modulo the number of masters.
    preferred: AtomicUsize,
}

impl TestClient {
    /// Creates a client for the masters at these `host:port` addresses. Must be called within a tokio runtime.
    pub fn new(addresses: &[String]) -> anyhow::Result<Self> {
        let channels: Result<Vec<Channel>, _> = addresses.iter().map(|a| connect(a)).collect();
        Ok(Self {
            channels: channels.context("a master's address is wrong")?,
            preferred: AtomicUsize::new(0),
        })
    }

    /// Returns the channel to one master, for a call that must not fail over.
    pub fn channel(&self, index: usize) -> Channel {
        self.channels[index % self.channels.len()].clone()
    }

    /// Runs a call, retrying transient failures at the next master.
    ///
    /// # Errors
    /// The first permanent error, or the last transient one after [`RETRY_TIMEOUT`].
    pub async fn call<T, F>(&self, call: impl Fn(Channel) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let deadline = Instant::now() + RETRY_TIMEOUT;
        let mut index = self.preferred.load(Ordering::Relaxed);
        loop {
            let response = timeout(REQUEST_TIMEOUT, call(self.channel(index))).await;
            let error = match response {
                Ok(Ok(response)) => {
                    self.preferred.store(index, Ordering::Relaxed);
                    return Ok(response);
                }
                Ok(Err(status)) if !is_transient(&status) => return Err(status),
                Ok(Err(status)) => status,
                Err(_) => Status::deadline_exceeded("no answer in time"),
            };
            if Instant::now() >= deadline {
                return Err(error);
            }
            index += 1;
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Like [`Self::call`], but unwraps the response and decodes an error's reason and hint.
    async fn unary<T, F>(&self, call: impl Fn(Channel) -> F) -> anyhow::Result<T>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        match self.call(call).await {
            Ok(response) => Ok(response.into_inner()),
            Err(status) => {
                let error = berth_proto::from_status(&status);
                bail!("{}: {} (hint: {})", error.reason, error.message, error.hint)
            }
        }
    }

    /// Submits a job and returns its id. Retries share one idempotency key, so only one job is created.
    pub async fn submit(&self, spec: &v1::JobSpec) -> anyhow::Result<u64> {
        self.submit_with_key(&new_key(), spec).await
    }

    /// Submits a job with an idempotency key that may have been used before.
    pub async fn submit_with_key(&self, key: &str, spec: &v1::JobSpec) -> anyhow::Result<u64> {
        let request = submit_request(key, spec);
        let call = self.unary(|c| async { JobsClient::new(c).submit(request.clone()).await });
        Ok(call.await?.job)
    }

    pub async fn job(&self, job: u64) -> anyhow::Result<v1::Job> {
        self.unary(|c| async move { JobsClient::new(c).get(v1::GetJobRequest { job }).await })
            .await
    }

    /// Lists jobs, fetching all pages.
    pub async fn jobs(&self, include_finished: bool) -> anyhow::Result<Vec<v1::Job>> {
        let mut jobs = Vec::new();
        let mut request = v1::ListJobsRequest {
            finished: include_finished,
            // A page must arrive within `REQUEST_TIMEOUT`, even with large jobs on a busy machine.
            page_size: 100,
            ..Default::default()
        };
        loop {
            let call = self.unary(|c| async {
                let mut client = JobsClient::new(c).max_decoding_message_size(MAX_RESPONSE_BYTES);
                client.list(request.clone()).await
            });
            let page = call.await?;
            jobs.extend(page.jobs);
            match page.next_page_token {
                Some(token) => request.page_token = Some(token),
                None => return Ok(jobs),
            }
        }
    }

    /// Requests that a node, or one of its GPUs, be tested and returned to service.
    pub async fn return_node(&self, name: &str, gpu: Option<String>) -> anyhow::Result<String> {
        let request = v1::ReturnRequest {
            name: name.to_owned(),
            gpu,
        };
        let call = self.unary(|c| async { NodesClient::new(c).r#return(request.clone()).await });
        Ok(call.await?.text)
    }

    pub async fn cancel(&self, job: u64) -> anyhow::Result<String> {
        let request = v1::CancelJobRequest {
            job,
            user: "tests".into(),
        };
        let call = self.unary(|c| async { JobsClient::new(c).cancel(request.clone()).await });
        Ok(call.await?.text)
    }

    /// Reruns `check` after each of the job's events, until it succeeds.
    async fn poll_on_events<T>(
        &self,
        job: u64,
        description: &str,
        deadline: Duration,
        check: impl AsyncFnMut() -> Result<T, String>,
    ) -> anyhow::Result<(T, Duration)> {
        let mut events: Option<tonic::Streaming<v1::Event>> = None;
        let next_event = async |pause| {
            if let Some(stream) = &mut events {
                if let Ok(Ok(None) | Err(_)) = timeout(EVENT_TIMEOUT, stream.message()).await {
                    events = None;
                }
                return;
            }
            // Open a stream of future events. The check that follows covers anything that happened before it.
            tokio::time::sleep(pause).await;
            let mut jobs = JobsClient::new(self.channel(self.preferred.load(Ordering::Relaxed)));
            let opening = jobs.watch(v1::WatchRequest {
                from_seq: 0,
                job: Some(job),
                require_leader: false,
            });
            if let Ok(Ok(stream)) = timeout(EVENT_TIMEOUT, opening).await {
                events = Some(stream.into_inner());
            }
        };
        wait::until_with_pause(description, deadline, check, next_event).await
    }

    /// Waits until `condition` holds for a job, and returns the job and the time waited.
    ///
    /// # Errors
    /// After `deadline`, with the job's last state.
    pub async fn wait(
        &self,
        job: u64,
        description: &str,
        deadline: Duration,
        condition: impl Fn(&v1::Job) -> bool,
    ) -> anyhow::Result<(v1::Job, Duration)> {
        let description = format!("job {job} {description}");
        self.poll_on_events(job, &description, deadline, async || {
            let status = self.job(job).await.map_err(|error| format!("{error:#}"))?;
            if condition(&status) {
                Ok(status)
            } else {
                Err(job_summary(&status))
            }
        })
        .await
    }

    /// Waits until a job is in this state.
    ///
    /// # Errors
    /// After `deadline`, with the job's last state.
    pub async fn wait_state(
        &self,
        job: u64,
        state: v1::JobState,
        deadline: Duration,
    ) -> anyhow::Result<(v1::Job, Duration)> {
        let description = format!("is {}", state.as_str_name());
        self.wait(job, &description, deadline, |status| {
            status.state() == state
        })
        .await
    }

    pub async fn status(&self) -> anyhow::Result<v1::StatusResponse> {
        self.unary(|c| async { ClusterClient::new(c).status(v1::StatusRequest {}).await })
            .await
    }

    /// Returns the leader's id, waiting up to [`RETRY_TIMEOUT`] for an election.
    pub async fn leader(&self) -> anyhow::Result<u64> {
        let (leader, _) = wait::until("a leader", RETRY_TIMEOUT, async || {
            let status = self.status().await.map_err(|error| format!("{error:#}"))?;
            let leader = status.masters.iter().find(|master| master.leader);
            leader.map(|m| m.id).ok_or_else(|| "none".to_owned())
        })
        .await?;
        Ok(leader)
    }

    pub async fn nodes(&self) -> anyhow::Result<Vec<v1::Node>> {
        let call = self.unary(|c| async {
            NodesClient::new(c)
                .list(v1::ListNodesRequest::default())
                .await
        });
        Ok(call.await?.nodes)
    }

    pub async fn node(&self, name: &str) -> anyhow::Result<v1::Node> {
        let request = v1::GetNodeRequest { name: name.into() };
        self.unary(|c| async { NodesClient::new(c).get(request.clone()).await })
            .await
    }

    /// Declares that a lost node runs no tasks. Fails if the node is not lost.
    pub async fn fence(&self, name: &str) -> anyhow::Result<String> {
        let request = v1::FenceRequest { name: name.into() };
        let call = self.unary(|c| async { NodesClient::new(c).fence(request.clone()).await });
        Ok(call.await?.text)
    }

    /// Waits until a node has the given state and connectivity, and returns the node and the time waited.
    ///
    /// # Errors
    /// After `deadline`, with the node's last state.
    pub async fn wait_node(
        &self,
        name: &str,
        state: v1::NodeState,
        connected: bool,
        deadline: Duration,
    ) -> anyhow::Result<(v1::Node, Duration)> {
        let description = format!("node {name} is {}", state.as_str_name());
        wait::until(&description, deadline, async || {
            let node = self.node(name).await.map_err(|e| format!("{e:#}"))?;
            if node.state() == state && node.connected == connected {
                Ok(node)
            } else {
                let state = node.state().as_str_name();
                Err(format!("{state}, connected: {}", node.connected))
            }
        })
        .await
    }

    /// Returns all retained events, oldest first.
    pub async fn events(&self) -> anyhow::Result<Vec<v1::Event>> {
        let mut events = Vec::new();
        let mut next = 0;
        loop {
            let (page, after) = self.events_from(next).await?;
            if page.is_empty() {
                return Ok(events);
            }
            events.extend(page);
            next = after;
        }
    }

    /// Returns the page of events that starts at `since_seq`, and the sequence number of the next page.
    pub async fn events_from(&self, since_seq: u64) -> anyhow::Result<(Vec<v1::Event>, u64)> {
        let request = v1::EventsRequest {
            since_seq,
            limit: 1000,
        };
        let call = self.unary(|c| async move { ClusterClient::new(c).events(request).await });
        let page = call.await?;
        Ok((page.events, page.next_seq))
    }
}

fn submit_request(key: &str, spec: &v1::JobSpec) -> v1::SubmitRequest {
    v1::SubmitRequest {
        key: key.to_owned(),
        spec: Some(Box::new(spec.clone())),
        versioned: None,
    }
}

/// Submits to one master without retrying, for latency measurements.
pub async fn submit_once(
    channel: Channel,
    key: &str,
    spec: &v1::JobSpec,
    deadline: Duration,
) -> Result<v1::SubmitResponse, Status> {
    let mut request = Request::new(submit_request(key, spec));
    request.set_timeout(deadline);
    match timeout(deadline, JobsClient::new(channel).submit(request)).await {
        Ok(response) => response.map(Response::into_inner),
        Err(_) => Err(Status::deadline_exceeded("no answer in time")),
    }
}

/// Generates an idempotency key.
pub fn new_key() -> String {
    uuid::Uuid::now_v7().to_string()
}

/// Describes a job in one line, for failure messages.
pub fn job_summary(job: &v1::Job) -> String {
    let epoch = job.attempt.as_ref().map_or(0, |attempt| attempt.epoch);
    let ends: Vec<String> = job
        .past
        .iter()
        .filter_map(|past| past.end.as_ref()?.kind.as_ref())
        .map(|end| format!("{end:?}"))
        .collect();
    format!(
        "{} (attempt {epoch}, before it {ends:?}, {} restarts) {} {}",
        job.state().as_str_name(),
        job.restarts,
        job.reason,
        job.reason_text
    )
}

fn is_transient(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::Unavailable
            | Code::DeadlineExceeded
            | Code::Cancelled
            | Code::Aborted
            | Code::ResourceExhausted
            // tonic may report a broken connection with this code.
            | Code::Unknown
    )
}
