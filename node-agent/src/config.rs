//! The agent's configuration: one TOML file. Unknown keys are faults with the nearest name, and every fault of a file
//! is told at once.
//!
//! `deploy/debian/agent.toml` shows every key with its default.

mod copies;
mod disk;
mod health;
mod host;
mod parse;
mod store;
mod telemetry;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use berth_accounts::Rules;
use berth_config::{Document, Section};
use berth_proto::channel;
use berth_types::Counts;
use berth_types::custom_resources::{BANDWIDTH, SCRATCH};
use berth_types::{Admission, Fault, GpuInfo, MILLI, NodeSpec};

use crate::layout::Layout;
use crate::layout::MAX_SOCKET_PATH;
pub use copies::CopyKeys;
pub use disk::Disk;
pub use health::Health;
pub use host::{Cgroup, Hooks, IsolationKeys, RunAs};
pub use store::StoreKeys;
pub use telemetry::Telemetry;
pub(crate) use telemetry::dialled;

/// Most GPUs of one node; their index is a `u16` and every view carries them.
const MAX_GPUS: usize = 1_024;
/// Most CPUs that a file may claim.
const MAX_CPUS: f64 = 65_536.0;
/// Most directories of forgotten tasks that are kept.
const MAX_TASKS: u64 = 1_000_000;

/// A checked configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// Where it was read.
    pub file: Option<PathBuf>,
    /// `host:port` of the masters.
    pub masters: Vec<String>,
    /// Where everything lies.
    pub data_dir: PathBuf,
    /// Where this node's certificate lies (`ca.pem` and `identity.pem`): connections to masters are authenticated and
    /// encrypted.
    pub tls_dir: Option<PathBuf>,
    /// What the node offers.
    pub node: NodeSpec,
    /// Longest silence towards the leader.
    pub heartbeat: Duration,
    /// For `fence` jobs, until a leader names one.
    pub lease: Duration,
    /// A master that is silent for so long is given up.
    pub silence: Duration,
    /// Directories of forgotten tasks that are kept.
    pub keep_tasks: usize,
    /// How long they are kept.
    pub keep_for: Duration,
    /// A terminal in a task is closed after so long without use.
    pub idle: Duration,
    /// Where metrics are served, if anywhere. Loopback only, unless there is a `tls_dir`.
    pub metrics: Option<SocketAddr>,
    /// How GPUs are read from a driver, if they are.
    pub telemetry: Option<Telemetry>,
    /// Where sysfs is mounted.
    pub sysfs: PathBuf,
    /// How tasks are isolated.
    pub isolation: IsolationKeys,
    /// Programs of the operator.
    pub hooks: Hooks,
    /// Tests before something is used again.
    pub health: Health,
    /// How checkpoints are copied from node to node.
    pub copies: CopyKeys,
    /// Room without which the node takes no new tasks.
    pub disk: Disk,
    /// Most memory of all standbys together; 0 for none.
    pub standby_bytes: u64,
    /// Under which account tasks run.
    pub accounts: RunAs,
    /// Without certificates: masters and other nodes must run under the agent's own account.
    pub private: bool,
    /// From a job's user to an account.
    pub account_rules: Rules,
    /// Images, uploads and datasets.
    pub store: StoreKeys,
}

/// What the host has, for the keys that a file leaves out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Host {
    /// Its name.
    pub name: String,
    /// Its CPUs.
    pub cpus: u32,
    /// Its memory.
    pub mem_bytes: u64,
}

impl Host {
    /// Asks the system.
    pub fn detect() -> Self {
        let line = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
        let kib = line("/proc/meminfo")
            .lines()
            .find_map(|l| {
                l.strip_prefix("MemTotal:")?
                    .trim()
                    .strip_suffix(" kB")?
                    .parse()
                    .ok()
            })
            .unwrap_or(1u64 << 20);
        Self {
            name: line("/proc/sys/kernel/hostname").trim().to_owned(),
            cpus: std::thread::available_parallelism()
                .map_or(1, |n| u32::try_from(n.get()).unwrap_or(1)),
            mem_bytes: kib << 10,
        }
    }
}

impl Config {
    /// Reads and checks a file.
    ///
    /// # Errors
    /// Every fault of it.
    pub fn load(path: &Path, host: &Host) -> Result<Self, Vec<Fault>> {
        let fault = |e: String| vec![Fault::new(path.display().to_string(), e, "")];
        let text = std::fs::read_to_string(path).map_err(|e| fault(e.to_string()))?;
        let config = Self::parse(&text, host)?;
        Ok(Self {
            file: Some(path.to_owned()),
            ..config
        })
    }

    /// Checks a text.
    ///
    /// # Errors
    /// Every fault of it.
    pub fn parse(text: &str, host: &Host) -> Result<Self, Vec<Fault>> {
        let document = Document::parse(text).map_err(|e| {
            vec![Fault::new(
                "file",
                e.to_string().trim(),
                "see the TOML syntax",
            )]
        })?;
        let config = document.read(|root| Some(read(root, host)));
        config.map_err(|faults| faults.into_iter().map(|found| found.fault).collect())
    }
}

fn read(root: &mut Section<'_>, host: &Host) -> Config {
    let from_driver = root.says("gpus", "auto");
    let tls_dir = root.text("tls_dir").map(PathBuf::from);
    let mut node = read_node(root, host, tls_dir.is_some());
    let metrics = telemetry::read_metrics(root, &node.address, tls_dir.is_some());
    node.metrics = telemetry::told_address(metrics, &node.address);
    let masters = read_masters(root, tls_dir.is_some());
    let data_dir = read_data_dir(root);
    let isolation = host::read_isolation(root, &data_dir, host.mem_bytes);
    if node.mem_bytes == host.mem_bytes {
        node.mem_bytes = isolation.offered_mem_bytes(host.mem_bytes);
    }
    let config = Config {
        file: None,
        masters,
        accounts: RunAs::read(root, "accounts"),
        private: root.flag("private").unwrap_or(false),
        account_rules: Rules::read(root),
        store: store::read(root, &data_dir),
        isolation,
        copies: copies::read(root, &data_dir, tls_dir.is_some()),
        data_dir,
        tls_dir,
        standby_bytes: host::read_standby(root, node.mem_bytes),
        node,
        heartbeat: root.duration("heartbeat").unwrap_or(Duration::from_secs(1)),
        lease: root.duration("lease").unwrap_or(Duration::from_secs(8)),
        silence: root
            .duration("silence")
            .unwrap_or(Duration::from_millis(2_500)),
        keep_tasks: root.count("keep_tasks", 0..=MAX_TASKS).unwrap_or(2_000) as usize,
        keep_for: root
            .duration("keep_for")
            .unwrap_or(Duration::from_secs(7 * 24 * 3600)),
        idle: root
            .duration("idle_terminals")
            .unwrap_or(Duration::from_secs(12 * 3600)),
        metrics,
        telemetry: telemetry::read(root, from_driver),
        sysfs: root
            .absolute("sysfs")
            .unwrap_or_else(|| "/sys".into())
            .into(),
        hooks: host::read_hooks(root),
        health: health::read(root),
        disk: disk::read(root),
    };
    if config.heartbeat < Duration::from_millis(10) {
        root.fault("heartbeat", "shorter than 10 ms", "1s is usual");
    }
    if config.silence < config.heartbeat * 2 {
        root.fault(
            "silence",
            "shorter than two heartbeats",
            "2.5 heartbeats are usual",
        );
    }
    config
}

fn read_data_dir(root: &mut Section<'_>) -> PathBuf {
    let hint = "an absolute directory of this agent alone";
    let Some(dir) = root.required("data_dir", hint, Section::text) else {
        return PathBuf::new();
    };
    let path = PathBuf::from(&dir);
    let socket = Layout::new(&path).keeper_socket();
    let length = socket.as_os_str().len();
    if !path.is_absolute() {
        root.fault(
            "data_dir",
            format!("`{dir}` is not absolute"),
            "start with `/`",
        );
    } else if length > MAX_SOCKET_PATH {
        let what = format!("{} would be {length} bytes long", socket.display());
        let hint =
            format!("a Unix socket's path has at most {MAX_SOCKET_PATH}: use a shorter directory");
        root.fault("data_dir", what, &hint);
    }
    path
}

fn read_masters(root: &mut Section<'_>, tls: bool) -> Vec<String> {
    let hint = "give a list such as [\"127.0.0.1:7401\"]";
    let masters = root.required("masters", hint, Section::texts);
    if masters.as_ref().is_some_and(Vec::is_empty) {
        root.fault("masters", "no master", hint);
    }
    let masters = masters.unwrap_or_default();
    for (i, master) in masters.iter().enumerate() {
        let fine = master.rsplit_once(':').is_some_and(|(host, port)| {
            !host.is_empty() && port.parse::<u16>().is_ok_and(|p| p > 0)
        });
        if !fine {
            let what = format!("`{master}` is no `host:port`");
            root.fault(&format!("masters[{i}]"), what, "such as 127.0.0.1:7401");
        } else if !tls && !channel::is_loopback(master) {
            let what = format!("`{master}` is not a loopback address");
            root.fault(&format!("masters[{i}]"), what, channel::NEEDS_TLS);
        }
    }
    masters
}

fn read_node(root: &mut Section<'_>, host: &Host, tls: bool) -> NodeSpec {
    let name = root.text("name").unwrap_or_else(|| host.name.clone());
    if name.is_empty()
        || name.len() > 128
        || name.contains(|c: char| c.is_control() || c == '/' || c == ',')
    {
        root.fault(
            "name",
            format!("`{name}` is no name"),
            "up to 128 letters, digits, `-`, `_` and `.`",
        );
    }
    let address = root.text("address").unwrap_or_else(|| "127.0.0.1".into());
    if !tls && !channel::is_loopback(&address) {
        let what = format!("`{address}` is not a loopback address");
        root.fault("address", what, channel::NEEDS_TLS);
    }
    let (port_first, port_count) = read_ports(root);
    let cpus = root.number("cpus", 0.0..=MAX_CPUS);
    if cpus == Some(0.0) {
        root.fault("cpus", "no CPU", "a number such as 8 or 0.5");
    }
    let mem_bytes = root.bytes_or_count("memory").unwrap_or(host.mem_bytes);
    let gpus = read_gpus(root, &name);
    NodeSpec {
        name,
        address,
        labels: root.named_texts("labels"),
        rack: root.text("rack").unwrap_or_default(),
        millicpu: (cpus.unwrap_or(host.cpus.into()) * f64::from(MILLI)).round() as u32,
        mem_bytes,
        simulated_gpus: !gpus.is_empty(),
        gpus,
        port_first,
        port_count,
        agent_version: env!("CARGO_PKG_VERSION").into(),
        metrics: String::new(),
        admission: Admission {
            only_pods: root.flag("only_pods").unwrap_or(false),
            ..Admission::default()
        },
        counted: read_counted(root),
    }
}

/// `scratch`, `bandwidth` and `[custom_resources]`.
fn read_counted(root: &mut Section<'_>) -> Counts {
    let mut amounts = root.named_counts("custom_resources");
    for name in [SCRATCH, BANDWIDTH] {
        if amounts.contains_key(name) {
            let key = format!("custom_resources.{name}");
            root.fault(
                &key,
                "is no custom resource",
                format!("use the key `{name}`"),
            );
        }
    }
    let gigabits = root.number(BANDWIDTH, 0.0..=1e6).unwrap_or(0.0);
    amounts.insert(BANDWIDTH.into(), (gigabits * 1e3).round() as u64);
    amounts.insert(SCRATCH.into(), root.bytes(SCRATCH).unwrap_or(0));
    Counts::from_iter(amounts)
}

fn read_ports(root: &mut Section<'_>) -> (u16, u16) {
    let text = root.text("ports").unwrap_or_else(|| "20000-20999".into());
    let hint = "a range such as \"20000-20999\", within 1024-65535";
    let ports = parse::ports(&text).map_err(|what| (what, hint.to_owned()));
    root.checked("ports", ports).unwrap_or_default()
}

fn read_gpus(root: &mut Section<'_>, node: &str) -> Vec<GpuInfo> {
    let mut gpus: Vec<GpuInfo> = Vec::new();
    for mut entry in root.tables("gpus") {
        let model = entry.required("model", "such as \"a100\"", Section::filled);
        let mem_bytes = entry.required("memory", "such as \"80GiB\"", Section::bytes_or_count);
        let count = entry.count("count", 0..=MAX_GPUS as u64).unwrap_or(1);
        let nvlink = entry.count("nvlink_group", 0..=u64::from(u16::MAX) / 2);
        let numa = entry.count("numa", 0..=u64::from(u16::MAX)).unwrap_or(0);
        for _ in 0..count {
            let index = gpus.len();
            // Each GPU without NVLink gets a number of its own, far from those that are given.
            let own = u64::from(u16::MAX) - index as u64;
            gpus.push(GpuInfo {
                uuid: format!("SIM-{node}-{index}"),
                model: model.clone().unwrap_or_default(),
                mem_bytes: mem_bytes.unwrap_or(0),
                nvlink_group: u16::try_from(nvlink.unwrap_or(own)).unwrap_or(u16::MAX),
                numa: u16::try_from(numa).unwrap_or(0),
            });
        }
    }
    if gpus.len() > MAX_GPUS {
        let (what, hint) = (
            format!("{} GPUs", gpus.len()),
            format!("at most {MAX_GPUS}"),
        );
        root.fault("gpus", what, hint);
        gpus.truncate(MAX_GPUS);
    }
    gpus
}

#[cfg(test)]
mod tests;
