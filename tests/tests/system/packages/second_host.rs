//! A TLS cluster across two hosts: the master on one, and an agent and users on the other.
//!
//! The hosts are network namespaces.

use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use berth_tests::binaries::TestBinaries;
use berth_tests::process::DaemonProcess;
use berth_tests::scratch::ScratchDir;
use berth_tests::wait;

const PORT: u16 = 7600;

struct HostPair {
    namespaces: [String; 2],
    addresses: [&'static str; 2],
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
        let names = [format!("berth-{pid}-a"), format!("berth-{pid}-b")];
        let hosts = Self {
            namespaces: names.clone(),
            addresses: ["10.203.0.1", "10.203.0.2"],
        };
        let connected = hosts.connect(&names);
        connected.expect("network namespaces need root and iproute2");
        hosts
    }

    fn connect(&self, [a, b]: &[String; 2]) -> Result<(), String> {
        ip(&format!("netns add {a}"))?;
        ip(&format!("netns add {b}"))?;
        ip(&format!(
            "link add veth0 netns {a} type veth peer name veth0 netns {b}"
        ))?;
        for (name, address) in [(a, self.addresses[0]), (b, self.addresses[1])] {
            ip(&format!("-n {name} address add {address}/24 dev veth0"))?;
            ip(&format!("-n {name} link set lo up"))?;
            ip(&format!("-n {name} link set veth0 up"))?;
        }
        Ok(())
    }

    /// Builds a command that runs on host 0 or 1.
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
        format!("{}:{PORT}", self.hosts.addresses[0])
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

    fn as_admin(&self) -> Command {
        let mut command = self.berth(0, "root");
        command.env("BERTH_ADDR", self.master_address());
        command.env("BERTH_TLS_DIR", self.path("tls/admin"));
        command
    }

    /// Runs `berth` as the admin, and returns its standard output.
    fn admin(&self, arguments: &[&str]) -> String {
        run_ok(self.as_admin().args(arguments))
    }

    /// Joins a user or node from the second host, and returns its home directory.
    fn join(&self, role: &str, name: &str) -> PathBuf {
        let create = [
            "token", "create", "--role", role, "--name", name, "-o", "name",
        ];
        let token = self.admin(&create);
        let mut command = self.berth(1, name);
        command.args(["join", "--addr", &self.master_address()]);
        command.env("BERTH_TOKEN", token.trim());
        if role == "node" {
            command.arg("--tls-dir").arg(self.path(name).join("tls"));
        }
        run_ok(&mut command);
        self.path(name)
    }
}

fn run(command: &mut Command) -> (Output, String) {
    let output = command.output().expect("a program that starts");
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    (output, stderr)
}

fn run_ok(command: &mut Command) -> String {
    let (output, stderr) = run(command);
    assert!(output.status.success(), "{command:?}: {stderr}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn node_state(cluster: &TwoHostCluster, node: &str) -> String {
    let nodes = cluster.admin(&["nodes", "-o", "json"]);
    let nodes: serde_json::Value = serde_json::from_str(&nodes).expect("JSON");
    let all = nodes["nodes"].as_array().cloned().unwrap_or_default();
    let found = all.iter().find(|n| n["name"] == node);
    found.map_or_else(String::new, |n| {
        n["state"].as_str().unwrap_or_default().to_owned()
    })
}

/// Returns the error with which a daemon rejects a configuration file.
fn config_error(binary: &Path, file: &Path) -> String {
    let mut check = Command::new(binary);
    let (output, stderr) = run(check.arg("--check").arg("--config").arg(file));
    assert_eq!(output.status.code(), Some(2), "{stderr}");
    stderr
}

fn write_configs(cluster: &TwoHostCluster, tls: bool) -> (PathBuf, PathBuf) {
    let master = cluster.path("master.toml");
    let agent = cluster.path("agent.toml");
    let address = cluster.master_address();
    let tls_line = |dir: PathBuf| {
        if tls {
            format!("tls_dir = '{}'\n", dir.display())
        } else {
            String::new()
        }
    };
    let text = format!(
        "id = 1\ndata_dir = '{}'\nlisten = '{address}'\n{}[[masters]]\nid = 1\naddress = '{address}'\n",
        cluster.path("m1").display(),
        tls_line(cluster.path("tls")),
    );
    std::fs::write(&master, text).unwrap();
    let text = format!(
        "accounts = 'agent'\nname = 'gpu-02'\nmasters = ['{address}']\naddress = '{}'\ndata_dir = '{}'\nmetrics = 'off'\n{}",
        cluster.hosts.addresses[1],
        cluster.path("a").display(),
        tls_line(cluster.path("gpu-02/tls")),
    );
    std::fs::write(&agent, text).unwrap();
    (master, agent)
}

fn assert_tls_required(cluster: &TwoHostCluster) -> (PathBuf, PathBuf) {
    let binaries = &cluster.binaries;
    let (master_file, agent_file) = write_configs(cluster, false);
    for (binary, file) in [
        (&binaries.scheduler, &master_file),
        (&binaries.agent, &agent_file),
    ] {
        let stderr = config_error(binary, file);
        assert!(
            stderr.contains("not a loopback address") && stderr.contains("berth init"),
            "{stderr}"
        );
    }
    (master_file, agent_file)
}

/// Checks that users can manage their own jobs, but neither other users' jobs nor nodes.
fn check_user_permissions(cluster: &TwoHostCluster) {
    cluster.join("submitter", "ada");
    cluster.join("submitter", "bob");
    // `berth join` has stored the masters' address and the client certificate.
    let stdout =
        run_ok(
            cluster
                .berth(1, "ada")
                .args(["run", "sh", "-c", "echo from the second host"]),
        );
    assert_eq!(stdout, "from the second host\n");
    // Standard input travels from the first host to the task on the second.
    let input = cluster.path("typed");
    std::fs::write(&input, "from the first host\n").unwrap();
    let mut admin = cluster.as_admin();
    admin.stdin(std::fs::File::open(&input).unwrap());
    assert_eq!(run_ok(admin.args(["run", "cat"])), "from the first host\n");
    let job = cluster.path("job.toml");
    std::fs::write(
        &job,
        "name = 'long'\n[[groups]]\nname = 'w'\ncommand = ['sleep', '600']\n",
    )
    .unwrap();
    let id = run_ok(
        cluster
            .berth(1, "ada")
            .args(["submit", "--parsable"])
            .arg(&job),
    );
    let id = id.trim();
    let (refused, stderr) = run(cluster.berth(1, "bob").args(["cancel", id]));
    assert_eq!(refused.status.code(), Some(77), "{stderr}");
    assert!(
        stderr.contains(&format!("job {id} is ada's: bob may not cancel it")),
        "{stderr}"
    );
    assert!(stderr.contains("ask ada or an admin"), "{stderr}");
    run_ok(cluster.berth(1, "ada").args(["cancel", id]));
    let (refused, stderr) = run(cluster.berth(1, "ada").args(["drain", "gpu-02"]));
    assert_eq!(refused.status.code(), Some(77), "{stderr}");
}

fn check_revocation(cluster: &TwoHostCluster) {
    let typo = ["cert", "revoke", "submitter", "adda"];
    let (refused, stderr) = run(cluster.as_admin().args(typo));
    assert_eq!(refused.status.code(), Some(3), "{stderr}");
    assert!(stderr.contains("nothing was revoked"), "{stderr}");
    cluster.admin(&["cert", "revoke", "submitter", "beside", "--unlisted"]);
    cluster.admin(&["cert", "revoke", "submitter", "ada"]);
    let (refused, stderr) = run(cluster.berth(1, "ada").arg("jobs"));
    assert_eq!(refused.status.code(), Some(77), "{stderr}");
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
        let binaries = cluster.binaries.clone();
        let (master_file, agent_file) = assert_tls_required(&cluster);
        write_configs(&cluster, true);
        let mut init = cluster.berth(0, "root");
        init.current_dir(cluster.scratch.path());
        let admin_dir = run_ok(init.args(["init", "tls", "-o", "name"]));
        assert_eq!(Path::new(admin_dir.trim()), cluster.path("tls/admin"));
        let mut master = cluster.hosts.command(0, &binaries.scheduler);
        let mut master = DaemonProcess::start(
            master.arg("--config").arg(&master_file),
            &cluster.path("master.log"),
        )
        .unwrap();
        wait::until_blocking("a leader", || {
            (cluster.admin(&["status", "-o", "name"]).len() > 1).then_some(())
        })
        .unwrap();
        cluster.join("node", "gpu-02");
        let mut agent = cluster.hosts.command(1, &binaries.agent);
        let mut agent = DaemonProcess::start(
            agent.arg("--config").arg(&agent_file),
            &cluster.path("agent.log"),
        )
        .unwrap();
        wait::until_blocking("the second host", || {
            (node_state(&cluster, "gpu-02") == "ready").then_some(())
        })
        .unwrap();

        check_user_permissions(&cluster);
        // `berth bench` must also present the caller's certificate, which the master requires.
        let report = cluster.admin(&[
            "bench",
            "submit",
            "--held",
            "--seconds",
            "1",
            "--clients",
            "2",
        ]);
        assert!(report.contains("a second"), "{report}");
        check_revocation(&cluster);
        cluster.admin(&["cert", "revoke", "node", "gpu-02"]);
        wait::until_blocking("the loss of the second host", || {
            (node_state(&cluster, "gpu-02") == "lost").then_some(())
        })
        .unwrap();

        agent.kill();
        let mut stop = Command::new(&binaries.agent);
        run_ok(
            stop.args(["keeper-stop", "--grace", "0s", "--dir"])
                .arg(cluster.path("a")),
        );
        master.kill();
    }
}
