//! Runs a replica's readiness and liveness checks. Network checks dial the node's address, as gateways do. A command
//! runs as a step, with the task's account, environment and image.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use berth_agent_core::{AgentInput, ProbeResult, ReplicaProbe};
use berth_proto::step::{CHUNK_BYTES, FrameDecoder, encode, id_from_random};
use berth_proto::v1::{self, FromStep, ToStep, from_step, to_step};
use berth_types::ServiceProbe;
use berth_types::service::address;
use bytes::Bytes;
use http_body_util::{BodyExt, Empty, Limited};
use hyper::http::response::Parts;
use hyper::{Request, StatusCode, header};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::timeout;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};

use super::target::{PipeTarget, TargetLookup};
use super::{ports, sockets};
use crate::daemon::event::AgentEvent;
use crate::task::manifest::TaskManifest;

const CHECK_TIMEOUT: Duration = Duration::from_secs(10);
/// Shorter than [`CHECK_TIMEOUT`], which leaves time to kill the command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(9);
const MODEL_LIST_TIMEOUT: Duration = Duration::from_millis(2_500);
const BODY_TIMEOUT: Duration = Duration::from_secs(1);
/// Number of command checks that get distinct step IDs within one millisecond.
const STEP_IDS_PER_MS: u64 = 4_096;
const MAX_REDIRECTS: usize = 10;
const MAX_BODY_BYTES: usize = 1 << 20;
/// Length of the excerpt of a response that an error quotes.
const EXCERPT_CHARS: usize = 160;

struct ReplicaProber {
    address: String,
    port: u16,
    lookup: TargetLookup,
}

/// Runs the checks and sends the results to the event loop.
pub(crate) async fn run(probe: ReplicaProbe, host: String, lookup: TargetLookup) {
    let prober = ReplicaProber {
        address: address(&host, probe.port),
        port: probe.port,
        lookup,
    };
    let mut ready = prober.run_check(&probe.ready).await;
    if probe.lists_models
        && let ProbeResult::Passed(models) = &mut ready
    {
        let listed = timeout(MODEL_LIST_TIMEOUT, prober.list_models()).await;
        *models = listed.ok().and_then(Result::ok).unwrap_or_default();
    }
    let live = match &probe.live {
        Some(check) => Some(prober.run_check(check).await),
        None => None,
    };
    let key = probe.key;
    let input = AgentInput::Probed { key, ready, live };
    prober.lookup.events.send(AgentEvent::CoreInput(input));
}

/// The start of `bytes` as one line, with a space before each word, for appending to a message.
fn excerpt(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes)
        .split_whitespace()
        .flat_map(|word| [" ", word])
        .flat_map(str::chars)
        .filter(|c| !c.is_control())
        .take(EXCERPT_CHARS)
        .collect()
}

/// The path to which a response redirects, if it stays within `origin`.
fn local_redirect<'a>(head: &'a Parts, origin: &str) -> Option<&'a str> {
    let location = head.headers.get(header::LOCATION)?.to_str().ok()?;
    let path = location.strip_prefix(origin).unwrap_or(location);
    let is_local = path.starts_with('/') && !path.starts_with("//");
    (head.status.is_redirection() && is_local).then_some(path)
}

impl ReplicaProber {
    async fn run_check(&self, check: &ServiceProbe) -> ProbeResult {
        let outcome = async {
            match check {
                ServiceProbe::Port => self.connect().await.map(drop),
                ServiceProbe::Http(path) => {
                    let (status, body) = self.http_get(path).await?;
                    ensure!(
                        status.is_success() || status.is_redirection(),
                        "GET {path} is answered with {status}{}",
                        excerpt(&body)
                    );
                    Ok(())
                }
                ServiceProbe::Grpc(service) => self.check_grpc(service).await,
                ServiceProbe::Command(words) => self.check_command(words).await,
            }
        };
        match timeout(CHECK_TIMEOUT, outcome).await {
            Ok(Ok(())) => ProbeResult::Passed(Vec::new()),
            Ok(Err(error)) => ProbeResult::Failed(format!("{error:#}")),
            Err(_) => ProbeResult::TimedOut(format!(
                "no answer within {} s to: {check}",
                CHECK_TIMEOUT.as_secs()
            )),
        }
    }

    /// Connects to the replica. An error says where the job listens instead.
    async fn connect(&self) -> anyhow::Result<TcpStream> {
        let error = match TcpStream::connect(&self.address).await {
            Ok(stream) => return Ok(stream),
            Err(error) => error,
        };
        let lookup = self.lookup.clone();
        let port = self.port;
        let listeners = crate::blocking::spawn(move || {
            let key = lookup.key()?;
            let layout = &lookup.preparer.layout;
            let uid = TaskManifest::load(layout, key).ok()?.uid();
            Some(ports::job_listeners(key.job, uid, &layout.tasks_dir()))
        });
        let listeners = listeners.await.ok().flatten().unwrap_or_default();
        let ports: BTreeSet<u16> = listeners.iter().map(|addr| addr.port()).collect();
        Err(match listeners.iter().find(|addr| addr.port() == port) {
            Some(addr) if !addr.ip().is_unspecified() => {
                anyhow!(
                    "it listens on {addr} alone, and gateways call {}: have it listen on 0.0.0.0",
                    self.address
                )
            }
            Some(_) => anyhow!("{}: {error}", self.address),
            None if ports.is_empty() => anyhow!("it listens on no port yet"),
            None => {
                let others = Vec::from_iter(ports.iter().map(u16::to_string)).join(", ");
                anyhow!("it listens on {others}, and not yet on {port}, which is $BERTH_PORT")
            }
        })
    }

    /// Follows redirects within the replica, as Kubernetes' checks do.
    async fn http_get(&self, path: &str) -> anyhow::Result<(StatusCode, Bytes)> {
        let origin = format!("http://{}", self.address);
        let mut path = path.to_owned();
        for _ in 0..MAX_REDIRECTS {
            let (head, body) = self.http_get_once(&path).await?;
            match local_redirect(&head, &origin) {
                Some(next) => next.clone_into(&mut path),
                None => return Ok((head.status, body)),
            }
        }
        Err(anyhow!("GET {path} has a redirect loop"))
    }

    async fn http_get_once(&self, path: &str) -> anyhow::Result<(Parts, Bytes)> {
        let stream = TokioIo::new(self.connect().await?);
        let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await?;
        let request = Request::get(path)
            .header(header::HOST, &self.address)
            .header(header::CONNECTION, "close")
            .body(Empty::<Bytes>::new())?;
        let response = async {
            let (head, body) = sender.send_request(request).await?.into_parts();
            // The body may be an endless stream.
            let body = timeout(BODY_TIMEOUT, Limited::new(body, MAX_BODY_BYTES).collect()).await;
            let body = body.ok().and_then(Result::ok).map(|body| body.to_bytes());
            anyhow::Ok((head, body.unwrap_or_default()))
        };
        // The connection must be polled for the response to arrive, but only the response decides the result.
        let connection = async {
            let _ = connection.await;
            std::future::pending().await
        };
        tokio::select! {
            response = response => response.with_context(|| format!("GET {path}")),
            never = connection => never,
        }
    }

    /// Lists the replica's models through the OpenAI-compatible API.
    async fn list_models(&self) -> anyhow::Result<Vec<String>> {
        let (_, body) = self.http_get("/v1/models").await?;
        let list: serde_json::Value = serde_json::from_slice(&body)?;
        let models = list["data"].as_array().into_iter().flatten();
        Ok(models
            .filter_map(|model| Some(model["id"].as_str()?.to_owned()))
            .collect())
    }

    async fn check_grpc(&self, service: &str) -> anyhow::Result<()> {
        // A plain connection comes first, because its error says where the job listens instead.
        self.connect().await?;
        let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{}", self.address))?;
        let service = service.to_owned();
        let response = HealthClient::new(endpoint.connect_lazy())
            .check(HealthCheckRequest { service })
            .await;
        let response = response.map_err(|status| {
            anyhow!(
                "gRPC health: {}:{}",
                status.code(),
                excerpt(status.message().as_bytes())
            )
        })?;
        let status = response.into_inner().status();
        ensure!(
            status == ServingStatus::Serving,
            "gRPC health says {}",
            status.as_str_name()
        );
        Ok(())
    }

    /// Starts a step host in the replica's task, and connects to it.
    async fn open_step(&self) -> anyhow::Result<UnixStream> {
        // The time keeps IDs distinct across agent restarts, and the counter within a millisecond.
        static CHECKS: AtomicU64 = AtomicU64::new(0);
        let number = crate::clock::wall_ms().wrapping_mul(STEP_IDS_PER_MS)
            + CHECKS.fetch_add(1, Ordering::Relaxed) % STEP_IDS_PER_MS;
        let mut lookup = self.lookup.clone();
        lookup.request.target = Some(v1::open_pipe::Target::Step(v1::StepOf {
            id: id_from_random(number.into()),
            start: true,
            ..v1::StepOf::default()
        }));
        let target = crate::blocking::spawn(move || lookup.resolve()).await?;
        let PipeTarget::Step { socket, uid } = target.map_err(|error| anyhow!(error.text))? else {
            bail!("the step is not there");
        };
        Ok(sockets::connect_step(socket, uid).await?)
    }

    async fn check_command(&self, words: &[String]) -> anyhow::Result<()> {
        let mut stream = self.open_step().await?;
        let begin = v1::Begin {
            command: words.to_vec(),
            ..v1::Begin::default()
        };
        let no_input = v1::Typed {
            last: true,
            ..v1::Typed::default()
        };
        // Open the step's stream from its start, run the command, and close its standard input.
        let first = [
            to_step::Kind::Resume(v1::Resume::default()),
            to_step::Kind::Begin(begin),
            to_step::Kind::Typed(no_input),
        ];
        stream.write_all(&first.map(frame).concat()).await?;

        let Ok(exit) = timeout(COMMAND_TIMEOUT, wait_for_exit(&mut stream)).await else {
            let kill = [
                to_step::Kind::Signal(libc::SIGKILL as u32),
                to_step::Kind::Left(to_step::Done {}),
            ];
            stream.write_all(&kill.map(frame).concat()).await?;
            // Wait for the caller's timeout, so that the check counts as timed out rather than failed.
            return std::future::pending().await;
        };
        // Confirm the end, so that the step host can exit.
        let over = to_step::Kind::Over(to_step::Done {});
        stream.write_all(&frame(over)).await?;
        let (ended, printed) = exit?;
        ensure!(
            ended.code == 0,
            "the check exited with {}{}{}",
            ended.code,
            excerpt(ended.reason.as_bytes()),
            excerpt(&printed)
        );
        Ok(())
    }
}

fn frame(kind: to_step::Kind) -> Bytes {
    encode(&ToStep { kind: Some(kind) })
}

/// Returns the step's exit status and its last chunk of output.
async fn wait_for_exit(stream: &mut UnixStream) -> anyhow::Result<(v1::Ended, Bytes)> {
    let mut decoder = FrameDecoder::default();
    let mut chunk = vec![0; CHUNK_BYTES];
    let mut last = Bytes::new();
    loop {
        let Some(message) = decoder.next_message::<FromStep>()? else {
            let read = stream.read(&mut chunk).await?;
            ensure!(read > 0, "the check was broken off");
            decoder.push(&chunk[..read]);
            continue;
        };
        match message.kind {
            Some(from_step::Kind::Ended(ended)) => return Ok((ended, last)),
            Some(from_step::Kind::Printed(printed)) => {
                let ack = to_step::Kind::Taken(printed.offset + printed.data.len() as u64);
                stream.write_all(&frame(ack)).await?;
                last = printed.data;
            }
            _ => {}
        }
    }
}
