//! Tests `deploy/monitoring` with a real Prometheus: it discovers and scrapes a cluster over TLS, every dashboard query
//! returns data, and every rule evaluates.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;

use berth_tests::ports::{PortAllocator, loopback};
use berth_tests::process::DaemonProcess;
use berth_tests::{ClusterOptions, TestCluster, configure, wait};
use serde_json::Value;

use super::pack::{self, repo_root};
use crate::harness::{block_until, single_master};

fn monitoring_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/monitoring")
}

fn prometheus_tool(name: &str) -> Command {
    let path = repo_root().join(".deps/prometheus/usr/bin").join(name);
    assert!(
        path.is_file(),
        "{name} is missing. hint: `make prometheus` fetches it"
    );
    Command::new(path)
}

fn run_ok(command: &mut Command) -> String {
    String::from_utf8(pack::run_ok(command).stdout).unwrap()
}

/// Starts a master and two agents with GPUs, all with certificates.
async fn start_tls_cluster() -> TestCluster {
    let options = ClusterOptions {
        nvml_gpus: Some(2),
        ..single_master(2)
    };
    let mut cluster = TestCluster::prepare(options).await.unwrap();
    run_ok(&mut admin_command(&cluster, &["init", "tls"]));
    let tls = cluster.dir().join("tls");
    configure(&cluster.masters[&1].config, &format!("tls_dir = {tls:?}")).unwrap();
    cluster.start_master(1).unwrap();
    wait::until_true("a leader", || {
        let output = admin_command(&cluster, &["status"]).output().unwrap();
        output.status.success()
    })
    .await;

    for index in 0..2 {
        let metrics = loopback(cluster.ports.allocate().unwrap());
        let agent = &cluster.agents[index];
        let tls = issue_certificate(&cluster, "node", &agent.name);
        let keys = format!("tls_dir = {tls:?}\nmetrics = {metrics:?}");
        configure(&agent.config, &keys).unwrap();
        cluster.start_agent(index).unwrap();
    }
    cluster
}

fn admin_command(cluster: &TestCluster, arguments: &[&str]) -> Command {
    let mut command = cluster.berth_command(&cluster.masters[&1].address, arguments);
    command.env("BERTH_TLS_DIR", cluster.dir().join("tls/admin"));
    command
}

/// Joins with a new token, and returns the certificate's directory.
fn issue_certificate(cluster: &TestCluster, role: &str, name: &str) -> PathBuf {
    let create = [
        "token", "create", "--role", role, "--name", name, "-o", "name",
    ];
    let token = run_ok(&mut admin_command(cluster, &create));
    let tls = cluster.dir().join(format!("tls-{name}"));
    run_ok(admin_command(cluster, &["join", "--token", token.trim(), "--tls-dir"]).arg(&tls));
    tls
}

struct PrometheusServer {
    address: String,
    _daemon: DaemonProcess,
}

impl PrometheusServer {
    fn start(dir: &Path, config: &str, ports: &mut PortAllocator) -> Self {
        let file = dir.join("prometheus.yml");
        let address = loopback(ports.allocate().unwrap());
        std::fs::write(&file, config).unwrap();
        let mut command = prometheus_tool("prometheus");
        command.arg(format!("--config.file={}", file.display()));
        command.arg(format!("--storage.tsdb.path={}/series", dir.display()));
        command.arg(format!("--web.listen-address={address}"));
        let _daemon = DaemonProcess::start(&mut command, &dir.join("prometheus.log")).unwrap();
        Self { address, _daemon }
    }

    /// Returns the `data` of an API response, or `None` if the request fails.
    fn api_get(&self, path: &str) -> Option<Value> {
        let mut stream = TcpStream::connect(&self.address).ok()?;
        write!(stream, "GET /api/v1/{path} HTTP/1.0\r\n\r\n").ok()?;
        let mut response = String::new();
        stream.read_to_string(&mut response).ok()?;
        let (_, body) = response.split_once("\r\n\r\n")?;
        let response: Value = serde_json::from_str(body).ok()?;
        (response["status"] == "success").then(|| response["data"].clone())
    }

    /// Runs an instant query, and returns its series.
    fn query(&self, expression: &str) -> Vec<Value> {
        let encoded: String = expression.bytes().map(|b| format!("%{b:02x}")).collect();
        let data = self.api_get(&format!("query?query={encoded}"));
        let series = data.and_then(|data| data["result"].as_array().cloned());
        series.unwrap_or_default()
    }

    /// Whether there are rules, and all of them have evaluated without an error.
    fn rules_are_healthy(&self) -> bool {
        let data = self.api_get("rules").unwrap_or_default();
        let Some(groups) = data["groups"].as_array() else {
            return false;
        };
        let rules: Vec<&Value> = groups
            .iter()
            .filter_map(|group| group["rules"].as_array())
            .flatten()
            .collect();
        !rules.is_empty() && rules.iter().all(|rule| rule["health"] == "ok")
    }
}

/// The `by-token` scrape job keeps only one metric, because queries would otherwise match every series twice.
const KEEP_AGENT_INFO: &str =
    "metric_relabel_configs: [{source_labels: [__name__], regex: berth_agent_info, action: keep}]";

/// Fills in the example configuration as a site would, and adds a job that scrapes with a token over HTTP/1.1.
fn prometheus_config(cluster: &TestCluster) -> String {
    let tls = issue_certificate(cluster, "viewer", "prometheus");
    let mut create_token = admin_command(
        cluster,
        &["token", "metrics", "prometheus", "-o", "name", "--into"],
    );
    let token = run_ok(create_token.arg(cluster.dir().join("tls")));
    std::fs::write(tls.join("token"), token.trim()).unwrap();
    // Each daemon checks tokens against the file in its own TLS directory.
    for node in ["tls-n1", "tls-n2"] {
        let from = cluster.dir().join("tls/metrics-tokens");
        std::fs::copy(from, cluster.dir().join(node).join("metrics-tokens")).unwrap();
    }

    let tls = tls.display().to_string();
    let master = &cluster.masters[&1].address;
    let alerts = monitoring_dir().join("berth-alerts.yml");
    let example = std::fs::read_to_string(monitoring_dir().join("prometheus.yml"))
        .unwrap()
        .replace("10.0.0.1:7600", master)
        .replace("/etc/prometheus/berth", &tls)
        .replace("berth-alerts.yml", alerts.to_str().unwrap());
    let by_token = |name: &str| {
        format!(
            "authorization: {{credentials_file: {tls}/token}}, \
             tls_config: {{ca_file: {tls}/ca.pem, server_name: {name}.berth}}"
        )
    };
    format!(
        "global: {{scrape_interval: 1s, evaluation_interval: 1s}}\n{example}\n  \
         - {{job_name: by-token, enable_http2: false, {KEEP_AGENT_INFO}, {}, \
         http_sd_configs: [{{url: 'https://{master}/targets?role=node', {}}}]}}\n",
        by_token("node"),
        by_token("master"),
    )
}

/// Returns each query of the dashboard, with its panel's title.
fn dashboard_queries() -> Vec<(String, String)> {
    let text = std::fs::read_to_string(monitoring_dir().join("berth-dashboard.json")).unwrap();
    let dashboard: Value = serde_json::from_str(&text).unwrap();
    let mut queries = Vec::new();
    for panel in dashboard["panels"].as_array().unwrap() {
        let title = panel["title"].as_str().unwrap();
        for target in panel["targets"].as_array().into_iter().flatten() {
            let expression = target["expr"].as_str().unwrap();
            queries.push((title.to_owned(), expression.replace("$node", ".*")));
        }
    }
    queries
}

#[tokio::test]
async fn prometheus_scrapes_cluster_and_dashboard_has_data() {
    let mut cluster = start_tls_cluster().await;
    block_until("both nodes are ready", || {
        let nodes = run_ok(&mut admin_command(&cluster, &["nodes", "-o", "json"]));
        nodes.matches("\"ready\"").count() == 2
    });
    // The dashboard's team panels need a quota and a budget.
    let team = "team set vision --members * --quota 2 --budget 100/total";
    run_ok(admin_command(&cluster, &[]).args(team.split(' ')));
    // Two jobs run and one stays pending.
    let job = "name = 'bert'\n[[groups]]\nname = 'w'\ncommand = ['sleep', '600']\n[groups.resources]\ngpus = 2\n";
    std::fs::write(cluster.dir().join("job.toml"), job).unwrap();
    for _ in 0..3 {
        run_ok(&mut admin_command(&cluster, &["submit", "job.toml"]));
    }

    let dir = cluster.dir().to_owned();
    let config = prometheus_config(&cluster);
    let prometheus = PrometheusServer::start(&dir, &config, &mut cluster.ports);
    // The targets are the master, and each node by certificate and by token.
    block_until("5 targets are up", || {
        prometheus.query("up == 1").len() == 5
    });
    assert_eq!(prometheus.query("up == 0"), [] as [Value; 0]);
    for (panel, expression) in dashboard_queries() {
        // This cluster has no pools, so their panels only have to name a metric that exists.
        if expression.contains("berth_pool_") {
            let mut metrics = berth_scheduler::metrics::table::LEADER_METRICS.iter();
            assert!(
                metrics.any(|metric| expression.ends_with(&format!("({})", metric.name))),
                "{panel}"
            );
            continue;
        }
        let has_data = || !prometheus.query(&expression).is_empty();
        block_until(&format!("{panel}: {expression}"), has_data);
    }
    block_until("all rules evaluate", || prometheus.rules_are_healthy());
    let firing = prometheus.query("ALERTS{alertstate=\"firing\"}");
    assert_eq!(firing, [] as [Value; 0]);
}

#[test]
fn alert_rules_pass_promtool_tests() {
    let rules = monitoring_dir().join("berth-alerts.test.yml");
    run_ok(
        prometheus_tool("promtool")
            .args(["test", "rules"])
            .arg(rules),
    );
}
