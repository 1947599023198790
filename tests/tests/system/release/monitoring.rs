//! `deploy/monitoring` with the real programs: Prometheus finds and reads a cluster over TLS, and every expression of the board and the
//! rules has something to show.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use berth_fake_nvml::Stage;
use berth_fake_nvml::scenario::Scenario;
use berth_tests::ports::{Ports, loopback};
use berth_tests::process::Daemon;
use berth_tests::programs::Programs;
use berth_tests::scratch::Scratch;
use serde_json::Value;

use super::pack::repository;

/// Nothing here takes this long; a test that does has found something.
const DEADLINE: Duration = Duration::from_secs(90);

fn files() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/monitoring")
}

fn program(name: &str) -> Command {
    let path = repository().join(".deps/prometheus/usr/bin").join(name);
    assert!(
        path.is_file(),
        "{name} is missing. hint: `make prometheus` fetches it"
    );
    Command::new(path)
}

fn succeeds(command: &mut Command) -> String {
    let output = command.stdin(Stdio::null()).output().unwrap();
    let told = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command:?}: {told}");
    String::from_utf8(output.stdout).unwrap()
}

fn until<T>(what: &str, mut found: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        if let Some(found) = found() {
            return found;
        }
        assert!(start.elapsed() < DEADLINE, "{what} does not come about");
        std::thread::sleep(Duration::from_millis(200));
    }
}

/// A master and two agents with GPUs, each with certificates.
struct Cluster {
    programs: Programs,
    scratch: Scratch,
    master: String,
    daemons: Vec<Daemon>,
}

impl Cluster {
    fn start(ports: &mut Ports) -> Self {
        let mut cluster = Self {
            programs: Programs::find().unwrap(),
            scratch: Scratch::new(None).unwrap(),
            master: loopback(ports.one().unwrap()),
            daemons: Vec::new(),
        };
        cluster.berth(&["init", "tls"]);
        let (address, tls) = (cluster.master.clone(), cluster.place("tls"));
        let text = format!(
            "id = 1\ndata_dir = {:?}\nlisten = {address:?}\ntls_dir = {tls:?}\n[[masters]]\nid = 1\naddress = {address:?}\n",
            cluster.place("m1"),
        );
        let program = cluster.programs.scheduler.clone();
        cluster.daemon(&program, "master", &text, &[]);
        until("a leader", || {
            let status = cluster.command(&["status"]).output().unwrap();
            status.status.success().then_some(())
        });
        for name in ["gpu-1", "gpu-2"] {
            cluster.start_agent(name, ports);
        }
        cluster
    }

    fn place(&self, name: &str) -> PathBuf {
        self.scratch.path().join(name)
    }

    fn daemon(&mut self, program: &Path, name: &str, text: &str, env: &[(&str, &Path)]) {
        let file = self.place(&format!("{name}.toml"));
        std::fs::write(&file, text).unwrap();
        let mut command = Command::new(program);
        command.arg("--config").arg(file).envs(env.iter().copied());
        let log = self.place(&format!("{name}.log"));
        self.daemons
            .push(Daemon::start(&mut command, &log).unwrap());
    }

    fn start_agent(&mut self, name: &str, ports: &mut Ports) {
        let tls = self.join("node", name);
        let mut stage = Stage::new(&tls);
        stage.play(&Scenario::healthy(2)).unwrap();
        let text = format!(
            "accounts = 'agent'\nname = {name:?}\nmasters = [{:?}]\ndata_dir = {:?}\ntls_dir = {tls:?}\nmetrics = {:?}\ngpus = \"auto\"\n[telemetry]\nlibrary = {:?}\n",
            self.master,
            self.place(&format!("{name}-data")),
            loopback(ports.one().unwrap()),
            berth_fake_nvml::library().unwrap(),
        );
        let program = self.programs.agent.clone();
        let env = [("FAKE_NVML_SCENARIO", stage.file())];
        self.daemon(&program, name, &text, &env);
    }

    /// `berth`, as the admin.
    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.programs.berth);
        command.args(arguments).current_dir(self.scratch.path());
        command.env("BERTH_ADDR", &self.master);
        command.env("BERTH_TLS_DIR", self.place("tls/admin"));
        command.env("HOME", self.scratch.path());
        command
    }

    fn berth(&self, arguments: &[&str]) -> String {
        succeeds(&mut self.command(arguments))
    }

    /// Where a new certificate lies.
    fn join(&self, role: &str, name: &str) -> PathBuf {
        let create = [
            "token", "create", "--role", role, "--name", name, "-o", "name",
        ];
        let token = self.berth(&create);
        let tls = self.place(name);
        let mut join = self.command(&["join", "--token", token.trim()]);
        succeeds(join.arg("--tls-dir").arg(&tls));
        tls
    }
}

/// A running Prometheus.
struct Prometheus {
    address: String,
    _daemon: Daemon,
}

impl Prometheus {
    fn start(dir: &Path, config: &str, ports: &mut Ports) -> Self {
        let (file, address) = (dir.join("prometheus.yml"), loopback(ports.one().unwrap()));
        std::fs::write(&file, config).unwrap();
        let mut command = program("prometheus");
        command.arg(format!("--config.file={}", file.display()));
        command.arg(format!(
            "--storage.tsdb.path={}",
            dir.join("series").display()
        ));
        command.arg(format!("--web.listen-address={address}"));
        let _daemon = Daemon::start(&mut command, &dir.join("prometheus.log")).unwrap();
        Self { address, _daemon }
    }

    /// What its API answers; `None` while it does not.
    fn get(&self, path: &str) -> Option<Value> {
        let mut stream = TcpStream::connect(&self.address).ok()?;
        write!(stream, "GET /api/v1/{path} HTTP/1.0\r\n\r\n").ok()?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).ok()?;
        let (_, body) = answer.split_once("\r\n\r\n")?;
        let answer: Value = serde_json::from_str(body).ok()?;
        (answer["status"] == "success").then(|| answer["data"].clone())
    }

    /// The series that an expression finds now.
    fn query(&self, expression: &str) -> Vec<Value> {
        let encoded: String = expression.bytes().map(|b| format!("%{b:02x}")).collect();
        let found = self.get(&format!("query?query={encoded}"));
        let series = found.and_then(|found| found["result"].as_array().cloned());
        series.unwrap_or_default()
    }
}

/// Series that are there twice would match twice.
const ONLY_ONE: &str =
    "metric_relabel_configs: [{source_labels: [__name__], regex: berth_agent_info, action: keep}]";

/// The example as a site would fill it in, and the same again with a token over HTTP/1.1.
fn config(cluster: &Cluster) -> String {
    let tls = cluster.join("viewer", "prometheus");
    let mut make = cluster.command(&["token", "metrics", "prometheus", "-o", "name", "--into"]);
    let token = succeeds(make.arg(cluster.place("tls")));
    std::fs::write(tls.join("token"), token.trim()).unwrap();
    for node in ["gpu-1", "gpu-2"] {
        let from = cluster.place("tls/metrics-tokens");
        std::fs::copy(from, cluster.place(node).join("metrics-tokens")).unwrap();
    }
    let example = std::fs::read_to_string(files().join("prometheus.yml")).unwrap();
    let tls = tls.display().to_string();
    let example = example
        .replace("10.0.0.1:7600", &cluster.master)
        .replace("/etc/prometheus/berth", &tls)
        .replace(
            "berth-alerts.yml",
            &files().join("berth-alerts.yml").display().to_string(),
        );
    let by_token = |name: &str| {
        format!(
            "authorization: {{credentials_file: {tls}/token}}, tls_config: {{ca_file: {tls}/ca.pem, server_name: {name}.berth}}"
        )
    };
    format!(
        "global: {{scrape_interval: 1s, evaluation_interval: 1s}}\n{example}\n  - {{job_name: by-token, enable_http2: false, {ONLY_ONE}, {}, http_sd_configs: [{{url: 'https://{}/targets?role=node', {}}}]}}\n",
        by_token("node"),
        cluster.master,
        by_token("master"),
    )
}

/// Every expression of the board, with its panel.
fn expressions() -> Vec<(String, String)> {
    let text = std::fs::read_to_string(files().join("berth-dashboard.json")).unwrap();
    let board: Value = serde_json::from_str(&text).unwrap();
    let panels = board["panels"].as_array().unwrap().iter();
    let all = panels.flat_map(|panel| {
        let targets = panel["targets"].as_array().cloned().unwrap_or_default();
        let title = panel["title"].as_str().unwrap().to_owned();
        targets.into_iter().map(move |target| {
            let expression = target["expr"].as_str().unwrap();
            (title.clone(), expression.replace("$node", ".*"))
        })
    });
    all.collect()
}

#[test]
fn prometheus_reads_a_cluster_and_the_board_has_something_to_show() {
    let mut ports = Ports::new();
    let cluster = Cluster::start(&mut ports);
    until("all GPUs", || {
        let nodes = cluster.berth(&["nodes", "-o", "json"]);
        (nodes.matches("\"ready\"").count() == 2).then_some(())
    });
    // Two run and one waits.
    let job = "name = 'bert'\n[[groups]]\nname = 'w'\ncommand = ['sleep', '600']\n[groups.resources]\ngpus = 2\n";
    std::fs::write(cluster.place("job.toml"), job).unwrap();
    for _ in 0..3 {
        cluster.berth(&["submit", "job.toml"]);
    }
    let dir = cluster.place("prometheus");
    let config = config(&cluster);
    let prometheus = Prometheus::start(&dir, &config, &mut ports);
    // The master, and each node in two ways.
    until("five targets that answer", || {
        (prometheus.query("up == 1").len() == 5).then_some(())
    });
    assert_eq!(prometheus.query("up == 0"), [] as [Value; 0]);
    for (panel, expression) in expressions() {
        until(&format!("{panel}: {expression}"), || {
            (!prometheus.query(&expression).is_empty()).then_some(())
        });
    }
    until("all rules", || {
        let rules = prometheus.get("rules")?;
        let groups = rules["groups"].as_array()?;
        let rules = groups.iter().flat_map(|group| group["rules"].as_array());
        let mut rules = rules.flatten().peekable();
        rules.peek()?;
        rules.all(|rule| rule["health"] == "ok").then_some(())
    });
    let firing = prometheus.query("ALERTS{alertstate=\"firing\"}");
    assert_eq!(firing, [] as [Value; 0]);
}

#[test]
fn alerts_come_with_their_causes() {
    let rules = files().join("berth-alerts.test.yml");
    succeeds(program("promtool").args(["test", "rules"]).arg(rules));
}
