//! gRPC channels to a master, and checks of addresses.

use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use tonic::transport::{Channel, Endpoint};

/// Pings are also sent while idle, so that every channel recovers after a partition.
pub const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// How long a ping may stay unanswered before the connection counts as dead.
pub const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(4);
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the endpoint that [`connect`] uses, for callers that adjust its settings. Fails if `address` is malformed.
pub fn endpoint(address: &str) -> Result<Endpoint, tonic::transport::Error> {
    let scheme = if is_unix_socket(address) {
        ""
    } else {
        "http://"
    };
    Ok(Endpoint::from_shared(format!("{scheme}{address}"))?
        .connect_timeout(CONNECT_TIMEOUT)
        .tcp_nodelay(true)
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .keep_alive_while_idle(true))
}

/// A channel to the master at `address` (`host:port`). Dials on first use, and again whenever the connection is lost.
/// Must be called within a tokio runtime.
///
/// # Errors
/// If `address` is not a `host:port`.
pub fn connect(address: &str) -> Result<Channel, tonic::transport::Error> {
    Ok(endpoint(address)?.connect_lazy())
}

/// True for `unix:PATH`, a master's Unix socket.
pub fn is_unix_socket(address: &str) -> bool {
    address.starts_with("unix:/")
}

/// The longest DNS name, a colon and a port.
const MAX_ADDRESS_BYTES: usize = 253 + 6;

/// Whether `address` is a well-formed `host:port`. Does not check that it is reachable.
pub fn is_valid_address(address: &str) -> bool {
    let Some((host, port)) = address.rsplit_once(':') else {
        return false;
    };
    let is_host_char = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
    let bracketed = host.strip_prefix('[').and_then(|h| h.strip_suffix(']'));
    let is_valid_host = match bracketed {
        Some(v6) => v6.parse::<Ipv6Addr>().is_ok(),
        None => !host.is_empty() && host.chars().all(is_host_char),
    };
    // `parse` accepts a leading plus sign.
    let is_valid_port = !port.starts_with('+') && matches!(port.parse::<u16>(), Ok(1..));
    address.len() <= MAX_ADDRESS_BYTES
        && is_valid_host
        && is_valid_port
        && endpoint(address).is_ok()
}

/// The hint for a non-loopback address that is used without TLS.
pub const NEEDS_TLS_HINT: &str = "other hosts need certificates: set `tls_dir` to the directory that `berth init` or `berth join` made (docs/operate/security.md), or use 127.0.0.1, [::1] or localhost";

/// Whether `address` is a loopback address, so that its traffic never leaves this host.
pub fn is_loopback(address: &str) -> bool {
    let is_local = |host: &str| {
        let ip = host.parse::<IpAddr>();
        host == "localhost" || ip.is_ok_and(|ip| ip.is_loopback())
    };
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    // An IPv6 address without brackets has no port.
    is_local(address) || is_local(host.trim_start_matches('[').trim_end_matches(']'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_valid_addresses_are_accepted() {
        for good in [
            "127.0.0.1:7101",
            "[::1]:1",
            "localhost:65535",
            "m-1.rack_2.example:7101",
        ] {
            assert!(is_valid_address(good), "{good}");
        }
        for bad in [
            "",
            ":",
            ":1",
            "host",
            "host:",
            "host:0",
            "host:65536",
            "host:-1",
            "host:+1",
            "http://host:1",
            "u@host:1",
            "host/path:1",
            "host?:1",
            "ho st:1",
            "::1:1",
            "[::1:1",
            "[nine]:1",
            "h\n:1",
            "hôte:1",
        ] {
            assert!(!is_valid_address(bad), "{bad}");
        }
        // One byte more than `MAX_ADDRESS_BYTES`.
        assert!(!is_valid_address(&format!("{}:1", "h".repeat(258))));
    }

    #[test]
    fn only_local_addresses_are_loopback() {
        for local in [
            "127.0.0.1:1",
            "127.9.9.9:1",
            "[::1]:1",
            "localhost:1",
            "::1",
            "127.0.0.1",
        ] {
            assert!(is_loopback(local), "{local}");
        }
        for remote in [
            "0.0.0.0:1",
            "10.0.0.1:1",
            "[::]:1",
            "localhost.example:1",
            "127.0.0.1.example:1",
            "",
        ] {
            assert!(!is_loopback(remote), "{remote}");
        }
    }
}
