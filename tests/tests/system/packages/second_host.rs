//! A TLS cluster across two hosts: the master on one, and an agent and users on the other.
//!
//! The hosts are network namespaces.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use berth_tests::binaries::TestBinaries;
use berth_tests::process::DaemonProcess;
use berth_tests::scratch::ScratchDir;

use crate::harness::{NOT_FOUND, NOT_PERMITTED, TlsMode, USAGE, block_until};

const PORT: u16 = 7600;
const MASTER_HOST: usize = 0;
const NODE_HOST: usize = 1;
const HOST_ADDRESSES: [&str; 2] = ["10.203.0.1", "10.203.0.2"];

struct HostPair {
    namespaces: [String; 2],
}

fn ip(arguments: &str) -> Result<(), String> {
    let output = Command::new("ip").args(arguments.split(' ')).output();
    match output {
        Ok(output) if output.status.success() => Ok(()),
        Ok(output) => Err(format!(
            "ip {arguments}: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        )),
        Err(error) => Err(format!("ip: {error}")),
    }
}

impl HostPair {
    /// Creates two namespaces joined by a veth pair, with no link to the outside.
    fn new() -> Self {
        let pid = std::process::id();
        let hosts = Self {
            namespaces: [format!("berth-{pid}-a"), format!("berth-{pid}-b")],
        };
        let connected = hosts.connect();
        connected.expect("network namespaces need root and iproute2");
        hosts
    }

    fn connect(&self) -> Result<(), String> {
        let [a, b] = &self.namespaces;
        ip(&format!("netns add {a}"))?;
        ip(&format!("netns add {b}"))?;
        ip(&format!(
            "link add veth0 netns {a} type veth peer name veth0 netns {b}"
        ))?;
        for (name, address) in self.namespaces.iter().zip(HOST_ADDRESSES) {
            ip(&format!("-n {name} address add {address}/24 dev veth0"))?;
            ip(&format!("-n {name} link set lo up"))?;
            ip(&format!("-n {name} link set veth0 up"))?;
        }
        Ok(())
    }

    /// Builds a command that runs on `MASTER_HOST` or `NODE_HOST`.
    fn command(&self, host: usize, binary: &Path) -> Command {
        let mut command = Command::new("ip");
        command
            .args(["netns", "exec", &self.namespaces[host]])
            .arg(binary);
        command
    }
}

impl Drop for HostPair {
    fn drop(&mut self) {
        for name in &self.namespaces {
            let _ = ip(&format!("netns delete {name}"));
        }
    }
}

struct TwoHostCluster {
    hosts: HostPair,
    binaries: TestBinaries,
    scratch: ScratchDir,
}

impl TwoHostCluster {
    fn path(&self, name: &str) -> PathBuf {
        self.scratch.path().join(name)
    }

    fn master_address(&self) -> String {
        format!("{}:{PORT}", HOST_ADDRESSES[MASTER_HOST])
    }

    /// Builds a `berth` command on `host`, for the user whose home directory is named `home`.
    fn berth(&self, host: usize, home: &str) -> Command {
        let home = self.path(home);
        std::fs::create_dir_all(&home).unwrap();
        let mut command = self.hosts.command(host, &self.binaries.berth);
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("BERTH_") {
                command.env_remove(name);
            }
        }
        command.env_remove("XDG_CONFIG_HOME").env("HOME", home);
        command.stdin(Stdio::null());
        command
    }

    /// Starts a daemon that reads `NAME.toml` and logs to `NAME.log`.
    fn start_daemon(&self, host: usize, binary: &Path, name: &str) -> DaemonProcess {
        let config = self.path(name).with_extension("toml");
        let mut command = self.hosts.command(host, binary);
        command.arg("--config").arg(&config);
        DaemonProcess::start(&mut command, &config.with_extension("log")).unwrap()
    }

    fn as_user(&self, name: &str) -> Command {
        self.berth(NODE_HOST, name)
    }

    fn as_admin(&self) -> Command {
        let mut command = self.berth(MASTER_HOST, "root");
        command.env("BERTH_ADDR", self.master_address());
        command.env("BERTH_TLS_DIR", self.path("tls/admin"));
        command
    }

    /// Runs `berth` as the admin, and returns its standard output.
    fn admin(&self, arguments: &[&str]) -> String {
        run_ok(self.as_admin().args(arguments))
    }

    /// Joins a user or node from the second host.
    fn join(&self, role: &str, name: &str) {
        let create = [
            "token", "create", "--role", role, "--name", name, "-o", "name",
        ];
        let token = self.admin(&create);
        let mut command = self.as_user(name);
        command.args(["join", "--addr", &self.master_address()]);
        command.env("BERTH_TOKEN", token.trim());
        if role == "node" {
            command.arg("--tls-dir").arg(self.path(name).join("tls"));
        }
        run_ok(&mut command);
    }
}

/// Asserts that `command` exits with `code`, and returns its standard error.
fn expect_exit(code: i32, command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert_eq!(output.status.code(), Some(code), "{command:?}: {output:?}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

fn run_ok(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn wait_for_node_state(cluster: &TwoHostCluster, name: &str, state: &str) {
    block_until(&format!("{name} is {state}"), || {
        let output = cluster.admin(&["nodes", "-o", "json"]);
        let listing: serde_json::Value = serde_json::from_str(&output).unwrap();
        let mut nodes = listing["nodes"].as_array().into_iter().flatten();
        nodes.any(|node| node["name"] == name && node["state"] == state)
    });
}

fn write_configs(cluster: &TwoHostCluster, tls: TlsMode) {
    let address = cluster.master_address();
    let tls_line = |dir: PathBuf| match tls {
        TlsMode::On => format!("tls_dir = '{}'\n", dir.display()),
        TlsMode::Off => String::new(),
    };
    let text = format!(
        "id = 1\ndata_dir = '{}'\nlisten = '{address}'\n{}[[masters]]\nid = 1\naddress = '{address}'\n",
        cluster.path("m1").display(),
        tls_line(cluster.path("tls")),
    );
    std::fs::write(cluster.path("master.toml"), text).unwrap();
    let text = format!(
        "accounts = 'agent'\nname = 'gpu-02'\nmasters = ['{address}']\naddress = '{}'\ndata_dir = '{}'\nmetrics = 'off'\n{}",
        HOST_ADDRESSES[NODE_HOST],
        cluster.path("a").display(),
        tls_line(cluster.path("gpu-02/tls")),
    );
    std::fs::write(cluster.path("agent.toml"), text).unwrap();
}

/// Asserts that both daemons reject a configuration with a non-loopback address and no TLS.
fn assert_tls_required(cluster: &TwoHostCluster) {
    write_configs(cluster, TlsMode::Off);
    for (binary, file) in [
        (&cluster.binaries.scheduler, "master.toml"),
        (&cluster.binaries.agent, "agent.toml"),
    ] {
        let mut check = Command::new(binary);
        check.args(["--check", "--config"]).arg(cluster.path(file));
        let stderr = expect_exit(USAGE, &mut check);
        assert!(
            stderr.contains("not a loopback address") && stderr.contains("berth init"),
            "{stderr}"
        );
    }
}

/// Checks that users can manage their own jobs, but neither other users' jobs nor nodes.
fn check_user_permissions(cluster: &TwoHostCluster) {
    cluster.join("submitter", "ada");
    cluster.join("submitter", "bob");
    let ada = || cluster.as_user("ada");
    // `berth join` has stored the masters' address and the client certificate.
    let stdout = run_ok(ada().args(["run", "sh", "-c", "echo from the second host"]));
    assert_eq!(stdout, "from the second host\n");

    // Standard input travels from the first host to the task on the second.
    let input = cluster.path("typed");
    std::fs::write(&input, "from the first host\n").unwrap();
    let mut admin = cluster.as_admin();
    admin.stdin(std::fs::File::open(&input).unwrap());
    assert_eq!(run_ok(admin.args(["run", "cat"])), "from the first host\n");

    let job = cluster.path("job.toml");
    let text = "name = 'long'\n[[groups]]\nname = 'w'\ncommand = ['sleep', '600']\n";
    std::fs::write(&job, text).unwrap();
    let id = run_ok(ada().args(["submit", "--parsable"]).arg(&job));
    let id = id.trim();
    let stderr = expect_exit(NOT_PERMITTED, cluster.as_user("bob").args(["cancel", id]));
    let refusal = format!("job {id} is ada's: bob may not cancel it");
    assert!(stderr.contains(&refusal), "{stderr}");
    assert!(stderr.contains("ask ada or an admin"), "{stderr}");
    run_ok(ada().args(["cancel", id]));
    expect_exit(NOT_PERMITTED, ada().args(["drain", "gpu-02"]));
}

fn check_revocation(cluster: &TwoHostCluster) {
    // An unknown name is treated as a typo, unless `--unlisted` is given.
    let typo = ["cert", "revoke", "submitter", "adda"];
    let stderr = expect_exit(NOT_FOUND, cluster.as_admin().args(typo));
    assert!(stderr.contains("nothing was revoked"), "{stderr}");
    cluster.admin(&["cert", "revoke", "submitter", "beside", "--unlisted"]);
    cluster.admin(&["cert", "revoke", "submitter", "ada"]);
    let stderr = expect_exit(NOT_PERMITTED, cluster.as_user("ada").arg("jobs"));
    assert!(stderr.contains("revoked"), "{stderr}");
}

mod namespaces {
    use super::*;

    #[test]
    fn second_host_joins_runs_jobs_and_is_revoked() {
        let cluster = TwoHostCluster {
            hosts: HostPair::new(),
            binaries: TestBinaries::find().unwrap(),
            scratch: ScratchDir::new(None).unwrap(),
        };
        let binaries = &cluster.binaries;
        assert_tls_required(&cluster);

        write_configs(&cluster, TlsMode::On);
        let mut init = cluster.berth(MASTER_HOST, "root");
        init.current_dir(cluster.scratch.path());
        let admin_dir = run_ok(init.args(["init", "tls", "-o", "name"]));
        assert_eq!(Path::new(admin_dir.trim()), cluster.path("tls/admin"));
        let mut master = cluster.start_daemon(MASTER_HOST, &binaries.scheduler, "master");
        let has_leader = || cluster.admin(&["status", "-o", "name"]).len() > 1;
        block_until("a leader is elected", has_leader);
        cluster.join("node", "gpu-02");
        let mut agent = cluster.start_daemon(NODE_HOST, &binaries.agent, "agent");
        wait_for_node_state(&cluster, "gpu-02", "ready");

        check_user_permissions(&cluster);
        // `berth bench` must also present the caller's certificate, which the master requires.
        let bench = "bench submit --held --seconds 1 --clients 2";
        let report = run_ok(cluster.as_admin().args(bench.split(' ')));
        assert!(report.contains("a second"), "{report}");
        check_revocation(&cluster);
        cluster.admin(&["cert", "revoke", "node", "gpu-02"]);
        wait_for_node_state(&cluster, "gpu-02", "lost");

        agent.kill();
        // The keeper, which supervises tasks, outlives the agent by design.
        let mut stop = Command::new(&binaries.agent);
        run_ok(
            stop.args(["keeper-stop", "--grace", "0s", "--dir"])
                .arg(cluster.path("a")),
        );
        master.kill();
    }
}
