//! The checks of a replica. They go to the node's address, as gateways do, and a command runs as a step: with the task's account,
//! variables and image.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use berth_agent_core::{Answer, Input, Probe};
use berth_proto::step::{CHUNK_BYTES, Incoming, encode, id_from};
use berth_proto::v1::{self, FromStep, ToStep, from_step, to_step};
use berth_types::Check;
use berth_types::service::address;
use bytes::Bytes;
use http_body_util::{BodyExt, Empty, Limited};
use hyper::http::response::Parts;
use hyper::{Request, StatusCode, header};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};

use super::target::{Lookup, Target};
use super::{ports, sockets};
use crate::daemon::event::Event;

const TIMEOUT: Duration = Duration::from_secs(10);
const MOST_REDIRECTS: usize = 10;
const MOST_BODY_BYTES: usize = 1 << 20;
/// Characters of an answer that are quoted.
const QUOTED: usize = 160;

struct Replica {
    address: String,
    port: u16,
    lookup: Lookup,
}

/// Tells the loop what was found.
pub(crate) async fn run(probe: Probe, host: String, lookup: Lookup) {
    let replica = Replica {
        address: address(&host, probe.port),
        port: probe.port,
        lookup,
    };
    let mut ready = replica.answer(&probe.ready).await;
    if let (Answer::Passed(models), true) = (&mut ready, probe.lists_models) {
        let listed = timeout(TIMEOUT / 4, replica.models()).await;
        *models = listed.ok().and_then(Result::ok).unwrap_or_default();
    }
    let live = match &probe.live {
        Some(check) => Some(replica.answer(check).await),
        None => None,
    };
    let key = probe.key;
    (replica.lookup.out).send(Event::Fact(Input::Probed { key, ready, live }));
}

fn quoted(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(bytes);
    let words = text
        .split_whitespace()
        .flat_map(|word| [" ", word])
        .flat_map(str::chars);
    words.filter(|c| !c.is_control()).take(QUOTED).collect()
}

impl Replica {
    async fn answer(&self, check: &Check) -> Answer {
        let passes = async {
            match check {
                Check::Port => self.connect().await.map(drop),
                Check::Http(path) => {
                    let (status, body) = self.get(path).await?;
                    ensure!(
                        status.is_success() || status.is_redirection(),
                        "GET {path} is answered with {status}{}",
                        quoted(&body)
                    );
                    Ok(())
                }
                Check::Grpc(service) => self.health(service).await,
                Check::Command(words) => self.command(words).await,
            }
        };
        match timeout(TIMEOUT, passes).await {
            Ok(Ok(())) => Answer::Passed(Vec::new()),
            Ok(Err(error)) => Answer::Failed(format!("{error:#}")),
            Err(_) => Answer::Silent(format!(
                "no answer within {} s to: {check}",
                TIMEOUT.as_secs()
            )),
        }
    }

    async fn connect(&self) -> anyhow::Result<TcpStream> {
        let error = match TcpStream::connect(&self.address).await {
            Ok(stream) => return Ok(stream),
            Err(error) => error,
        };
        let (lookup, port) = (self.lookup.clone(), self.port);
        let own = crate::blocking::spawn(move || {
            let (key, layout) = (lookup.key()?, &lookup.preparer.layout);
            let uid = crate::task::manifest::TaskManifest::of(layout, key)
                .ok()?
                .uid();
            Some(ports::of_job(key.job, uid, &layout.tasks()))
        });
        let own = own.await.ok().flatten().unwrap_or_default();
        let ports = std::collections::BTreeSet::from_iter(own.iter().map(|own| own.port()));
        Err(match own.iter().find(|own| own.port() == port) {
            Some(own) if !own.ip().is_unspecified() => {
                anyhow!(
                    "it listens on {own} alone, and gateways call {}: have it listen on 0.0.0.0",
                    self.address
                )
            }
            Some(_) => anyhow!("{}: {error}", self.address),
            None if ports.is_empty() => anyhow!("it listens on no port yet"),
            None => {
                let ports = Vec::from_iter(ports.iter().map(u16::to_string)).join(", ");
                anyhow!("it listens on {ports}, and not yet on {port}, which is $BERTH_PORT")
            }
        })
    }

    /// Follows redirects within the replica, as Kubernetes' checks do.
    async fn get(&self, path: &str) -> anyhow::Result<(StatusCode, Bytes)> {
        let (mut path, own) = (path.to_owned(), format!("http://{}", self.address));
        for _ in 0..MOST_REDIRECTS {
            let (head, body) = self.get_once(&path).await?;
            let next = (head.headers.get(header::LOCATION))
                .filter(|_| head.status.is_redirection())
                .and_then(|location| location.to_str().ok())
                .map(|location| location.strip_prefix(&own).unwrap_or(location));
            match next.filter(|next| next.starts_with('/') && !next.starts_with("//")) {
                Some(next) => next.clone_into(&mut path),
                None => return Ok((head.status, body)),
            }
        }
        Err(anyhow!("GET {path} has a redirect loop"))
    }

    async fn get_once(&self, path: &str) -> anyhow::Result<(Parts, Bytes)> {
        let stream = TokioIo::new(self.connect().await?);
        let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await?;
        let request = Request::get(path).header(header::HOST, &self.address);
        let request = request
            .header(header::CONNECTION, "close")
            .body(Empty::<Bytes>::new())?;
        let answer = async {
            let (head, body) = sender.send_request(request).await?.into_parts();
            // A check may lead to a stream without an end.
            let body = timeout(TIMEOUT / 10, Limited::new(body, MOST_BODY_BYTES).collect()).await;
            let body = body.ok().and_then(Result::ok).map(|body| body.to_bytes());
            anyhow::Ok((head, body.unwrap_or_default()))
        };
        let connection = async {
            let _ = connection.await;
            std::future::pending().await
        };
        tokio::select! {
            answer = answer => answer.with_context(|| format!("GET {path}")),
            never = connection => never,
        }
    }

    /// As OpenAI's API lists them.
    async fn models(&self) -> anyhow::Result<Vec<String>> {
        let list: serde_json::Value = serde_json::from_slice(&self.get("/v1/models").await?.1)?;
        let models = list["data"].as_array().into_iter().flatten();
        Ok(models
            .filter_map(|model| Some(model["id"].as_str()?.to_owned()))
            .collect())
    }

    async fn health(&self, service: &str) -> anyhow::Result<()> {
        self.connect().await?;
        let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{}", self.address))?;
        let service = service.to_owned();
        let answer = HealthClient::new(endpoint.connect_lazy())
            .check(HealthCheckRequest { service })
            .await;
        let answer = answer.map_err(|status| {
            anyhow!(
                "gRPC health: {}:{}",
                status.code(),
                quoted(status.message().as_bytes())
            )
        })?;
        let status = answer.into_inner().status();
        ensure!(
            status == ServingStatus::Serving,
            "gRPC health says {}",
            status.as_str_name()
        );
        Ok(())
    }

    async fn command(&self, words: &[String]) -> anyhow::Result<()> {
        static CHECKS: AtomicU64 = AtomicU64::new(0);
        let number = crate::clock::wall_ms().wrapping_mul(4_096)
            + CHECKS.fetch_add(1, Ordering::Relaxed) % 4_096;
        let mut lookup = self.lookup.clone();
        lookup.request.target = Some(v1::open_pipe::Target::Step(v1::StepOf {
            id: id_from(number.into()),
            start: true,
            ..v1::StepOf::default()
        }));
        let target = crate::blocking::spawn(move || lookup.target()).await?;
        let Target::Step(socket, uid) = target.map_err(|refusal| anyhow!(refusal.text))? else {
            bail!("the step is not there");
        };
        let mut stream = sockets::step(socket, uid).await?;
        let say = |kind| encode(&ToStep { kind: Some(kind) });
        let begin = v1::Begin {
            command: words.to_vec(),
            ..v1::Begin::default()
        };
        let no_input = v1::Typed {
            last: true,
            ..v1::Typed::default()
        };
        let first = [
            to_step::Kind::Resume(v1::Resume::default()),
            to_step::Kind::Begin(begin),
            to_step::Kind::Typed(no_input),
        ];
        stream.write_all(&first.map(say).concat()).await?;
        let ended = timeout(TIMEOUT - TIMEOUT / 10, end_of(&mut stream)).await;
        if ended.is_err() {
            stream
                .write_all(
                    &[
                        to_step::Kind::Signal(libc::SIGKILL as u32),
                        to_step::Kind::Left(to_step::Done {}),
                    ]
                    .map(say)
                    .concat(),
                )
                .await?;
            return std::future::pending().await;
        }
        stream
            .write_all(&say(to_step::Kind::Over(to_step::Done {})))
            .await?;
        let (ended, printed) = ended??;
        ensure!(
            ended.code == 0,
            "the check exited with {}{}{}",
            ended.code,
            quoted(ended.reason.as_bytes()),
            quoted(&printed)
        );
        Ok(())
    }
}

/// With the last that it has printed.
async fn end_of(stream: &mut tokio::net::UnixStream) -> anyhow::Result<(v1::Ended, Bytes)> {
    let (mut incoming, mut chunk, mut last) =
        (Incoming::default(), vec![0; CHUNK_BYTES], Bytes::new());
    loop {
        match incoming.take::<FromStep>()?.map(|message| message.kind) {
            Some(Some(from_step::Kind::Ended(ended))) => return Ok((ended, last)),
            Some(Some(from_step::Kind::Printed(printed))) => {
                let taken = to_step::Kind::Taken(printed.offset + printed.data.len() as u64);
                stream
                    .write_all(&encode(&ToStep { kind: Some(taken) }))
                    .await?;
                last = printed.data;
            }
            Some(_) => {}
            None => {
                let read = stream.read(&mut chunk).await?;
                ensure!(read > 0, "the check was broken off");
                incoming.push(&chunk[..read]);
            }
        }
    }
}
