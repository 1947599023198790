//! Closed-loop submissions: each client has one in flight and starts the next when it is answered.
//!
//! The load shares the machine with the masters, so it does as little as it can: one thread, a few connections, gRPC
//! directly on HTTP/2, and requests whose constant part was encoded once.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::{Duration, Instant};

use berth_proto::channel::{CONNECT_TIMEOUT, KEEPALIVE_INTERVAL};
use berth_proto::from_status;
use berth_proto::v1::{self, SubmitRequest, SubmitResponse};
use berth_tls::Dialler;
use berth_types::{ErrorKind, GroupSpec, JobSpec};
use bytes::Bytes;
use h2::client::SendRequest;
use hdrhistogram::Histogram;
use prost::Message;
use tokio::task::LocalSet;
use tonic::codegen::http::{HeaderValue, Request, Uri, header};
use tonic::{Code, Status};
use uuid::Uuid;

use crate::args::BenchSubmit;
use crate::failure::Failure;

/// Pause before a submission that found no leader is repeated, with the same key.
const RETRY_AFTER: Duration = Duration::from_millis(10);
/// A submission that is not accepted within this ends the measurement.
const GIVE_UP_AFTER: Duration = Duration::from_secs(30);
/// Latencies are told apart up to this, in microseconds.
const MAX_LATENCY_US: u64 = 120_000_000;
/// Label of every job that a measurement submits, so that they can be told from real ones.
pub(super) const LABEL: (&str, &str) = ("berth-bench", "1");

/// What to do.
pub(super) struct Load {
    /// Address of the master to submit to.
    pub(super) master: String,
    /// How it is dialled.
    pub(super) dialler: Dialler,
    /// Connections that the clients share.
    pub(super) connections: usize,
    /// Submissions in flight.
    pub(super) clients: usize,
    /// The job.
    pub(super) spec: JobSpec,
    /// Latencies from here on count.
    pub(super) count_from: Instant,
    /// When to stop.
    pub(super) until: Until,
}

/// What the calls are.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Calls {
    EqualJobs,
    /// Each has its own name, so that masters cannot share a spec.
    DistinctJobs,
    /// Each is of a random one among so many users.
    OfUsers(u64),
    /// The very same bytes as for equal jobs: etcd's `PutRequest` has key and value where a submission has key and spec.
    EtcdPuts,
}

impl Calls {
    pub(super) fn of(args: &BenchSubmit) -> Self {
        match (&args.etcd, args.distinct) {
            (Some(_), _) => Self::EtcdPuts,
            (None, true) => Self::DistinctJobs,
            (None, false) => Self::EqualJobs,
        }
    }
}

/// When a load ends.
#[derive(Clone, Copy)]
pub(super) enum Until {
    /// At this moment.
    Time(Instant),
    /// After so many submissions.
    Accepted(u64),
}

/// What came of it.
pub(super) struct Result {
    /// Latencies in microseconds of the submissions that count.
    pub(super) latency_us: Histogram<u64>,
    /// Submissions that were repeated because there was no leader.
    pub(super) retries: u64,
    /// Ids of the jobs, of the first to the last accepted.
    pub(super) jobs: (u64, u64),
}

/// A job of this user that does nothing and needs so much CPU.
pub(super) fn trivial_job(user: &str, millicpu: u32) -> JobSpec {
    JobSpec {
        name: "bench".into(),
        user: user.to_owned(),
        labels: [(LABEL.0.to_owned(), LABEL.1.to_owned())].into(),
        groups: vec![GroupSpec {
            name: "worker".into(),
            command: vec!["/bin/true".into()],
            min_workers: 1,
            max_workers: 1,
            gang: true,
            resources: berth_types::Resources {
                millicpu,
                ..Default::default()
            },
            node_labels: Default::default(),
            ..GroupSpec::default()
        }],
        ..JobSpec::default()
    }
}

pub(super) fn user_name(number: u64) -> String {
    format!("user{number}")
}

struct Shared {
    calls: Calls,
    master: String,
    dialler: Dialler,
    uri: Uri,
    template: Bytes,
    count_from: Instant,
    until: Until,
    started: Cell<u64>,
    retries: Cell<u64>,
    first: Cell<u64>,
    last: Cell<u64>,
    latency_us: RefCell<Histogram<u64>>,
}

/// Runs a load of equal jobs to its end.
pub(super) async fn run(load: &Load) -> std::result::Result<Result, Failure> {
    run_with(load, Calls::EqualJobs).await
}

/// Runs a load to its end.
pub(super) async fn run_with(load: &Load, calls: Calls) -> std::result::Result<Result, Failure> {
    let path = match calls {
        Calls::EtcdPuts => "/etcdserverpb.KV/Put",
        Calls::EqualJobs | Calls::DistinctJobs | Calls::OfUsers(_) => {
            berth_proto::rpc::JOBS_SUBMIT.path
        }
    };
    let uri = Uri::try_from(format!("http://{}{path}", load.master));
    let histogram = Histogram::new_with_max(MAX_LATENCY_US, 3)
        .map_err(|e| Failure::local(e.to_string(), ""))?;
    let shared = Rc::new(Shared {
        calls,
        master: load.master.clone(),
        dialler: load.dialler.clone(),
        uri: uri.map_err(|e| Failure::usage(e.to_string(), "give host:port"))?,
        template: template(&load.spec),
        count_from: load.count_from,
        until: load.until,
        started: Cell::new(0),
        retries: Cell::new(0),
        first: Cell::new(u64::MAX),
        last: Cell::new(0),
        latency_us: RefCell::new(histogram),
    });
    let mut channels = Vec::new();
    for _ in 0..load.connections.clamp(1, load.clients.max(1)) {
        channels.push(
            connect(&shared).await.map_err(|e| {
                Failure::local(format!("cannot connect to {}: {e}", load.master), "")
            })?,
        );
    }
    let local = LocalSet::new();
    let clients: Vec<_> = (0..load.clients)
        .map(|i| {
            let channel = channels[i % channels.len()].clone();
            local.spawn_local(client(channel, Rc::clone(&shared)))
        })
        .collect();
    local
        .run_until(async {
            for client in clients {
                client
                    .await
                    .map_err(|e| Failure::local(e.to_string(), ""))??;
            }
            Ok::<(), Failure>(())
        })
        .await?;
    Ok(Result {
        latency_us: shared.latency_us.borrow().clone(),
        retries: shared.retries.get(),
        jobs: (shared.first.get(), shared.last.get()),
    })
}

async fn connect(shared: &Shared) -> std::io::Result<SendRequest<Bytes>> {
    let stream =
        tokio::time::timeout(CONNECT_TIMEOUT, shared.dialler.stream(&shared.master)).await??;
    let (sender, mut connection) = h2::client::handshake(stream)
        .await
        .map_err(std::io::Error::other)?;
    let mut pings = connection.ping_pong().expect("it is taken once");
    // Ends the calls to a master that hangs, without a timer for each.
    let keepalive = async move {
        while let Ok(Ok(_)) =
            tokio::time::timeout(GIVE_UP_AFTER, pings.ping(h2::Ping::opaque())).await
        {
            tokio::time::sleep(KEEPALIVE_INTERVAL).await;
        }
    };
    tokio::spawn(async {
        tokio::select! { _ = connection => {}, () = keepalive => {} }
    });
    Ok(sender)
}

/// One unary call. `answer` gets the response's frame. Returns the status unless it is OK.
async fn call(
    sender: &mut SendRequest<Bytes>,
    uri: &Uri,
    frame: Bytes,
    answer: &mut Vec<u8>,
) -> std::result::Result<Option<Status>, h2::Error> {
    let request = Request::post(uri)
        .header(
            header::CONTENT_TYPE,
            HeaderValue::from_static("application/grpc"),
        )
        .header(header::TE, HeaderValue::from_static("trailers"));
    std::future::poll_fn(|context| sender.poll_ready(context)).await?;
    let (response, mut stream) =
        sender.send_request(request.body(()).expect("its parts are valid"), false)?;
    stream.send_data(frame, true)?;
    let (head, mut body) = response.await?.into_parts();
    answer.clear();
    while let Some(data) = body.data().await.transpose()? {
        body.flow_control().release_capacity(data.len())?;
        answer.extend_from_slice(&data);
    }
    let trailers = body.trailers().await?.unwrap_or(head.headers);
    let status = Status::from_header_map(&trailers)
        .unwrap_or_else(|| Status::internal("the answer has no gRPC status"));
    Ok((status.code() != Code::Ok).then_some(status))
}

/// One client.
async fn client(
    mut sender: SendRequest<Bytes>,
    shared: Rc<Shared>,
) -> std::result::Result<(), Failure> {
    let mut answer = Vec::new();
    loop {
        let begin = Instant::now();
        let started = shared.started.get();
        let over = match shared.until {
            Until::Time(end) => begin >= end,
            Until::Accepted(n) => started >= n,
        };
        if over {
            return Ok(());
        }
        shared.started.set(started + 1);
        let frame = frame(&shared.template, Uuid::now_v7(), shared.calls);
        loop {
            let error = match call(&mut sender, &shared.uri, frame.clone(), &mut answer).await {
                Ok(None) => break,
                Ok(Some(status)) => from_status(&status),
                Err(broken) => {
                    sender = Box::pin(connect(&shared)).await.unwrap_or(sender);
                    from_status(&Status::unavailable(broken.to_string()))
                }
            };
            if error.kind != ErrorKind::Unavailable || begin.elapsed() > GIVE_UP_AFTER {
                return Err(error.into());
            }
            shared.retries.set(shared.retries.get() + 1);
            tokio::time::sleep(RETRY_AFTER).await;
        }
        if shared.calls != Calls::EtcdPuts {
            let response = answer
                .get(FRAME_HEAD..)
                .and_then(|bytes| SubmitResponse::decode(bytes).ok());
            let job = response
                .ok_or_else(|| Failure::local("the master's answer is malformed", ""))?
                .job;
            shared.first.set(shared.first.get().min(job));
            shared.last.set(shared.last.get().max(job));
        }
        if begin >= shared.count_from {
            let us = u64::try_from(begin.elapsed().as_micros()).unwrap_or(MAX_LATENCY_US);
            shared.latency_us.borrow_mut().saturating_record(us);
        }
    }
}

/// gRPC's prefix of a message: whether it is compressed, and its length.
const FRAME_HEAD: usize = 5;
/// Length of a UUID as text.
const KEY_LEN: usize = uuid::fmt::Hyphenated::LENGTH;
/// Tag of field 1, `key`, and the length of every key.
const KEY_HEAD: [u8; 2] = [0x0a, KEY_LEN as u8];

/// Everything of a request but its key, encoded.
fn template(spec: &JobSpec) -> Bytes {
    let whole = SubmitRequest::new(Uuid::nil().as_u128(), spec);
    let bytes = prost::Message::encode_to_vec(&whole);
    Bytes::from(bytes).slice(KEY_HEAD.len() + KEY_LEN..)
}

/// A whole request, encoded and with gRPC's prefix.
fn frame(template: &[u8], key: Uuid, calls: Calls) -> Bytes {
    let (mut text, (_, random)) = ([0; KEY_LEN], key.as_u64_pair());
    let key = &*key.hyphenated().encode_lower(&mut text);
    let mut frame = [&[0; FRAME_HEAD][..], &KEY_HEAD, key.as_bytes(), template].concat();
    let spec = match calls {
        Calls::DistinctJobs => Some(Box::new(v1::JobSpec {
            name: key[KEY_LEN - 12..].to_owned(),
            ..Default::default()
        })),
        Calls::OfUsers(users) => Some(Box::new(v1::JobSpec {
            user: user_name(random % users),
            ..Default::default()
        })),
        Calls::EqualJobs | Calls::EtcdPuts => None,
    };
    if spec.is_some() {
        // Protobuf merges concatenated messages.
        frame.extend(
            SubmitRequest {
                spec,
                ..Default::default()
            }
            .encode_to_vec(),
        );
    }
    let length = u32::try_from(frame.len() - FRAME_HEAD).expect("the job is small");
    frame[1..FRAME_HEAD].copy_from_slice(&length.to_be_bytes());
    frame.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_put_together_is_the_one_that_prost_would_encode() {
        let spec = trivial_job("ada", 500);
        let key = Uuid::now_v7();
        let whole = SubmitRequest::new(key.as_u128(), &spec);
        let bytes = prost::Message::encode_to_vec(&whole);
        assert_eq!(
            frame(&template(&spec), key, Calls::EqualJobs).slice(FRAME_HEAD..),
            bytes
        );
    }

    #[test]
    fn the_trivial_job_is_sound() {
        assert_eq!(trivial_job("ada", 0).faults(), Vec::new());
    }
}
