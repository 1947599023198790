//! Services: jobs that answer requests, in as many replicas as their load needs.
//!
//! A service is a job without an attempt of its own, and each replica is a job. A later service of the same user and
//! name takes over.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::job::{MAX_GRACE_MS, MAX_NAME_LEN};
use crate::units::exact_duration;
use crate::validation::ErrorList;
use crate::{GroupSpec, JobId, JobSpec, TaskKey, ValidationError};

pub const MAX_REPLICAS: u32 = 1_000;
/// Maximum number of models that a replica lists.
pub const MAX_MODELS: usize = 1_024;
/// The value of `MAX_MODELS` before cluster version 17.
pub const MAX_MODELS_BEFORE_17: usize = 64;
/// Maximum length of a model's name.
pub const MAX_MODEL_BYTES: usize = 256;
const MAX_PROBE_BYTES: usize = 4_096;
/// 100 % in the unit of [`ServiceSpec::share_ppm`].
pub const MILLION: u32 = 1_000_000;

/// A readiness or liveness probe of a replica's first worker.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServiceProbe {
    /// The worker's port accepts a connection.
    #[default]
    Port,
    /// A GET of this path is answered with 2xx or 3xx.
    Http(String),
    /// `grpc.health.v1` says that this service is serving; the whole server if empty.
    Grpc(String),
    /// This command, run alongside the worker, exits with 0.
    Command(Vec<String>),
}

/// The settings of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceSpec {
    pub min_replicas: u32,
    pub max_replicas: u32,
    /// A replica gets requests while this passes.
    pub ready: ServiceProbe,
    /// A replica is restarted if this keeps failing. Defaults to `ready`.
    pub live: Option<ServiceProbe>,
    /// Longest time from a replica's start until it is ready.
    pub start_timeout_ms: u64,
    /// How long a stopping replica may take to finish its in-flight requests.
    pub drain_ms: u64,
    /// The fraction of requests that must meet `within_ms`, in parts per million.
    pub share_ppm: u32,
    /// The latency target for a request to get its first token, or to leave the queue.
    pub within_ms: u64,
    /// In an update, an old replica is stopped before a new one is ready.
    pub in_place: bool,
    /// Maximum in-flight requests per replica. If `None`, gateways measure a limit.
    #[serde(default)]
    pub max_concurrency: Option<u32>,
    /// Identifies the code and weights that replicas load, including the upload. Only versions with equal digests share
    /// replicas.
    #[serde(default)]
    pub files_digest: Option<u64>,
}

impl Default for ServiceSpec {
    fn default() -> Self {
        Self {
            min_replicas: 1,
            max_replicas: 1,
            ready: ServiceProbe::Port,
            live: None,
            start_timeout_ms: 1_800_000,
            drain_ms: 600_000,
            share_ppm: 990_000,
            within_ms: 10_000,
            in_place: false,
            max_concurrency: None,
            files_digest: None,
        }
    }
}

/// Instructs an agent to probe a task until it ends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeOrder {
    /// The first task of a replica, or a task of a role.
    pub key: TaskKey,
    /// The port that the task should listen on.
    pub port: u16,
    /// [`ServiceSpec::ready`].
    pub ready: ServiceProbe,
    /// [`ServiceSpec::live`].
    pub live: Option<ServiceProbe>,
    /// The task has been ready before, so its start-up phase is over.
    pub was_ready: bool,
}

/// The result of a replica's probes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProbeStatus {
    /// The replica is serving the listed models.
    Ready(Vec<String>),
    /// The replica is not serving, for this reason.
    NotReady(String),
    /// The replica must be restarted, for this reason.
    Dead(String),
}

/// The lifecycle state of a replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicaState {
    /// Waiting for capacity, or for a back-off to end.
    #[default]
    Waiting,
    /// Placed, but has never been ready.
    Starting,
    /// Receiving requests.
    Ready,
    /// Was ready, but fails its probe or is out of contact.
    NotReady,
    /// Receives no new requests, and stops once it has answered the last one.
    Stopping,
}

impl ReplicaState {
    /// All states, in the order of their wire numbers.
    pub const ALL: [Self; 5] = [
        Self::Waiting,
        Self::Starting,
        Self::Ready,
        Self::NotReady,
        Self::Stopping,
    ];

    /// The name used in text and JSON output.
    pub fn name(self) -> &'static str {
        match self {
            Self::Waiting => "waiting",
            Self::Starting => "starting",
            Self::Ready => "ready",
            Self::NotReady => "not-ready",
            Self::Stopping => "stopping",
        }
    }
}

/// A replica as the API returns it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaView {
    pub job: JobId,
    pub state: ReplicaState,
    /// `host:port`; empty while the replica is not placed.
    pub address: String,
    /// The name of the replica's first node.
    pub node: String,
    /// Why the replica is not ready or is stopping.
    pub text: String,
    /// In-flight requests from all gateways.
    pub open: u32,
}

/// A service's recent traffic, as counted by gateways.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceTraffic {
    /// The length of the counting window; at most an hour.
    pub span_ms: u64,
    /// Requests in the window.
    pub requests: u64,
    /// Requests in the window that failed or were late.
    pub missed: u64,
    /// Requests that wait for a replica now.
    pub held: u32,
}

/// A service as the API returns it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceView {
    /// The desired number of replicas.
    #[serde(rename = "wanted")]
    pub desired: u32,
    /// Oldest first.
    pub replicas: Vec<ReplicaView>,
    /// The replica that failed last, or else the most recently created one.
    pub last_replica: Option<JobId>,
    /// The models that the replicas list.
    pub models: Vec<String>,
    /// The service's URL at each gateway.
    pub urls: Vec<String>,
    /// `None` while no gateway reports counts.
    pub traffic: Option<ServiceTraffic>,
    /// Why a replica was last restarted; empty if none was.
    #[serde(default)]
    pub last_restart_cause: String,
}

impl ServiceView {
    /// Replicas that get requests.
    pub fn ready(&self) -> impl Iterator<Item = &ReplicaView> {
        self.replicas
            .iter()
            .filter(|replica| replica.state == ReplicaState::Ready)
    }
}

impl fmt::Display for ServiceProbe {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ServiceProbe::Port => f.write_str("its port is open"),
            ServiceProbe::Http(path) => write!(f, "GET {path}"),
            ServiceProbe::Grpc(service) => f.write_str(format!("gRPC health {service}").trim_end()),
            ServiceProbe::Command(words) => f.write_str(&words.join(" ")),
        }
    }
}

impl ServiceProbe {
    pub(crate) fn collect_errors(&self, field: &str, errors: &mut Vec<ValidationError>) {
        if self.to_string().len() > MAX_PROBE_BYTES {
            errors.reject(
                field,
                "too long",
                format!("at most {MAX_PROBE_BYTES} bytes"),
            );
            return;
        }
        let is_printable = |text: &str| text.bytes().all(|byte| byte.is_ascii_graphic());
        match self {
            Self::Http(path) if !path.starts_with('/') || !is_printable(path) => {
                let hint =
                    "such as \"/health\", without spaces; a program is written { command = \"…\" }";
                errors.reject(field, "no path", hint);
            }
            Self::Grpc(service) if !is_printable(service) => {
                let hint = "leave it empty for the whole server";
                errors.reject(field, "no name of a gRPC service", hint);
            }
            Self::Command(words) => {
                let lacks_program = words.first().is_none_or(String::is_empty);
                if lacks_program || words.iter().any(|word| word.contains('\0')) {
                    errors.reject(field, "no program", "give a command");
                }
            }
            _ => {}
        }
    }
}

impl ServiceSpec {
    /// The replica range, such as `2` or `0-8`.
    pub fn replicas_text(&self) -> String {
        if self.min_replicas == self.max_replicas {
            self.min_replicas.to_string()
        } else {
            format!("{}-{}", self.min_replicas, self.max_replicas)
        }
    }

    /// The latency target, such as `99% within 2s`.
    pub fn target_text(&self) -> String {
        let percent = f64::from(self.share_ppm) / f64::from(MILLION / 100);
        format!("{percent}% within {}", exact_duration(self.within_ms))
    }

    /// The fraction of requests that may miss the latency target.
    pub fn error_budget(&self) -> f64 {
        f64::from(MILLION.saturating_sub(self.share_ppm)) / f64::from(MILLION)
    }

    pub(crate) fn collect_errors(&self, job: &JobSpec, errors: &mut Vec<ValidationError>) {
        if self.min_replicas > self.max_replicas || self.max_replicas > MAX_REPLICAS {
            let hint = format!("a number or a range such as \"0-8\", up to {MAX_REPLICAS}");
            errors.reject("replicas", self.replicas_text(), hint);
        }
        if !(MILLION / 2..MILLION).contains(&self.share_ppm) || self.within_ms == 0 {
            let hint = "from 50% to less than 100%, within some time, such as \"99% within 2s\"";
            errors.reject("target", self.target_text(), hint);
        }
        if self.start_timeout_ms == 0 {
            errors.reject(
                "start_timeout",
                "no time at all",
                "as long as a start may take, such as \"30m\"",
            );
        }
        if self.max_concurrency == Some(0) {
            let hint = "at least 1; leave it out to have it measured";
            errors.reject("max_concurrency", "no request at all", hint);
        }
        if self.drain_ms > MAX_GRACE_MS {
            let hint = format!("at most {}", exact_duration(MAX_GRACE_MS));
            errors.reject("drain", "too long", hint);
        }
        self.ready.collect_errors("ready", errors);
        if let Some(live) = &self.live {
            live.collect_errors("live", errors);
        }
        validate_service_job(job, errors);
    }
}

/// Rejects the job settings that a service cannot have.
fn validate_service_job(job: &JobSpec, errors: &mut Vec<ValidationError>) {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    // A name that is too long has already been reported.
    if job.name.len() <= MAX_NAME_LEN && !job.name.chars().all(is_allowed) {
        errors.reject(
            "name",
            "a service's name is part of its address",
            "use letters, digits, `-`, `_` and `.`",
        );
    }
    let has_input = job
        .origin
        .as_ref()
        .is_some_and(|origin| origin.input.is_some() || origin.terminal.is_some());
    for (is_given, field) in [
        (job.array.is_some(), "array"),
        (job.start_now, "start_now"),
        (job.idle_timeout_ms > 0, "idle_timeout"),
        (job.starts.one_at_a_time, "one_at_a_time"),
        (job.tasks.allocation, "allocation"),
        (job.tasks.signal.is_some(), "signal"),
        (job.speculation == Some(true), "speculation"),
        (has_input, "input"),
    ] {
        if is_given {
            errors.reject(field, "not for a service", "drop it");
        }
    }
    let is_elastic = |group: &GroupSpec| group.min_workers != group.max_workers;
    if job.groups.iter().any(is_elastic) {
        let hint =
            "give `workers` for the size of one replica, and `replicas` for how many there are";
        errors.reject("max_workers", "a replica has a fixed size", hint);
    }
}

impl JobSpec {
    /// The spec without its [`ServiceSpec::files_digest`]; `None` if it has no digest.
    pub fn without_files_digest(&self) -> Option<Self> {
        self.service.as_ref()?.files_digest?;
        let mut spec = self.clone();
        Arc::make_mut(spec.service.as_mut()?).files_digest = None;
        Some(spec)
    }
}

/// Formats `host:port`, with brackets around an IPv6 address.
pub fn address(host: &str, port: u16) -> String {
    if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}
