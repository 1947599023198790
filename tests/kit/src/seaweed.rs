//! A real S3 server on loopback: SeaweedFS.

use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use crate::wait;

pub const ACCESS_KEY_ID: &str = "dummy-access-key-id";
pub const SECRET_ACCESS_KEY: &str = "dummy-secret-access-key";
pub const REGION: &str = "us-east-1";
/// Exists from the start.
pub const BUCKET: &str = "berth-test";

/// Each server takes a block of ports between those of test clusters and the ephemeral ones.
const PORTS: std::ops::Range<u16> = 31_100..32_700;
const PORT_FLAGS: [&str; 8] = [
    "s3.port",
    "filer.port",
    "master.port",
    "volume.port",
    "s3.port.grpc",
    "filer.port.grpc",
    "master.port.grpc",
    "volume.port.grpc",
];
const FLAGS: [&str; 12] = [
    "-dir=.",
    "-ip=127.0.0.1",
    "-ip.bind=127.0.0.1",
    "-master.peers=none",
    "-master.telemetry=false",
    "-master.volumeSizeLimitMB=1024",
    "-volume.max=100",
    "-volume.minFreeSpace=100MiB",
    "-filer.localSocket=filer.sock",
    "-s3",
    "-s3.port.iceberg=0",
    "-s3.localSocket=s3.sock",
];

/// Killed when dropped.
#[derive(Debug)]
pub struct SeaweedFs {
    process: Child,
    s3: SocketAddr,
    filer: SocketAddr,
    _claim: PortBlock,
}

impl SeaweedFs {
    /// Starts `weed`, from `BERTH_WEED` or the `PATH`, with its data and log in `dir`. Takes about 16 seconds.
    ///
    /// # Panics
    /// If it is missing or does not become ready.
    pub fn start(dir: &Path) -> Self {
        let dir = dir.join("seaweedfs");
        let mut server = Self::spawn(&dir)
            .expect("`weed` should be on the PATH or in BERTH_WEED, as under `make test-storage`");
        let log = || std::fs::read_to_string(dir.join("log")).unwrap_or_default();
        let ready = wait::until_blocking("SeaweedFS starts", || {
            assert!(
                matches!(server.process.try_wait(), Ok(None)),
                "SeaweedFS has ended: {}",
                log()
            );
            // After its very first write, it stalls all others until it has run for 15 seconds.
            let second_write = format!("PUT /ready?collection={BUCKET}");
            let is_ready = succeeds(server.s3, "GET /status", "")
                && succeeds(server.filer, "PUT /ready", "yes")
                && succeeds(server.filer, &second_write, "yes");
            is_ready.then_some(())
        });
        assert!(ready.is_ok(), "SeaweedFS is not ready: {}", log());
        server.create_bucket(BUCKET);
        server
    }

    fn spawn(dir: &Path) -> io::Result<Self> {
        std::fs::create_dir_all(dir)?;
        let claim = claim_ports();
        let first_port = claim.first;
        let log = File::create(dir.join("log"))?;
        let mut command = Command::new(std::env::var_os("BERTH_WEED").unwrap_or("weed".into()));
        command.args(["-logtostderr=true", "server"]).args(FLAGS);
        for (flag, port) in PORT_FLAGS.iter().zip(first_port..) {
            command.arg(format!("-{flag}={port}"));
        }
        command
            .current_dir(dir)
            .env_clear()
            .env("PATH", std::env::var_os("PATH").unwrap_or_default())
            .env("HOME", dir)
            .env("TMPDIR", dir)
            .env("AWS_ACCESS_KEY_ID", ACCESS_KEY_ID)
            .env("AWS_SECRET_ACCESS_KEY", SECRET_ACCESS_KEY)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .process_group(0);
        Ok(Self {
            process: command.spawn()?,
            s3: loopback(first_port),
            filer: loopback(first_port + 1),
            _claim: claim,
        })
    }

    pub fn address(&self) -> SocketAddr {
        self.s3
    }

    pub fn endpoint(&self) -> String {
        format!("http://{}", self.s3)
    }

    pub fn create_bucket(&self, name: &str) {
        // The filer needs no signature.
        let create = || succeeds(self.filer, &format!("POST /buckets/{name}/"), "").then_some(());
        wait::until_blocking("the bucket is created", create).expect("the filer should answer");
    }
}

impl Drop for SeaweedFs {
    fn drop(&mut self) {
        // It takes many seconds to heed SIGTERM.
        let _ = self.process.kill();
        let _ = self.process.wait();
        // No flag moves these sockets.
        for (flag, port) in PORT_FLAGS.iter().zip(self.s3.port()..) {
            if let Some(service) = flag.strip_suffix(".port.grpc") {
                let _ = std::fs::remove_file(format!("/tmp/seaweedfs-{service}-grpc-{port}.sock"));
            }
        }
    }
}

fn loopback(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

#[derive(Debug)]
struct PortBlock {
    first: u16,
    _lock: File,
}

/// SeaweedFS names sockets in /tmp after its ports, so servers in other network namespaces must keep off them too.
fn claim_ports() -> PortBlock {
    for first in PORTS.step_by(PORT_FLAGS.len()) {
        if let Ok(lock) = File::create(format!("/tmp/berth-test-seaweedfs-{first}.lock"))
            && lock.try_lock().is_ok()
            && (first..)
                .take(PORT_FLAGS.len())
                .all(|port| TcpListener::bind(loopback(port)).is_ok())
        {
            return PortBlock { first, _lock: lock };
        }
    }
    panic!("no free ports in {PORTS:?}");
}

/// True also if the thing to create exists. Reads only the status, since SeaweedFS can be slow to hang up.
fn succeeds(address: SocketAddr, request: &str, body: &str) -> bool {
    let length = body.len();
    let request =
        format!("{request} HTTP/1.0\r\nHost: {address}\r\nContent-Length: {length}\r\n\r\n{body}");
    let exchange = || -> io::Result<bool> {
        let mut stream = TcpStream::connect(address)?;
        stream.set_read_timeout(Some(Duration::from_secs(3)))?;
        stream.write_all(request.as_bytes())?;
        let mut status = [0; "HTTP/1.0 200".len()];
        stream.read_exact(&mut status)?;
        Ok(status.starts_with(b"HTTP/1.0 2") || status.ends_with(b"409"))
    };
    exchange().unwrap_or(false)
}
