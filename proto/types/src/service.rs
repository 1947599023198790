//! Services: jobs that answer requests, in as many replicas as their load needs.
//!
//! A service is a job without an attempt of its own, and each replica is a job. A later service of the same user and name takes over.

use serde::{Deserialize, Serialize};

use crate::job::{MAX_GRACE_MS, MAX_NAME_LEN};
use crate::units::exact_duration;
use crate::{Fault, JobId, JobSpec, TaskKey};

/// Most replicas of a service.
pub const MAX_REPLICAS: u32 = 1_000;
/// Most models of a service.
pub const MAX_MODELS: usize = 1_024;
/// Most models of a service before cluster version 17.
pub const MAX_MODELS_BEFORE_17: usize = 64;
/// Longest name of a model.
pub const MAX_MODEL_BYTES: usize = 256;
/// Most bytes of a check.
const MAX_CHECK_BYTES: usize = 4_096;
/// All of the requests, in the unit of [`ServiceSpec::share_ppm`].
pub const MILLION: u32 = 1_000_000;

/// How a replica's first worker is asked whether it serves.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Check {
    /// Its port takes a connection.
    #[default]
    Port,
    /// A GET of this path is answered with 2xx or 3xx.
    Http(String),
    /// `grpc.health.v1` says that this service is serving; the whole server if empty.
    Grpc(String),
    /// This program exits with 0 beside it.
    Command(Vec<String>),
}

/// What makes a job a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceSpec {
    /// Fewest replicas.
    pub min_replicas: u32,
    /// Most replicas.
    pub max_replicas: u32,
    /// A replica gets requests while this passes.
    pub ready: Check,
    /// A replica is started again if this fails for long; `ready` if `None`.
    pub live: Option<Check>,
    /// Longest time from a replica's start until it is ready.
    pub start_timeout_ms: u64,
    /// Longest time that a replica's open requests get before it is stopped.
    pub drain_ms: u64,
    /// So many of a million requests are to have their first token, or to leave the queue,
    pub share_ppm: u32,
    /// within this time.
    pub within_ms: u64,
    /// In an update, an old replica is stopped before a new one is ready.
    pub in_place: bool,
    /// Most in-flight requests at one replica; gateways measure a limit if `None`.
    #[serde(default)]
    pub max_concurrency: Option<u32>,
    /// Identifies the code and weights that replicas load, including the upload. Only versions with equal digests share replicas.
    #[serde(default)]
    pub files_digest: Option<u64>,
}

impl Default for ServiceSpec {
    fn default() -> Self {
        Self {
            min_replicas: 1,
            max_replicas: 1,
            ready: Check::Port,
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

/// An order to check a task until it ends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckOrder {
    /// The first task of a replica, or a task of a role.
    pub key: TaskKey,
    /// Where it is to listen.
    pub port: u16,
    /// [`ServiceSpec::ready`].
    pub ready: Check,
    /// [`ServiceSpec::live`].
    pub live: Option<Check>,
    /// It was ready before, so its start is over.
    pub was_ready: bool,
}

/// What the checks of a replica say.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Readiness {
    /// It serves, with the models that it lists.
    Ready(Vec<String>),
    /// It does not, and why.
    NotReady(String),
    /// It is to be started again, and why.
    Dead(String),
}

/// Where a replica is in its life.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicaState {
    /// For room, or for its back-off.
    #[default]
    Waiting,
    /// It has not been ready yet.
    Starting,
    /// It gets requests.
    Ready,
    /// It was ready, and fails its check or is out of contact.
    NotReady,
    /// It gets no more requests, and is stopped once it has answered its last.
    Stopping,
}

impl ReplicaState {
    /// In the order of their numbers on the wire.
    pub const ALL: [Self; 5] = [
        Self::Waiting,
        Self::Starting,
        Self::Ready,
        Self::NotReady,
        Self::Stopping,
    ];

    /// For people and JSON.
    pub fn name(self) -> &'static str {
        ["waiting", "starting", "ready", "not-ready", "stopping"][self as usize]
    }
}

/// A replica as shown.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaView {
    /// Its job.
    pub job: JobId,
    /// Where it is in its life.
    pub state: ReplicaState,
    /// `host:port`; empty without a place.
    pub address: String,
    /// Name of its first node.
    pub node: String,
    /// Why it is not ready, or leaves.
    pub text: String,
    /// Requests that gateways have open at it.
    pub open: u32,
}

/// What gateways have counted of a service lately.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Traffic {
    /// For how long they were counted; an hour at most.
    pub span_ms: u64,
    /// In that time.
    pub requests: u64,
    /// Those of them that failed or were late.
    pub missed: u64,
    /// Requests that wait for a replica now.
    pub held: u32,
}

/// A service as shown.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceView {
    /// Replicas that it is to have.
    pub wanted: u32,
    /// Oldest first.
    pub replicas: Vec<ReplicaView>,
    /// The replica that has failed last, or else the newest that there was.
    pub last_replica: Option<JobId>,
    /// As its replicas list them.
    pub models: Vec<String>,
    /// Its URL at each gateway.
    pub urls: Vec<String>,
    /// `None` while no gateway counts.
    pub traffic: Option<Traffic>,
    /// Why a replica was last restarted; empty if none was.
    #[serde(default)]
    pub last_restart_cause: String,
}

impl ServiceView {
    /// Replicas that get requests.
    pub fn ready(&self) -> impl Iterator<Item = &ReplicaView> {
        (self.replicas.iter()).filter(|replica| replica.state == ReplicaState::Ready)
    }
}

impl std::fmt::Display for Check {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Check::Port => f.write_str("its port is open"),
            Check::Http(path) => write!(f, "GET {path}"),
            Check::Grpc(service) => f.write_str(format!("gRPC health {service}").trim_end()),
            Check::Command(words) => f.write_str(&words.join(" ")),
        }
    }
}

impl Check {
    pub(crate) fn fault(&self) -> Option<(&'static str, String)> {
        let is_plain = |text: &str| text.bytes().all(|byte| byte.is_ascii_graphic());
        let (what, hint) = match self {
            _ if self.to_string().len() > MAX_CHECK_BYTES => {
                return Some(("too long", format!("at most {MAX_CHECK_BYTES} bytes")));
            }
            Check::Http(path) if !path.starts_with('/') || !is_plain(path) => (
                "no path",
                "such as \"/health\", without spaces; a program is written { command = \"…\" }",
            ),
            Check::Grpc(service) if !is_plain(service) => (
                "no name of a gRPC service",
                "leave it empty for the whole server",
            ),
            Check::Command(words)
                if words.first().is_none_or(String::is_empty)
                    || words.iter().any(|word| word.contains('\0')) =>
            {
                ("no program", "give a command")
            }
            _ => return None,
        };
        Some((what, hint.to_owned()))
    }
}

impl ServiceSpec {
    /// Such as `2` or `0-8`.
    pub fn replicas_text(&self) -> String {
        match self.min_replicas == self.max_replicas {
            true => self.min_replicas.to_string(),
            false => format!("{}-{}", self.min_replicas, self.max_replicas),
        }
    }

    /// Such as `99% within 2s`.
    pub fn target_text(&self) -> String {
        let percent = f64::from(self.share_ppm) / 10_000.0;
        format!("{percent}% within {}", exact_duration(self.within_ms))
    }

    /// Share of requests that may miss.
    pub fn budget(&self) -> f64 {
        f64::from(MILLION.saturating_sub(self.share_ppm)) / f64::from(MILLION)
    }

    pub(crate) fn faults(&self, job: &JobSpec, faults: &mut Vec<Fault>) {
        let mut refuse = |is_wrong: bool, field: &str, what: &str, hint: &str| {
            faults.extend(is_wrong.then(|| Fault::new(field, what, hint)));
        };
        let is_wrong = self.min_replicas > self.max_replicas || self.max_replicas > MAX_REPLICAS;
        let hint = format!("a number or a range such as \"0-8\", up to {MAX_REPLICAS}");
        refuse(is_wrong, "replicas", &self.replicas_text(), &hint);
        let is_wrong = !(MILLION / 2..MILLION).contains(&self.share_ppm) || self.within_ms == 0;
        let hint = "from 50% to less than 100%, within some time, such as \"99% within 2s\"";
        refuse(is_wrong, "target", &self.target_text(), hint);
        refuse(
            self.start_timeout_ms == 0,
            "start_timeout",
            "no time at all",
            "as long as a start may take, such as \"30m\"",
        );
        let hint = "at least 1; leave it out to have it measured";
        let is_wrong = self.max_concurrency == Some(0);
        refuse(is_wrong, "max_concurrency", "no request at all", hint);
        let hint = format!("at most {}", exact_duration(MAX_GRACE_MS));
        refuse(self.drain_ms > MAX_GRACE_MS, "drain", "too long", &hint);
        for (field, check) in [("ready", Some(&self.ready)), ("live", self.live.as_ref())] {
            if let Some((what, hint)) = check.and_then(Check::fault) {
                refuse(true, field, what, &hint);
            }
        }
        let is_plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
        let is_wrong = job.name.len() <= MAX_NAME_LEN && !job.name.chars().all(is_plain);
        refuse(
            is_wrong,
            "name",
            "a service's name is part of its address",
            "use letters, digits, `-`, `_` and `.`",
        );
        let has_input = (job.origin.as_ref())
            .is_some_and(|origin| origin.input.is_some() || origin.terminal.is_some());
        for (is_given, field) in [
            (job.array.is_some(), "array"),
            (job.start_now, "start_now"),
            (job.starts.one_at_a_time, "one_at_a_time"),
            (job.tasks.allocation, "allocation"),
            (job.tasks.signal.is_some(), "signal"),
            (job.speculation == Some(true), "speculation"),
            (has_input, "input"),
        ] {
            refuse(is_given, field, "not for a service", "drop it");
        }
        let is_elastic = (job.groups.iter()).any(|group| group.min_workers != group.max_workers);
        let hint =
            "give `workers` for the size of one replica, and `replicas` for how many there are";
        refuse(
            is_elastic,
            "max_workers",
            "a replica has a fixed size",
            hint,
        );
    }
}

impl JobSpec {
    /// The spec without its [`ServiceSpec::files_digest`]; `None` if it has no digest.
    pub fn without_files_digest(&self) -> Option<Self> {
        self.service.as_ref()?.files_digest?;
        let mut spec = self.clone();
        std::sync::Arc::make_mut(spec.service.as_mut()?).files_digest = None;
        Some(spec)
    }
}

/// `host:port`, with brackets around an address of IPv6.
pub fn address(host: &str, port: u16) -> String {
    match host.contains(':') {
        true => format!("[{host}]:{port}"),
        false => format!("{host}:{port}"),
    }
}
