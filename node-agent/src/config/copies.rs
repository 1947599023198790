//! The `[copies]` section: checkpoint replication between nodes.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use berth_config::ConfigSection;
use berth_proto::channel;

/// A tenth of a 10 Gbit/s link: training keeps the rest.
const DEFAULT_BANDWIDTH: u64 = 100 << 20;
/// Any slower, and copying a typical checkpoint outlasts the checkpoint interval.
const MIN_BANDWIDTH: u64 = 64 << 10;
/// Enough for logs and other task output.
const DEFAULT_RESERVE_BYTES: u64 = 10 << 30;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CopyConfig {
    /// Address that other agents fetch from; `None` disables serving. Port 0 picks a free port.
    pub listen: Option<SocketAddr>,
    pub dir: PathBuf,
    /// Rate limit for copying, in bytes per second.
    pub bandwidth: u64,
    /// Disk space that copies must leave free, in bytes.
    pub reserve: u64,
}

pub(super) fn read(root: &mut ConfigSection<'_>, data_dir: &Path, tls: bool) -> CopyConfig {
    let mut table = root.table("copies");
    let is_off = table.take_if_equals("listen", "off");
    // Without TLS, peers cannot be authenticated, so only this host may connect.
    let ip = if tls {
        Ipv4Addr::UNSPECIFIED
    } else {
        Ipv4Addr::LOCALHOST
    };
    let mut listen = SocketAddr::new(IpAddr::V4(ip), 0);
    if let Some(text) = table.text("listen") {
        match text.parse() {
            Ok(address) => listen = address,
            Err(_) => {
                let message = format!("`{text}` is not an IP address with a port");
                table.add_error("listen", message, "such as \"0.0.0.0:7601\", or \"off\"");
            }
        }
    }
    if !tls && !listen.ip().is_loopback() {
        let message = format!("`{listen}` is not a loopback address");
        table.add_error("listen", message, channel::NEEDS_TLS_HINT);
    }

    let dir = table.text("dir").map(PathBuf::from);
    if dir.as_ref().is_some_and(|dir| !dir.is_absolute()) {
        table.add_error("dir", "is not absolute", "start with `/`");
    }
    let bandwidth = table
        .bytes_or_count("bandwidth")
        .unwrap_or(DEFAULT_BANDWIDTH);
    if bandwidth < MIN_BANDWIDTH {
        let message = "less than 64 KiB a second";
        table.add_error("bandwidth", message, "100MiB is usual");
    }
    let reserve = table
        .bytes_or_count("reserve")
        .unwrap_or(DEFAULT_RESERVE_BYTES);
    CopyConfig {
        listen: (!is_off).then_some(listen),
        dir: dir.unwrap_or_else(|| data_dir.join("copies")),
        bandwidth,
        reserve,
    }
}
