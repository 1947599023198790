//! The `[telemetry]` section and the `metrics` key.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use berth_config::ConfigSection;
use berth_proto::channel;

/// Not 9400, which dcgm-exporter uses.
const DEFAULT_METRICS_PORT: u16 = 7602;
const DEFAULT_INTERVAL: Duration = Duration::from_secs(1);
const DEFAULT_DEADLINE: Duration = Duration::from_secs(5);
/// Faster sampling is not worth its cost.
const MIN_INTERVAL: Duration = Duration::from_millis(10);
/// A probe signals liveness at least once a second. With a short sampling interval it does so more often, and the
/// deadline may be lower than this.
const MIN_DEADLINE: Duration = Duration::from_millis(2_500);
/// Some driver calls deliberately block for half of this time.
const ABSOLUTE_MIN_DEADLINE: Duration = Duration::from_secs(1);

/// How GPUs are read from a driver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TelemetryConfig {
    /// Time between two readings of a GPU.
    pub interval: Duration,
    /// A driver call that takes longer is considered hung.
    pub deadline: Duration,
    /// Path of the driver's library; `None` uses the system's search path.
    pub library: Option<PathBuf>,
    /// Where the host's file system is mounted, to find the library in.
    pub host_root: PathBuf,
}

/// Validates `[telemetry]`, and returns it only if GPUs are discovered from a driver.
pub(super) fn read(root: &mut ConfigSection<'_>, from_driver: bool) -> Option<TelemetryConfig> {
    let mut table = root.table("telemetry");
    let telemetry = TelemetryConfig {
        interval: table.duration("interval").unwrap_or(DEFAULT_INTERVAL),
        deadline: table.duration("deadline").unwrap_or(DEFAULT_DEADLINE),
        library: table.text("library").map(PathBuf::from),
        host_root: table
            .absolute_path("host_root")
            .map_or_else(|| "/".into(), PathBuf::from),
    };
    if telemetry.interval < MIN_INTERVAL {
        table.add_error("interval", "shorter than 10 ms", "1s is usual");
    }
    let min_deadline = (telemetry.interval * 10).clamp(ABSOLUTE_MIN_DEADLINE, MIN_DEADLINE);
    if telemetry.deadline < min_deadline {
        let message = format!("shorter than {}", humantime::format_duration(min_deadline));
        table.add_error("deadline", message, "5s is usual");
    }
    if let Some(library) = &telemetry.library
        && !library.is_absolute()
    {
        table.add_error("library", "is not absolute", "start with `/`");
    }
    from_driver.then_some(telemetry)
}

/// Reads the metrics listen address. The default is all interfaces if TLS is on and the node's `address` is not
/// loopback, and loopback otherwise.
pub(super) fn read_metrics(
    root: &mut ConfigSection<'_>,
    address: &str,
    tls: bool,
) -> Option<SocketAddr> {
    let Some(text) = root.text("metrics") else {
        let ip = if !tls || channel::is_loopback(address) {
            IpAddr::V4(Ipv4Addr::LOCALHOST)
        } else if address.parse::<Ipv6Addr>().is_ok() {
            IpAddr::V6(Ipv6Addr::UNSPECIFIED)
        } else {
            IpAddr::V4(Ipv4Addr::UNSPECIFIED)
        };
        return Some(SocketAddr::from((ip, DEFAULT_METRICS_PORT)));
    };
    if text == "off" {
        return None;
    }
    let parsed = match text.parse::<SocketAddr>() {
        Ok(listen) if tls || listen.ip().is_loopback() => Ok(listen),
        Ok(_) => {
            let message = format!("`{text}` is not a loopback address");
            Err((message, channel::NEEDS_TLS_HINT.to_owned()))
        }
        Err(_) => {
            let message = format!("`{text}` is not an address with a port");
            Err((message, "such as \"127.0.0.1:7602\", or \"off\"".to_owned()))
        }
    };
    root.ok_or_report("metrics", parsed)
}

/// The address at which others can scrape a node that they reach at `host`; empty if they cannot.
pub(super) fn advertised_address(metrics: Option<SocketAddr>, host: &str) -> String {
    match metrics {
        Some(addr) if addr.ip().is_unspecified() => join_host_port(host, addr.port()),
        Some(addr) if !addr.ip().is_loopback() || channel::is_loopback(host) => addr.to_string(),
        _ => String::new(),
    }
}

/// Formats `host:port`, with brackets around an IPv6 address.
pub(crate) fn join_host_port(host: &str, port: u16) -> String {
    match host.parse::<Ipv6Addr>() {
        Ok(host) => format!("[{host}]:{port}"),
        Err(_) => format!("{host}:{port}"),
    }
}
