//! Calls to whichever master answers.
//!
//! Every call here may be repeated: reads change nothing, a submission carries its key, and the others say what is to
//! hold afterwards. So a call that got no answer is simply made again, at the next master.

mod setup;

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::ops::RangeInclusive;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use berth_proto::v1;
use berth_proto::v1::attach_request::Kind;
use berth_proto::v1::change_job_request::Change;
use berth_proto::v1::cluster_client::ClusterClient;
use berth_proto::v1::jobs_client::JobsClient;
use berth_proto::v1::nodes_client::NodesClient;
use berth_proto::v1::policies_client::PoliciesClient;
use berth_proto::v1::queues_client::QueuesClient;
use berth_proto::v1::security_client::SecurityClient;
use berth_proto::{MAX_ANSWER_BYTES, channel, from_status};
use berth_tls::Dialler;
use berth_types::{
    ApiError, CertificateView, ErrorKind, Event, Identity, JobFilter, JobId, JobLedger, JobSpec,
    JobView, MasterView, NodeView, PolicyChange, PolicyExplanation, PolicyView, QueueChange,
    QueueView, Report, StatusView, WhyView,
};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Response, Status, Streaming};

use crate::failure::{Failure, exit};
use crate::step::link::Outbox;

/// How long one master may take before the next is asked. Less if there is no time for that: each gets its turn.
const ONE_TRY: Duration = Duration::from_secs(6);
/// Even then.
const SHORTEST_TRY: Duration = Duration::from_millis(100);
/// A master that does not take a connection within this time may be off, and the next is dialled as well.
const HEAD_START: Duration = Duration::from_millis(200);
/// How long a cluster of which no process answers at all is taken for one that is just starting.
const NOBODY_THERE: Duration = Duration::from_secs(3);
/// How long masters that have just started take to agree on their version.
const VERSION_RISES: Duration = Duration::from_secs(3);
/// First and longest pause after all masters were tried in vain.
const PAUSE: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(100));

/// Messages to a program that may wait here.
const ATTACH_AHEAD: usize = 16;

/// A clock that differs less from the cluster's is no reason to refuse a key.
const CLOCK_IS_OFF_MS: u64 = 60_000;

/// No master takes a connection, for this reason.
struct Dead(String);

/// An idempotency key that a clock with this time would draw.
fn key_at(now_ms: u64) -> uuid::Uuid {
    let (seconds, nanos) = (now_ms / 1_000, now_ms % 1_000 * 1_000_000);
    let nanos = u32::try_from(nanos).expect("less than a second");
    uuid::Uuid::new_v7(uuid::Timestamp::from_unix(uuid::NoContext, seconds, nanos))
}

/// A client of one cluster. For one thread.
pub(crate) struct Client {
    addresses: Vec<String>,
    dialler: Dialler,
    channels: RefCell<Vec<Option<Channel>>>,
    /// The master that answered last.
    current: Cell<usize>,
    patience: Duration,
    /// The cluster has at least this version.
    version: Cell<u32>,
}

impl Client {
    /// A client that dials on first use. A call gives up after `patience`.
    pub(crate) fn new(addresses: Vec<String>, patience: Duration) -> Self {
        Self {
            channels: RefCell::new(vec![None; addresses.len()]),
            addresses,
            dialler: Dialler::plain(),
            current: Cell::new(0),
            patience,
            version: Cell::new(1),
        }
    }

    /// The same with a certificate.
    pub(crate) fn with(mut self, dialler: Dialler) -> Self {
        self.dialler = dialler;
        self
    }

    /// How it dials.
    pub(crate) fn dialler(&self) -> Dialler {
        self.dialler.clone()
    }

    /// True if it calls at a Unix socket, where no certificate is shown.
    pub(crate) fn is_at_socket(&self) -> bool {
        self.addresses
            .iter()
            .all(|address| channel::is_socket(address))
    }

    /// A master on another host, if there is one.
    pub(crate) fn elsewhere(&self) -> Option<&str> {
        let other = self
            .addresses
            .iter()
            .find(|a| !channel::is_loopback(a) && !channel::is_socket(a));
        other.map(String::as_str)
    }

    /// A connection to the current master or, if there is none yet, to the first that takes one. Nothing is remembered of
    /// those that do not: they may be back for the next command.
    async fn connect(&self, within: Duration) -> Result<Channel, Dead> {
        let first = self.current.get();
        if let Some(channel) = &self.channels.borrow()[first] {
            return Ok(channel.clone());
        }
        let masters = self.addresses.len();
        let mut next = (0..masters).map(|turn| (first + turn) % masters);
        let mut dials = FuturesUnordered::new();
        let (mut last, mut left) = (String::new(), masters);
        let end = tokio::time::sleep(within);
        tokio::pin!(end);
        while left > 0 {
            if let Some(master) = next.next() {
                let address = &self.addresses[master];
                dials.push(async move {
                    let dialled = self
                        .dialler
                        .connect(address, channel::CONNECT_TIMEOUT)
                        .await;
                    (master, dialled)
                });
            }
            let is_last = dials.len() == left;
            tokio::select! {
                Some((master, dialled)) = dials.next() => match dialled {
                    Ok(channel) => {
                        self.current.set(master);
                        self.channels.borrow_mut()[master] = Some(channel.clone());
                        return Ok(channel);
                    }
                    Err(error) => {
                        last = berth_tls::why(&error);
                        left -= 1;
                    }
                },
                () = tokio::time::sleep(HEAD_START), if !is_last => {}
                () = &mut end => return Err(Dead("no answer".to_owned())),
            }
        }
        Err(Dead(last))
    }

    /// The current master is of no use now.
    fn leave(&self) {
        let current = self.current.get();
        self.channels.borrow_mut()[current] = None;
        self.current.set((current + 1) % self.addresses.len());
    }

    /// Makes a call at one master after the other until one answers.
    async fn call<T, F>(&self, mut make: impl FnMut(Channel) -> F) -> Result<T, Failure>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        for address in &self.addresses {
            channel::endpoint(address).map_err(|e| {
                Failure::usage(format!("`{address}` is no address: {e}"), "give host:port")
            })?;
        }
        let start = Instant::now();
        let mut pause = PAUSE.0;
        // A master that says that it cannot answer now is a sign of life.
        let mut alive = false;
        loop {
            let mut last = String::new();
            let mut refusal = None;
            for left in (1..=u32::try_from(self.addresses.len()).unwrap_or(1)).rev() {
                let remaining = || self.patience.saturating_sub(start.elapsed());
                let channel = match self.connect(remaining().max(SHORTEST_TRY)).await {
                    Ok(channel) => channel,
                    Err(Dead(why)) => {
                        // All of them were tried.
                        last = why;
                        break;
                    }
                };
                let turn = (remaining() / left).clamp(SHORTEST_TRY, ONE_TRY);
                match tokio::time::timeout(turn, make(channel)).await {
                    Ok(Ok(answer)) => return Ok(answer.into_inner()),
                    Ok(Err(status)) => {
                        let error = from_status(&status);
                        if error.kind != ErrorKind::Unavailable {
                            return Err(error.into());
                        }
                        last = error.message.clone();
                        if !status.details().is_empty() {
                            alive = true;
                            refusal = Some(error);
                        }
                    }
                    Err(_) => {
                        alive = true;
                        last = format!("no answer within {:.1} s", turn.as_secs_f64());
                    }
                }
                self.leave();
            }
            let limit = if alive {
                self.patience
            } else {
                self.patience.min(NOBODY_THERE)
            };
            if start.elapsed() + pause > limit {
                let addresses = self.addresses.clone();
                let unreachable = Failure::Unreachable {
                    addresses,
                    last,
                    alive,
                };
                return Err(refusal.map_or(unreachable, Failure::from));
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(PAUSE.1);
        }
    }

    /// Submits a job under a key; repeating it makes no second job. Returns its id, and whether it was there already.
    pub(crate) async fn submit(
        &self,
        key: uuid::Uuid,
        spec: &JobSpec,
    ) -> Result<(JobId, bool), Failure> {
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
    async fn needs_version(&self, version: u32) -> Result<(), Failure> {
        let began = Instant::now();
        while self.version.get() < version {
            self.version.set(self.status().await?.cluster_version);
            if self.version.get() >= version {
                break;
            } else if began.elapsed() > VERSION_RISES {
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
    pub(crate) async fn submit_new(&self, spec: &JobSpec) -> Result<(JobId, bool), Failure> {
        let answer = self.submit(uuid::Uuid::now_v7(), spec).await;
        let is_off = |e: &ApiError| ["KEY_EXPIRED", "KEY_FROM_FUTURE"].contains(&e.reason.as_str());
        match &answer {
            Err(Failure::Api(error)) if is_off(error) => {}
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

    /// One job.
    pub(crate) async fn job(&self, id: JobId) -> Result<JobView, Failure> {
        let call = self.call(|c| async move { jobs(c).get(v1::GetJobRequest { job: id.0 }).await });
        Ok(JobView::try_from(call.await?)?)
    }

    /// A page of jobs, and the token of the next one.
    pub(crate) async fn list(
        &self,
        filter: &JobFilter,
    ) -> Result<(Vec<JobView>, Option<u64>), Failure> {
        let request = v1::ListJobsRequest::from(filter);
        let answer = self.call(|c| {
            let request = request.clone();
            async move { jobs(c).list(request).await }
        });
        let answer = answer.await?;
        let views = answer.jobs.into_iter().map(JobView::try_from);
        Ok((views.collect::<Result<_, _>>()?, answer.next_page_token))
    }

    /// Cancels a job; returns a sentence for people.
    pub(crate) async fn cancel(&self, id: JobId, user: &str) -> Result<String, Failure> {
        let request = v1::CancelJobRequest {
            job: id.0,
            user: user.to_owned(),
        };
        let call = self.call(|c| {
            let request = request.clone();
            async move { jobs(c).cancel(request).await }
        });
        Ok(call.await?.text)
    }

    /// Gives a job another number of workers; returns a sentence for people.
    pub(crate) async fn scale(
        &self,
        id: JobId,
        group: Option<&str>,
        workers: &RangeInclusive<u32>,
        user: &str,
    ) -> Result<String, Failure> {
        let request = v1::ScaleJobRequest {
            job: id.0,
            group: group.map(str::to_owned),
            min_workers: *workers.start(),
            max_workers: Some(*workers.end()),
            user: user.to_owned(),
        };
        let call = self.call(|c| {
            let request = request.clone();
            async move { jobs(c).scale(request).await }
        });
        Ok(call.await?.text)
    }

    /// Holds, releases or requeues a job, or changes an array; returns a sentence for people.
    pub(crate) async fn change(
        &self,
        id: JobId,
        change: Change,
        user: &str,
    ) -> Result<String, Failure> {
        let request = v1::ChangeJobRequest {
            job: id.0,
            change: Some(change),
            user: user.to_owned(),
        };
        let call = self.call(|c| {
            let request = request.clone();
            async move { jobs(c).change(request).await }
        });
        Ok(call.await?.text)
    }

    /// Why a job waits.
    pub(crate) async fn why(&self, id: JobId) -> Result<WhyView, Failure> {
        let call = self.call(|c| async move { jobs(c).why(v1::WhyRequest { job: id.0 }).await });
        Ok(WhyView::try_from(call.await?)?)
    }

    /// Events from a sequence number on (0: from now on), then as they happen.
    pub(crate) async fn watch(
        &self,
        from_seq: u64,
        job: Option<JobId>,
    ) -> Result<Streaming<v1::Event>, Failure> {
        let request = v1::WatchRequest {
            from_seq,
            job: job.map(|j| j.0),
        };
        self.call(|c| async move { jobs(c).watch(request).await })
            .await
    }

    /// Output of a task.
    pub(crate) async fn logs(
        &self,
        request: &v1::LogsRequest,
    ) -> Result<Streaming<v1::LogChunk>, Failure> {
        let call = self.call(|c| {
            let request = *request;
            async move { jobs(c).logs(request).await }
        });
        call.await
    }

    /// A connection to a step or a port of a running task: what goes there, and what comes from it.
    pub(crate) async fn attach(
        &self,
        to: &v1::AttachTo,
    ) -> Result<(Outbox, Streaming<v1::AttachResponse>), Failure> {
        let outbox = RefCell::new(None);
        let call = self.call(|c| {
            let (sender, requests) = tokio::sync::mpsc::channel(ATTACH_AHEAD);
            let kind = Some(Kind::To(to.clone()));
            // There is room for the first.
            let _ = sender.try_send(v1::AttachRequest { kind });
            outbox.replace(Some(sender));
            async move { jobs(c).attach(ReceiverStream::new(requests)).await }
        });
        let answers = call.await?;
        let outbox = outbox.into_inner().expect("a call was made");
        Ok((outbox, answers))
    }

    /// What the GPU time that a job held was for.
    pub(crate) async fn ledger(&self, job: JobId) -> Result<JobLedger, Failure> {
        let request = v1::GetLedgerRequest { job: job.0 };
        let call = self.call(|c| async move { jobs(c).get_ledger(request).await });
        Ok(JobLedger::try_from(call.await?)?)
    }

    /// What the GPU time of the cluster was for.
    pub(crate) async fn report(&self, last: Duration) -> Result<Report, Failure> {
        let last_ms = u64::try_from(last.as_millis()).unwrap_or(u64::MAX);
        let request = v1::ReportRequest { last_ms };
        let call = self.call(|c| async move { cluster(c).report(request).await });
        Ok(Report::try_from(call.await?)?)
    }

    /// All nodes.
    pub(crate) async fn nodes(&self) -> Result<Vec<NodeView>, Failure> {
        let call = self.call(|c| async move { nodes(c).list(v1::ListNodesRequest {}).await });
        let views = call.await?.nodes.into_iter().map(NodeView::try_from);
        let mut nodes: Vec<NodeView> = views.collect::<Result<_, _>>()?;
        nodes.sort_by(|a, b| natural(&a.spec.name).cmp(&natural(&b.spec.name)));
        Ok(nodes)
    }

    /// Takes a node out of service.
    pub(crate) async fn drain(
        &self,
        name: &str,
        reason: &str,
        evict: bool,
    ) -> Result<String, Failure> {
        let request = v1::DrainRequest {
            name: name.to_owned(),
            reason: reason.to_owned(),
            evict,
        };
        let call = self.call(|c| {
            let request = request.clone();
            async move { nodes(c).drain(request).await }
        });
        Ok(call.await?.text)
    }

    /// Puts a node back into service.
    pub(crate) async fn undrain(&self, name: &str) -> Result<String, Failure> {
        let request = v1::UndrainRequest {
            name: name.to_owned(),
        };
        let call = self.call(|c| {
            let request = request.clone();
            async move { nodes(c).undrain(request).await }
        });
        Ok(call.await?.text)
    }

    /// Says that a lost node is not running anything.
    pub(crate) async fn fence(&self, name: &str) -> Result<String, Failure> {
        let request = v1::FenceRequest {
            name: name.to_owned(),
        };
        let call = self.call(|c| {
            let request = request.clone();
            async move { nodes(c).fence(request).await }
        });
        Ok(call.await?.text)
    }

    /// Takes a node, or one of its GPUs, out of service.
    pub(crate) async fn quarantine(
        &self,
        name: &str,
        gpu: Option<String>,
        reason: &str,
    ) -> Result<String, Failure> {
        let request = v1::QuarantineRequest {
            name: name.to_owned(),
            gpu,
            reason: reason.to_owned(),
        };
        let call = self.call(|c| {
            let request = request.clone();
            async move { nodes(c).quarantine(request).await }
        });
        Ok(call.await?.text)
    }

    /// Has a node, or one of its GPUs, tested and used again.
    pub(crate) async fn put_back(
        &self,
        name: &str,
        gpu: Option<String>,
    ) -> Result<String, Failure> {
        let request = v1::ReturnRequest {
            name: name.to_owned(),
            gpu,
        };
        let call = self.call(|c| {
            let request = request.clone();
            async move { nodes(c).r#return(request).await }
        });
        Ok(call.await?.text)
    }

    /// All queues that have rules.
    pub(crate) async fn queues(&self) -> Result<Vec<QueueView>, Failure> {
        let call = self.call(|c| async move { queues(c).list(v1::ListQueuesRequest {}).await });
        Ok(Vec::try_from(call.await?)?)
    }

    /// Changes a queue's rules.
    pub(crate) async fn set_queue(
        &self,
        name: &str,
        change: &QueueChange,
    ) -> Result<String, Failure> {
        let request = v1::SetQueueRequest::new(name, change);
        let call = self.call(|c| {
            let request = request.clone();
            async move { queues(c).set(request).await }
        });
        Ok(call.await?.text)
    }

    /// Drops a queue's rules.
    pub(crate) async fn delete_queue(&self, name: &str) -> Result<String, Failure> {
        let request = v1::DeleteQueueRequest {
            name: name.to_owned(),
        };
        let call = self.call(|c| {
            let request = request.clone();
            async move { queues(c).delete(request).await }
        });
        Ok(call.await?.text)
    }

    /// How much say the learned policy has.
    pub(crate) async fn policy(&self) -> Result<PolicyView, Failure> {
        let call = self.call(|c| async move { policies(c).get(v1::GetPolicyRequest {}).await });
        Ok(PolicyView::try_from(call.await?)?)
    }

    /// Changes that.
    pub(crate) async fn change_policy(
        &self,
        change: &PolicyChange,
        reason: &str,
        user: &str,
    ) -> Result<String, Failure> {
        let request = v1::ChangePolicyRequest::new(change, reason, user);
        let call = self.call(|c| {
            let request = request.clone();
            async move { policies(c).change(request).await }
        });
        Ok(call.await?.text)
    }

    /// Why the learned policy wants what it wants for a job.
    pub(crate) async fn explain_policy(&self, id: JobId) -> Result<PolicyExplanation, Failure> {
        let request = v1::ExplainPolicyRequest { job: id.0 };
        let call = self.call(|c| async move { policies(c).explain(request).await });
        Ok(call.await?.into())
    }

    /// The cluster at a glance.
    pub(crate) async fn status(&self) -> Result<StatusView, Failure> {
        let call = self.call(|c| async move { cluster(c).status(v1::StatusRequest {}).await });
        Ok(StatusView::try_from(call.await?)?)
    }

    /// All masters.
    pub(crate) async fn masters(&self) -> Result<Vec<MasterView>, Failure> {
        let call = self.call(|c| async move { cluster(c).members(v1::MembersRequest {}).await });
        let views = call.await?.masters.into_iter().map(MasterView::try_from);
        Ok(views.collect::<Result<_, _>>()?)
    }

    /// Lets a master join.
    pub(crate) async fn add_master(
        &self,
        id: u64,
        address: &str,
        replaces: Option<u64>,
    ) -> Result<String, Failure> {
        let request = v1::AddMasterRequest {
            id,
            address: address.to_owned(),
            replaces,
        };
        let call = self.call(|c| {
            let request = request.clone();
            async move { cluster(c).add_master(request).await }
        });
        Ok(call.await?.text)
    }

    /// Removes a master.
    pub(crate) async fn remove_master(&self, id: u64) -> Result<String, Failure> {
        let was_member = self.masters().await?.iter().any(|m| m.id.0 == id);
        let request = v1::RemoveMasterRequest { id };
        let call = self.call(|c| async move { cluster(c).remove_master(request).await });
        match call.await {
            // The answer to an earlier try went with the master that it removed.
            Err(failure) if was_member && failure.exit_code() == exit::NOT_FOUND => {
                Ok(format!("master {id} is removed"))
            }
            done => Ok(done?.text),
        }
    }

    /// Makes a join token.
    pub(crate) async fn create_token(
        &self,
        request: v1::CreateTokenRequest,
    ) -> Result<v1::CreateTokenResponse, Failure> {
        self.call(|c| {
            let request = request.clone();
            async move { SecurityClient::new(c).create_token(request).await }
        })
        .await
    }

    /// Certificates on record.
    pub(crate) async fn certificates(&self) -> Result<Vec<CertificateView>, Failure> {
        let request = v1::ListCertificatesRequest {};
        let call = self.call(|c| async move {
            let client = SecurityClient::new(c).max_decoding_message_size(MAX_ANSWER_BYTES);
            { client }.list_certificates(request).await
        });
        Ok(Vec::try_from(call.await?)?)
    }

    /// Voids every certificate of somebody.
    pub(crate) async fn revoke(&self, identity: &Identity) -> Result<String, Failure> {
        let request = v1::RevokeRequest {
            role: v1::Role::from(identity.role).into(),
            name: identity.name.clone(),
        };
        let call = self.call(|c| {
            let request = request.clone();
            async move { SecurityClient::new(c).revoke(request).await }
        });
        Ok(call.await?.text)
    }

    /// The replicated state, in chunks.
    pub(crate) async fn snapshot(&self) -> Result<Streaming<v1::SnapshotChunk>, Failure> {
        self.call(|c| async move { cluster(c).snapshot(v1::SnapshotRequest {}).await })
            .await
    }

    /// A page of events, and the number to ask for next.
    pub(crate) async fn events(
        &self,
        since_seq: u64,
        limit: u32,
    ) -> Result<(Vec<Event>, u64), Failure> {
        let request = v1::EventsRequest { since_seq, limit };
        let answer = self
            .call(|c| async move { cluster(c).events(request).await })
            .await?;
        let events = answer.events.into_iter().map(Event::try_from);
        Ok((events.collect::<Result<_, _>>()?, answer.next_seq))
    }
}

/// Orders `n2` before `n10`.
fn natural(name: &str) -> (&str, u64, &str) {
    let prefix = name.trim_end_matches(|c: char| c.is_ascii_digit());
    (prefix, name[prefix.len()..].parse().unwrap_or(0), name)
}

fn jobs(channel: Channel) -> JobsClient<Channel> {
    JobsClient::new(channel).max_decoding_message_size(MAX_ANSWER_BYTES)
}

fn nodes(channel: Channel) -> NodesClient<Channel> {
    NodesClient::new(channel).max_decoding_message_size(MAX_ANSWER_BYTES)
}

fn queues(channel: Channel) -> QueuesClient<Channel> {
    QueuesClient::new(channel).max_decoding_message_size(MAX_ANSWER_BYTES)
}

fn policies(channel: Channel) -> PoliciesClient<Channel> {
    PoliciesClient::new(channel).max_decoding_message_size(MAX_ANSWER_BYTES)
}

fn cluster(channel: Channel) -> ClusterClient<Channel> {
    ClusterClient::new(channel).max_decoding_message_size(MAX_ANSWER_BYTES)
}

#[cfg(test)]
mod tests;
