//! The configuration file of a master: TOML, unknown keys refused, every fault reported at once.
//!
//! `deploy/debian/scheduler.toml` shows every key with its default.

mod health;
mod notifications;
mod pools;
mod users;

use std::fmt;
use std::net::{SocketAddr, ToSocketAddrs};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::Duration;

use berth_config::{Document, Section};
use berth_proto::channel;
use berth_replica::{Bootstrap, ReplicaConfig};
use berth_types::{Fault, MasterId, MasterInfo};
use thiserror::Error;

pub use crate::history::Retention;
pub use notifications::{Mail, Messages};
pub use pools::PoolSettings;
pub use users::{People, SubmitHook};

/// Policies that can be named.
pub const POLICIES: &[&str] = &berth_baselines::NAMES;
/// Storage backends that can be named.
pub const STORAGES: [&str; 2] = ["redb", "sled"];
/// Most masters in a cluster: more would only slow every write down.
pub const MAX_MASTERS: usize = 7;

/// How log lines look.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    /// For people.
    Text,
    /// One JSON object per line.
    Json,
}

/// Durations that an operator may change. The defaults are for a LAN.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Timeouts {
    /// Length of the clock's tick, in which the others are counted.
    pub tick: Duration,
    /// Without a leader for this long (up to twice, at random), a master stands for election.
    pub election: Duration,
    /// Between a leader's heartbeats.
    pub heartbeat: Duration,
    /// A node that was silent for this long is lost.
    pub node: Duration,
    /// An agent without a leader for this long stops `fence` tasks.
    pub lease: Duration,
    /// Added to the lease before a `fence` job starts elsewhere.
    pub fence_margin: Duration,
    /// While jobs wait, a planning round is due at least this often.
    pub round: Duration,
    /// A policy should answer within this time. The learned one may take half of it; then the configured one decides.
    pub policy: Duration,
    /// A candidate for the learned policy stays in shadow for at least so long, and as long as a canary.
    pub trial: Duration,
    /// A call that could not be answered by then fails as unavailable.
    pub call: Duration,
}

impl Default for Timeouts {
    fn default() -> Self {
        let core = ReplicaConfig::default();
        let ticks = |n: u32| Duration::from_millis(core.tick_ms * u64::from(n));
        Self {
            tick: Duration::from_millis(core.tick_ms),
            election: ticks(core.election_ticks),
            heartbeat: ticks(core.heartbeat_ticks),
            node: Duration::from_millis(core.node_timeout_ms),
            lease: Duration::from_millis(core.lease_ms),
            fence_margin: Duration::from_millis(core.fence_margin_ms),
            round: Duration::from_millis(core.round_tick_ms),
            policy: Duration::from_secs(1),
            trial: Duration::from_millis(core.trial_ms),
            call: Duration::from_millis(core.call_timeout_ms),
        }
    }
}

/// A master's settings.
#[derive(Clone, Debug, PartialEq)]
pub struct Config {
    /// This master; never reused for another one.
    pub id: MasterId,
    /// Where its log and history lie.
    pub data_dir: PathBuf,
    /// Where it listens. Loopback only, unless there is a `tls_dir`.
    pub listen: SocketAddr,
    /// Where the cluster's authority lies (`ca.pem` and `ca-key.pem`): every connection is authenticated and encrypted.
    pub tls_dir: Option<PathBuf>,
    /// The first masters of the cluster, by id; with `join`, some that run. Used until the log says where masters listen.
    pub masters: Vec<(MasterId, MasterInfo)>,
    /// Wait to be added to a running cluster (`berth masters add`) instead of starting a new one.
    pub join: bool,
    /// Where `/metrics` is served to programs of this host besides where it listens, in the clear.
    pub metrics: Option<SocketAddr>,
    /// Which policy plans.
    pub policy: String,
    /// The local time of day at which the leader trains the learned policy.
    pub train_at: Option<jiff::civil::Time>,
    /// Which storage backend a new data directory gets.
    pub storage: String,
    /// Nothing is written to a disk that has less room than this; by default 256 MiB, or a twentieth of a smaller disk.
    pub disk_reserve_bytes: Option<u64>,
    /// How log lines look.
    pub log_format: LogFormat,
    /// Durations.
    pub timeouts: Timeouts,
    /// Applied log entries between snapshots.
    pub snapshot_entries: u64,
    /// The invariants of the state are re-derived every so many log entries; 0 is never.
    pub check_every: u64,
    /// Nodes that can come and go.
    pub pools: Vec<PoolSettings>,
    /// Accounts, secrets, uploads and the audit log.
    pub people: People,
    /// Where messages may go.
    pub messages: Messages,
    /// Which soft signs take hardware out of service, and which are ignored.
    pub health: berth_state::health::Rules,
    /// How long finished jobs are kept.
    pub history: Retention,
}

/// Why there is no configuration.
#[derive(Debug, Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("cannot read {path}")]
    Read {
        /// Which.
        path: PathBuf,
        /// Why.
        #[source]
        source: std::io::Error,
    },
    /// It is no TOML.
    #[error("{path} is not valid TOML: {message}")]
    Syntax {
        /// Which.
        path: PathBuf,
        /// What and where.
        message: String,
    },
    /// It says something wrong.
    #[error("{path} has {}", Faults(faults))]
    Faults {
        /// Which.
        path: PathBuf,
        /// Everything that is wrong.
        faults: Vec<Fault>,
    },
}

struct Faults<'a>(&'a [Fault]);

impl fmt::Display for Faults<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let n = self.0.len();
        write!(f, "{n} error{}", if n == 1 { "" } else { "s" })?;
        self.0.iter().try_for_each(|fault| write!(f, "\n  {fault}"))
    }
}

impl Config {
    /// Reads a file.
    ///
    /// # Errors
    /// If it cannot be read, is no TOML, or has faults; all of them are in the error.
    pub fn load(path: &Path) -> Result<Config, ConfigError> {
        let text = std::fs::read_to_string(path).map_err(|source| ConfigError::Read {
            path: path.to_owned(),
            source,
        })?;
        Self::parse(&text, path)
    }

    /// Reads the text of a file called `path`.
    ///
    /// # Errors
    /// As [`Config::load`].
    pub fn parse(text: &str, path: &Path) -> Result<Config, ConfigError> {
        let document = Document::parse(text).map_err(|e| ConfigError::Syntax {
            path: path.to_owned(),
            message: e.to_string().trim_end().to_owned(),
        })?;
        document.read(read).map_err(|faults| ConfigError::Faults {
            path: path.to_owned(),
            faults: faults.into_iter().map(|found| found.fault).collect(),
        })
    }

    /// The settings of its replica.
    pub fn replica(&self, proposer: u64, cluster_id: u64) -> ReplicaConfig {
        let ticks = |d: Duration| {
            let n = d.as_millis() / self.timeouts.tick.as_millis().max(1);
            u32::try_from(n).unwrap_or(u32::MAX).max(1)
        };
        let t = &self.timeouts;
        ReplicaConfig {
            id: self.id,
            seed: proposer,
            proposer,
            bootstrap: (!self.join).then(|| Bootstrap {
                cluster_id,
                masters: self.masters.clone(),
            }),
            tick_ms: ms(t.tick),
            election_ticks: ticks(t.election),
            heartbeat_ticks: ticks(t.heartbeat),
            node_timeout_ms: ms(t.node),
            lease_ms: ms(t.lease),
            fence_margin_ms: ms(t.fence_margin),
            round_tick_ms: ms(t.round),
            trial_ms: ms(t.trial),
            call_timeout_ms: ms(t.call),
            snapshot_entries: self.snapshot_entries,
            check_every: self.check_every,
            policy: self.policy.clone(),
            starts_live: berth_policy::guard::rules_for(&self.policy).is_some(),
            pools: self.pools.iter().map(|pool| pool.config.clone()).collect(),
            health: self.health.clone(),
            ..ReplicaConfig::default()
        }
    }
}

fn ms(d: Duration) -> u64 {
    u64::try_from(d.as_millis()).unwrap_or(u64::MAX)
}

/// Durations that a master works with.
const TIMES: RangeInclusive<Duration> = Duration::from_millis(1)..=Duration::from_secs(86_400);

/// `None` only together with a fault.
fn read(top: &mut Section<'_>) -> Option<Config> {
    let id = top.required("id", "set it", id_of_master);
    let data_dir = top.required("data_dir", "set it", Section::filled);
    let listen = top.required("listen", "set it", Section::filled);
    let tls_dir = top.filled("tls_dir").map(PathBuf::from);
    let tls = tls_dir.is_some();
    let metrics = top.filled("metrics");
    let policy = top.text("policy").and_then(|name| {
        let sound = berth_baselines::by_name(&name).map(|_| name);
        let told =
            sound.map_err(|error| (error.to_string(), "see docs/design/policies.md".to_owned()));
        top.checked("policy", told)
    });
    let default = ReplicaConfig::default();
    let config = Config {
        join: top.flag("join").unwrap_or(false),
        metrics: metrics.and_then(|text| top.checked("metrics", metrics_address(&text))),
        storage: (top.choice("storage", &STORAGES))
            .unwrap_or(STORAGES[0])
            .to_owned(),
        disk_reserve_bytes: top.bytes("disk_reserve"),
        log_format: match top.choice("log_format", &["text", "json"]) {
            Some("json") => LogFormat::Json,
            _ => LogFormat::Text,
        },
        snapshot_entries: (top.count("snapshot_entries", 1..=u64::MAX))
            .unwrap_or(default.snapshot_entries),
        check_every: (top.count("check_every", 0..=u64::MAX)).unwrap_or(default.check_every),
        timeouts: read_timeouts(top.table("timeouts")),
        masters: read_masters(top.tables("masters"), tls),
        pools: pools::read(top.tables("pools")),
        people: users::read(top),
        messages: notifications::read(top.table("messages")),
        health: health::read(top.table("health")),
        history: Retention::read(top.table("history")),
        train_at: top
            .filled("train_at")
            .and_then(|text| top.checked("train_at", time_of_day(&text))),
        policy: policy.unwrap_or(POLICIES[0].to_owned()),
        tls_dir,
        // Every key has been asked for.
        listen: listen.and_then(|text| top.checked("listen", own_address(&text, tls)))?,
        id: MasterId(id?),
        data_dir: data_dir?.into(),
    };
    check_masters(&config, top);
    pools::check_policy(&config, top);
    Some(config)
}

fn time_of_day(text: &str) -> Result<jiff::civil::Time, (String, String)> {
    let hint = "hours and minutes of this host's clock, such as \"02:30\"";
    format!("{text:0>5}")
        .parse()
        .map_err(|_| (format!("`{text}` is not a time of day"), hint.to_owned()))
}

fn id_of_master(section: &mut Section<'_>, key: &'static str) -> Option<u64> {
    section.count(key, 1..=u64::MAX)
}

fn read_timeouts(mut section: Section<'_>) -> Timeouts {
    let default = Timeouts::default();
    let mut get = |key, default| section.duration_within(key, TIMES).unwrap_or(default);
    let timeouts = Timeouts {
        tick: get("tick", default.tick),
        election: get("election", default.election),
        heartbeat: get("heartbeat", default.heartbeat),
        node: get("node", default.node),
        lease: get("lease", default.lease),
        fence_margin: get("fence_margin", default.fence_margin),
        round: get("round", default.round),
        policy: get("policy", default.policy),
        trial: get("trial", default.trial),
        call: get("call", default.call),
    };
    if timeouts.heartbeat < timeouts.tick {
        section.fault("heartbeat", "shorter than a tick", "at least `tick`");
    }
    if timeouts.election < timeouts.heartbeat * 3 {
        section.fault(
            "election",
            "shorter than three heartbeats",
            "raise it, or lower `heartbeat`",
        );
    }
    timeouts
}

fn read_masters(sections: Vec<Section<'_>>, tls: bool) -> Vec<(MasterId, MasterInfo)> {
    let mut masters: Vec<(MasterId, MasterInfo)> = Vec::new();
    for mut section in sections {
        let id = section.required("id", "set it", id_of_master);
        let address = section.required("address", "set it", Section::filled);
        if let Some(id) = id
            && masters.iter().any(|(other, _)| other.0 == id)
        {
            section.fault("id", "listed twice", "each master has an id of its own");
        }
        let address = address.and_then(|text| {
            let checked = master_address(&text, tls).map(|()| text);
            section.checked("address", checked)
        });
        if let (Some(id), Some(address)) = (id, address) {
            masters.push((MasterId(id), MasterInfo { address }));
        }
    }
    masters.sort_by_key(|(id, _)| *id);
    masters
}

fn check_masters(config: &Config, top: &Section<'_>) {
    let fault = |what: String, hint: &str| top.fault("masters", what, hint);
    let own = config.masters.iter().find(|(id, _)| *id == config.id);
    if config.join {
        if config.masters.iter().all(|(id, _)| *id == config.id) {
            fault(
                "no other master".to_owned(),
                "list the masters that run, so that this one can answer them",
            );
        }
        return;
    }
    let n = config.masters.len();
    if n.is_multiple_of(2) || n > MAX_MASTERS {
        fault(
            format!("{n} masters"),
            "list 1, 3 or 5 of them; an even number tolerates no more failures",
        );
    }
    match own {
        None => fault(
            format!("master {} is not among them", config.id),
            "list it, or set `join = true` to be added to a running cluster",
        ),
        Some((_, info))
            if !info
                .address
                .ends_with(&format!(":{}", config.listen.port())) =>
        {
            fault(
                format!(
                    "master {} is listed with the address {}",
                    config.id, info.address
                ),
                "give it the port of `listen`",
            )
        }
        Some(_) => {}
    }
}

const EXAMPLE: &str = "give host:port, such as 127.0.0.1:7101";

/// Where to listen: on this host alone without TLS.
fn own_address(text: &str, tls: bool) -> Result<SocketAddr, (String, String)> {
    let mut addresses = text.to_socket_addrs().map_err(|e| {
        (
            format!("`{text}` is not an address: {e}"),
            EXAMPLE.to_owned(),
        )
    })?;
    let address = addresses.next().ok_or((
        format!("`{text}` resolves to no address"),
        EXAMPLE.to_owned(),
    ))?;
    if tls || address.ip().is_loopback() {
        return Ok(address);
    }
    Err(not_loopback(text))
}

/// For programs of this host: others read metrics where the master listens.
fn metrics_address(text: &str) -> Result<SocketAddr, (String, String)> {
    let address = own_address(text, true)?;
    if address.ip().is_loopback() {
        return Ok(address);
    }
    let (what, _) = not_loopback(text);
    let hint = "leave it out: with `tls_dir`, other hosts read https://HOST:PORT/metrics at the address of `listen` (docs/operate/monitoring.md)";
    Err((what, hint.to_owned()))
}

/// Where a master listens: on this host without TLS. Need not be known to this host's name service now.
pub(crate) fn master_address(text: &str, tls: bool) -> Result<(), (String, String)> {
    if !channel::is_address(text) {
        return Err((format!("`{text}` is not an address"), EXAMPLE.to_owned()));
    }
    if tls || channel::is_loopback(text) {
        return Ok(());
    }
    Err(not_loopback(text))
}

fn not_loopback(text: &str) -> (String, String) {
    let what = format!("`{text}` is not a loopback address");
    (what, channel::NEEDS_TLS.to_owned())
}

#[cfg(test)]
mod tests;
