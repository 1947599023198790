//! Ports that a job's processes listen on.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirEntry};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;

use berth_proto::v1::PipeError;
use berth_types::JobId;

use crate::attach::steps::AttachError;
use crate::keeper::orphans::job_processes;

/// The listening state, as `/proc/net/tcp` encodes it.
const TCP_LISTEN: &str = "0A";
const MAX_PORTS_IN_ERROR: usize = 10;

/// Returns the address at which the job listens on `port`. Only the job's own sockets match, so other users' ports
/// cannot be reached.
pub(crate) fn find_listener(
    job: JobId,
    uid: Option<u32>,
    port: u16,
    tasks_dir: &Path,
) -> Result<SocketAddr, AttachError> {
    let listening = job_listeners(job, uid, tasks_dir);
    if let Some(address) = listening.iter().find(|address| address.port() == port) {
        let ip = match address.ip() {
            IpAddr::V4(ip) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
            IpAddr::V6(ip) if ip.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
            ip => ip,
        };
        return Ok(SocketAddr::new(ip, port));
    }

    let ports: BTreeSet<u16> = listening.iter().map(SocketAddr::port).collect();
    let shown: Vec<String> = ports
        .iter()
        .take(MAX_PORTS_IN_ERROR)
        .map(u16::to_string)
        .collect();
    let others = if shown.is_empty() {
        "it listens on none yet".to_owned()
    } else {
        format!("it listens on {}", shown.join(", "))
    };
    let text = format!("job {job} does not listen on port {port} on this node; {others}");
    Err(AttachError::new(PipeError::NotFound, text))
}

pub(super) fn job_listeners(job: JobId, uid: Option<u32>, tasks_dir: &Path) -> Vec<SocketAddr> {
    let inodes: BTreeSet<u64> = job_processes(job, uid, tasks_dir)
        .flat_map(socket_inodes)
        .collect();
    let mut listening = listening_sockets();
    listening.retain(|inode, _| inodes.contains(inode));
    listening.into_values().collect()
}

fn socket_inodes(pid: u32) -> Vec<u64> {
    let Ok(files) = fs::read_dir(format!("/proc/{pid}/fd")) else {
        return Vec::new();
    };
    let inode = |file: DirEntry| {
        let link = fs::read_link(file.path()).ok()?;
        let inode = link.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?;
        inode.parse().ok()
    };
    files.flatten().filter_map(inode).collect()
}

/// All listening TCP sockets of this machine, by inode.
fn listening_sockets() -> BTreeMap<u64, SocketAddr> {
    let mut sockets = BTreeMap::new();
    for table in ["/proc/net/tcp", "/proc/net/tcp6"] {
        let text = fs::read_to_string(table).unwrap_or_default();
        sockets.extend(text.lines().skip(1).filter_map(parse_row));
    }
    sockets
}

/// Returns the inode and address in a row of `/proc/net/tcp` or `tcp6`, if the socket is listening.
fn parse_row(line: &str) -> Option<(u64, SocketAddr)> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let local = fields.get(1)?;
    let state = fields.get(3)?;
    let inode = fields.get(9)?;
    if *state != TCP_LISTEN {
        return None;
    }
    let (hex_ip, hex_port) = local.split_once(':')?;
    let port = u16::from_str_radix(hex_port, 16).ok()?;
    // The address is printed as 32-bit words in native byte order.
    let mut bytes: Vec<u8> = Vec::new();
    for digits in hex_ip.as_bytes().chunks(8) {
        let word = u32::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok()?;
        bytes.extend(word.to_ne_bytes());
    }
    let ip = match <[u8; 4]>::try_from(bytes.as_slice()) {
        Ok(v4) => IpAddr::from(v4),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(bytes.as_slice()).ok()?),
    };
    Some((inode.parse().ok()?, SocketAddr::new(ip, port)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_net_tcp_rows_are_parsed() {
        let line = "   0: 0100007F:1F90 00000000:0000 0A 00000000:00000000 00:00000000 00000000  1000 0 4711 1 0 100 0 0 10 0";
        let (inode, address) = parse_row(line).unwrap();
        assert_eq!(inode, 4711);
        assert_eq!(address.to_string(), "127.0.0.1:8080");

        let line = "   1: 00000000000000000000000001000000:0016 00000000000000000000000000000000:0000 0A 00000000:00000000 00:00000000 00000000 0 0 12 1 0 100 0 0 10 0";
        let (_, address) = parse_row(line).unwrap();
        assert_eq!(address.to_string(), "[::1]:22");

        let established = line.replace(" 0A ", " 01 ");
        assert_eq!(parse_row(&established), None);
    }
}
