//! Keys of telemetry and metrics.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use berth_config::Section;
use berth_proto::channel;

/// Where metrics are served if a file says nothing. 9400 is dcgm-exporter's.
const PORT: u16 = 7602;
/// More often than this costs more than it tells.
const LEAST_INTERVAL: Duration = Duration::from_millis(10);
/// A probe shows that it lives once a second at least, and more often where it reads more often.
const LEAST_DEADLINE: Duration = Duration::from_millis(2_500);
/// Some calls wait on purpose, for half of this.
const LEAST_DEADLINE_EVER: Duration = Duration::from_secs(1);

/// How GPUs are read from a driver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Telemetry {
    /// Time between two readings of a GPU.
    pub interval: Duration,
    /// A call that takes longer hangs.
    pub deadline: Duration,
    /// The library; where the system finds it if absent.
    pub library: Option<PathBuf>,
    /// Where the host's file system is mounted, to find the library in.
    pub host_root: PathBuf,
}

/// `[telemetry]`, which only GPUs from a driver need.
pub(super) fn read(root: &mut Section<'_>, from_driver: bool) -> Option<Telemetry> {
    let mut table = root.table("telemetry");
    let telemetry = Telemetry {
        interval: table.duration("interval").unwrap_or(Duration::from_secs(1)),
        deadline: table.duration("deadline").unwrap_or(Duration::from_secs(5)),
        library: table.text("library").map(PathBuf::from),
        host_root: (table.absolute("host_root")).map_or_else(|| "/".into(), PathBuf::from),
    };
    if telemetry.interval < LEAST_INTERVAL {
        table.fault("interval", "shorter than 10 ms", "1s is usual");
    }
    let least = (telemetry.interval * 10).clamp(LEAST_DEADLINE_EVER, LEAST_DEADLINE);
    if telemetry.deadline < least {
        let what = format!("shorter than {}", humantime::format_duration(least));
        table.fault("deadline", what, "5s is usual");
    }
    if telemetry
        .library
        .as_ref()
        .is_some_and(|path| !path.is_absolute())
    {
        table.fault("library", "is not absolute", "start with `/`");
    }
    from_driver.then_some(telemetry)
}

/// `address` is where other nodes reach this one. With certificates, and if that is not this host alone, metrics are served to other
/// hosts, too.
pub(super) fn read_metrics(root: &mut Section<'_>, address: &str, tls: bool) -> Option<SocketAddr> {
    let text = root.text("metrics");
    if text.as_deref() == Some("off") {
        return None;
    }
    let ip = match tls && !channel::is_loopback(address) {
        true if address.parse::<Ipv6Addr>().is_ok() => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
        true => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
        false => IpAddr::V4(Ipv4Addr::LOCALHOST),
    };
    let Some(text) = text else {
        return Some(SocketAddr::from((ip, PORT)));
    };
    let parsed = match text.parse::<SocketAddr>() {
        Ok(address) if tls || address.ip().is_loopback() => Ok(address),
        Ok(_) => {
            let what = format!("`{text}` is not a loopback address");
            Err((what, channel::NEEDS_TLS.to_owned()))
        }
        Err(_) => {
            let what = format!("`{text}` is no address with a port");
            Err((what, "such as \"127.0.0.1:7602\", or \"off\"".to_owned()))
        }
    };
    root.checked("metrics", parsed)
}

/// Where others read the metrics of a node that they reach at `host`; empty if nowhere.
pub(super) fn told_address(metrics: Option<SocketAddr>, host: &str) -> String {
    match metrics {
        Some(at) if at.ip().is_unspecified() => dialled(host, at.port()),
        Some(at) if !at.ip().is_loopback() || channel::is_loopback(host) => at.to_string(),
        _ => String::new(),
    }
}

/// How others dial a port of this host.
pub(crate) fn dialled(host: &str, port: u16) -> String {
    match host.parse::<Ipv6Addr>() {
        Ok(host) => format!("[{host}]:{port}"),
        Err(_) => format!("{host}:{port}"),
    }
}
