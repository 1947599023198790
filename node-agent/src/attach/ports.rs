//! Ports that a job's processes listen on.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;

use berth_proto::v1::PipeError;
use berth_types::JobId;

use crate::attach::steps::Refusal;
use crate::keeper::orphans::processes_of;

/// State of a socket that listens, in `/proc/net/tcp`.
const LISTENS: &str = "0A";
/// Most ports that are named.
const MAX_NAMED: usize = 10;

/// Where a process of the job listens on this port. Nobody gets at the ports of others this way.
pub(crate) fn find(
    job: JobId,
    uid: Option<u32>,
    port: u16,
    tasks_dir: &Path,
) -> Result<SocketAddr, Refusal> {
    let listening = of_job(job, uid, tasks_dir);
    if let Some(address) = listening.iter().find(|address| address.port() == port) {
        let ip = match address.ip() {
            IpAddr::V4(ip) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
            IpAddr::V6(ip) if ip.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
            ip => ip,
        };
        return Ok(SocketAddr::new(ip, port));
    }
    let ports: BTreeSet<u16> = listening.iter().map(SocketAddr::port).collect();
    let ports: Vec<String> = ports.iter().take(MAX_NAMED).map(u16::to_string).collect();
    let others = match ports.is_empty() {
        true => "it listens on none yet".to_owned(),
        false => format!("it listens on {}", ports.join(", ")),
    };
    let text = format!("job {job} does not listen on port {port} on this node; {others}");
    Err(Refusal::new(PipeError::NotFound, text))
}

/// Where the processes of a job listen.
pub(super) fn of_job(job: JobId, uid: Option<u32>, tasks_dir: &Path) -> Vec<SocketAddr> {
    let own: BTreeSet<u64> = processes_of(job, uid, tasks_dir)
        .flat_map(sockets_of)
        .collect();
    let listening = listening()
        .into_iter()
        .filter(|(socket, _)| own.contains(socket));
    listening.map(|(_, address)| address).collect()
}

/// The numbers of a process's sockets.
fn sockets_of(pid: u32) -> Vec<u64> {
    let files = std::fs::read_dir(format!("/proc/{pid}/fd"))
        .into_iter()
        .flatten();
    let number = |file: std::fs::DirEntry| {
        let link = std::fs::read_link(file.path()).ok()?;
        let number = link.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?;
        number.parse().ok()
    };
    files.flatten().filter_map(number).collect()
}

/// All sockets of this machine that listen, by their numbers.
fn listening() -> BTreeMap<u64, SocketAddr> {
    let tables = ["/proc/net/tcp", "/proc/net/tcp6"];
    let texts = tables.map(|table| std::fs::read_to_string(table).unwrap_or_default());
    texts
        .iter()
        .flat_map(|text| text.lines().skip(1))
        .filter_map(row)
        .collect()
}

fn row(line: &str) -> Option<(u64, SocketAddr)> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let (local, state, socket) = (fields.get(1)?, fields.get(3)?, fields.get(9)?);
    let (ip, port) = local.split_once(':').filter(|_| *state == LISTENS)?;
    let port = u16::from_str_radix(port, 16).ok()?;
    // Words of 32 bits as this machine has them in memory.
    let words = ip.as_bytes().chunks(8).map(|word| {
        let word = u32::from_str_radix(std::str::from_utf8(word).ok()?, 16).ok()?;
        Some(word.to_ne_bytes())
    });
    let bytes = words.collect::<Option<Vec<[u8; 4]>>>()?.concat();
    let ip = match <[u8; 4]>::try_from(bytes.as_slice()) {
        Ok(v4) => IpAddr::from(v4),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(bytes.as_slice()).ok()?),
    };
    Some((socket.parse().ok()?, SocketAddr::new(ip, port)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_of_the_kernel_are_read() {
        let line = "   0: 0100007F:1F90 00000000:0000 0A 00000000:00000000 00:00000000 00000000  1000 0 4711 1 0 100 0 0 10 0";
        let (socket, address) = row(line).unwrap();
        assert_eq!(
            (socket, address.to_string().as_str()),
            (4711, "127.0.0.1:8080")
        );
        let line = "   1: 00000000000000000000000001000000:0016 00000000000000000000000000000000:0000 0A 00000000:00000000 00:00000000 00000000 0 0 12 1 0 100 0 0 10 0";
        assert_eq!(row(line).unwrap().1.to_string(), "[::1]:22");
        assert!(row(&line.replace(" 0A ", " 01 ")).is_none(), "connected");
    }
}
