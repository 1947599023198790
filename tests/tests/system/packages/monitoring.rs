//! `deploy/monitoring` with the real programs: Prometheus finds and reads a cluster over TLS, and every expression of the board and the
//! rules has something to show.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use berth_tests::ports::{Ports, loopback};
use berth_tests::process::Daemon;
use berth_tests::{Cluster, Plan, configure, wait};
use serde_json::Value;

use super::pack::repository;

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

/// A master and two agents with GPUs, each with certificates.
async fn with_certificates() -> Cluster {
    let plan = Plan {
        masters: 1,
        agents: 2,
        driver_gpus: Some(2),
        ..Plan::default()
    };
    let mut cluster = Cluster::lay_out(plan).await.unwrap();
    succeeds(&mut admin(&cluster, &["init", "tls"]));
    let tls = cluster.dir().join("tls");
    configure(&cluster.masters[&1].config, &format!("tls_dir = {tls:?}")).unwrap();
    cluster.start_master(1).unwrap();
    wait::holds("a leader", || {
        admin(&cluster, &["status"])
            .output()
            .unwrap()
            .status
            .success()
    })
    .await;
    for number in 0..2 {
        let metrics = loopback(cluster.ports.one().unwrap());
        let agent = &cluster.agents[number];
        let tls = join(&cluster, "node", &agent.name);
        configure(
            &agent.config,
            &format!("tls_dir = {tls:?}\nmetrics = {metrics:?}"),
        )
        .unwrap();
        cluster.start_agent(number).unwrap();
    }
    cluster
}

/// `berth`, as the admin.
fn admin(cluster: &Cluster, arguments: &[&str]) -> Command {
    let mut command = cluster.berth_command(&cluster.masters[&1].address, arguments);
    command.env("BERTH_TLS_DIR", cluster.dir().join("tls/admin"));
    command
}

/// Where a new certificate lies.
fn join(cluster: &Cluster, role: &str, name: &str) -> PathBuf {
    let create = [
        "token", "create", "--role", role, "--name", name, "-o", "name",
    ];
    let token = succeeds(&mut admin(cluster, &create));
    let tls = cluster.dir().join(format!("tls-{name}"));
    succeeds(admin(cluster, &["join", "--token", token.trim(), "--tls-dir"]).arg(&tls));
    tls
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
    let tls = join(cluster, "viewer", "prometheus");
    let mut make = admin(
        cluster,
        &["token", "metrics", "prometheus", "-o", "name", "--into"],
    );
    let token = succeeds(make.arg(cluster.dir().join("tls")));
    std::fs::write(tls.join("token"), token.trim()).unwrap();
    for node in ["tls-n1", "tls-n2"] {
        let from = cluster.dir().join("tls/metrics-tokens");
        std::fs::copy(from, cluster.dir().join(node).join("metrics-tokens")).unwrap();
    }
    let example = std::fs::read_to_string(files().join("prometheus.yml")).unwrap();
    let tls = tls.display().to_string();
    let example = example
        .replace("10.0.0.1:7600", &cluster.masters[&1].address)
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
        cluster.masters[&1].address,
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

#[tokio::test]
async fn prometheus_reads_a_cluster_and_the_board_has_something_to_show() {
    let mut cluster = with_certificates().await;
    wait::blocking("all GPUs", || {
        let nodes = succeeds(&mut admin(&cluster, &["nodes", "-o", "json"]));
        (nodes.matches("\"ready\"").count() == 2).then_some(())
    })
    .unwrap();
    let team = "team set vision --members * --quota 2 --budget 100/total";
    succeeds(admin(&cluster, &[]).args(team.split(' ')));
    // Two run and one waits.
    let job = "name = 'bert'\n[[groups]]\nname = 'w'\ncommand = ['sleep', '600']\n[groups.resources]\ngpus = 2\n";
    std::fs::write(cluster.dir().join("job.toml"), job).unwrap();
    for _ in 0..3 {
        succeeds(&mut admin(&cluster, &["submit", "job.toml"]));
    }
    let dir = cluster.dir().to_owned();
    let config = config(&cluster);
    let prometheus = Prometheus::start(&dir, &config, &mut cluster.ports);
    // The master, and each node in two ways.
    wait::blocking("five targets that answer", || {
        (prometheus.query("up == 1").len() == 5).then_some(())
    })
    .unwrap();
    assert_eq!(prometheus.query("up == 0"), [] as [Value; 0]);
    for (panel, expression) in expressions() {
        wait::blocking(&format!("{panel}: {expression}"), || {
            (!prometheus.query(&expression).is_empty()).then_some(())
        })
        .unwrap();
    }
    wait::blocking("all rules", || {
        let rules = prometheus.get("rules")?;
        let groups = rules["groups"].as_array()?;
        let rules = groups.iter().flat_map(|group| group["rules"].as_array());
        let mut rules = rules.flatten().peekable();
        rules.peek()?;
        rules.all(|rule| rule["health"] == "ok").then_some(())
    })
    .unwrap();
    let firing = prometheus.query("ALERTS{alertstate=\"firing\"}");
    assert_eq!(firing, [] as [Value; 0]);
}

#[test]
fn alerts_come_with_their_causes() {
    let rules = files().join("berth-alerts.test.yml");
    succeeds(program("promtool").args(["test", "rules"]).arg(rules));
}
