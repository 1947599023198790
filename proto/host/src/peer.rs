//! Who is at the other end of a TCP connection within this host: what `SO_PEERCRED` says of a Unix socket.
//!
//! Only a socket that a process holds open counts. For one that is closed, or not accepted yet, the kernel names uid 0.

use std::io;
use std::net::{IpAddr, SocketAddr};

use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink, recv, send, socket_with,
};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST: u16 = 1;
const IPPROTO_TCP: u8 = 6;
const ESTABLISHED: u8 = 1;
/// `nlmsghdr` and `inet_diag_req_v2`, see sock_diag(7).
const REQUEST_BYTES: u32 = 16 + 56;
/// Where state, uid and inode stand in `nlmsghdr` and `inet_diag_msg`.
const STATE_AT: usize = 17;
const UID_AT: usize = 80;
const INODE_AT: usize = 84;

/// The user id of whoever has the socket at `theirs` that is connected to `ours`.
pub fn peer_uid(ours: SocketAddr, theirs: SocketAddr) -> Option<u32> {
    // The tables take milliseconds to read, but not every kernel has the quick way.
    by_netlink(ours, theirs).unwrap_or_else(|_| by_tables(ours, theirs))
}

fn octets(ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) => ip.octets().into(),
        IpAddr::V6(ip) => ip.octets().into(),
    }
}

fn by_netlink(ours: SocketAddr, theirs: SocketAddr) -> io::Result<Option<u32>> {
    let family = if theirs.is_ipv4() {
        AddressFamily::INET
    } else {
        AddressFamily::INET6
    };
    let mut request = Vec::from(REQUEST_BYTES.to_ne_bytes());
    request.extend(
        [SOCK_DIAG_BY_FAMILY, NLM_F_REQUEST]
            .map(u16::to_ne_bytes)
            .concat(),
    );
    request.extend([0; 8]);
    request.extend([family.as_raw() as u8, IPPROTO_TCP, 0, 0]);
    request.extend((1u32 << ESTABLISHED).to_ne_bytes());
    request.extend([theirs.port(), ours.port()].map(u16::to_be_bytes).concat());
    for end in [theirs, ours] {
        request.extend(
            octets(end.ip())
                .into_iter()
                .chain(std::iter::repeat(0))
                .take(16),
        );
    }
    // Any interface, and no cookie.
    request.extend([0, u32::MAX, u32::MAX].map(u32::to_ne_bytes).concat());
    let kernel = socket_with(
        AddressFamily::NETLINK,
        SocketType::DGRAM,
        SocketFlags::CLOEXEC,
        Some(netlink::SOCK_DIAG),
    )?;
    send(&kernel, &request, SendFlags::empty())?;
    let mut answer = [0; 512];
    recv(&kernel, &mut answer, RecvFlags::DONTWAIT)?;
    if answer[4..6] != SOCK_DIAG_BY_FAMILY.to_ne_bytes() {
        return Err(io::ErrorKind::Unsupported.into());
    }
    let number = |at: usize| u32::from_ne_bytes(std::array::from_fn(|i| answer[at + i]));
    Ok((answer[STATE_AT] == ESTABLISHED && number(INODE_AT) != 0).then(|| number(UID_AT)))
}

fn by_tables(ours: SocketAddr, theirs: SocketAddr) -> Option<u32> {
    ["tcp", "tcp6"].into_iter().find_map(|table| {
        let written = |end: SocketAddr| {
            let bytes = octets(match end.ip() {
                IpAddr::V4(ip) if table == "tcp6" => ip.to_ipv6_mapped().into(),
                ip => ip,
            });
            let words = bytes
                .as_chunks()
                .0
                .iter()
                .map(|word| format!("{:08X}", u32::from_ne_bytes(*word)));
            format!("{}:{:04X}", words.collect::<String>(), end.port())
        };
        let wanted = format!(": {} {} {ESTABLISHED:02X} ", written(theirs), written(ours));
        let text = std::fs::read_to_string(format!("/proc/self/net/{table}")).ok()?;
        let fields: Vec<&str> = text
            .lines()
            .find(|line| line.contains(&wanted))?
            .split_whitespace()
            .collect();
        (*fields.get(9)? != "0").then(|| fields[7].parse().ok())?
    })
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn an_open_socket_has_an_owner_and_a_closed_one_has_none() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let ours = listener.local_addr().unwrap();
        let client = TcpStream::connect(ours).unwrap();
        let (_accepted, theirs) = listener.accept().unwrap();
        let both = || [peer_uid(ours, theirs), by_tables(ours, theirs)];
        assert_eq!(both(), [Some(rustix::process::geteuid().as_raw()); 2]);
        drop(client);
        assert_eq!(both(), [None; 2]);
    }
}
