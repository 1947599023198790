//! The generated tables of the reference pages. `BERTH_UPDATE_GOLDEN=1` rewrites them.

use berth_job::jobfile::keys::{self, Key, Kind};
use berth_scheduler::metrics::table::{Metric, OF_LEADER, OF_MASTER};

use super::page::root;

/// Top-level keys under "Environment and files".
const FILES: &str = "env env_from_submitter slurm_env gpu_binding work_dir output error append upload download datasets secrets \
                     secret_files image mounts";
/// Top-level keys under "Start and end".
const START: &str = "time_limit expected signal grace begin start_now hold one_at_a_time after after_one_of after_delay if_unmet array \
                     max_failures parameters jobs";

/// Compares the table after each `<!-- generated: NAME -->` of a page with the one of that name.
fn check(page: &str, tables: &[(&str, String)]) {
    let path = root().join("docs/reference").join(page);
    let published = std::fs::read_to_string(&path).unwrap();
    let mut expected = published.clone();
    for (name, table) in tables {
        let marker = format!("<!-- generated: {name} -->\n\n");
        let (before, rest) = expected
            .split_once(&marker)
            .unwrap_or_else(|| panic!("{page} lacks {marker}"));
        let after = rest
            .split_inclusive('\n')
            .skip_while(|line| line.starts_with('|'));
        expected = format!("{before}{marker}{table}{}", String::from_iter(after));
    }
    if std::env::var_os("BERTH_UPDATE_GOLDEN").is_some() {
        return std::fs::write(path, expected).unwrap();
    }
    assert!(
        published == expected,
        "docs/reference/{page} is stale: run the tests with BERTH_UPDATE_GOLDEN=1"
    );
}

fn key_table<'a>(keys: impl IntoIterator<Item = &'a Key>) -> String {
    let mut table = "| key | default | meaning |\n| --- | --- | --- |\n".to_owned();
    for key in keys {
        let default = match key.default {
            "" => "required",
            text => text,
        };
        table += &format!("| `{}` | {default} | {} |\n", key.name, key.doc);
    }
    table
}

#[test]
fn the_job_file_page_matches_the_keys() {
    let top = |name: &str| keys::JOB.iter().find(|key| key.name == name).unwrap();
    let elsewhere = keys::SHORT.iter().chain(&keys::SERVICE).map(|key| key.name);
    let elsewhere = Vec::from_iter(elsewhere.chain(FILES.split(' ')).chain(START.split(' ')));
    let general = keys::JOB
        .iter()
        .filter(|key| !elsewhere.contains(&key.name));
    let mut tables = vec![
        ("job", key_table(general)),
        ("files", key_table(FILES.split(' ').map(top))),
        ("start", key_table(START.split(' ').map(top))),
        ("service", key_table(&keys::SERVICE)),
    ];
    for key in keys::JOB.iter().chain(keys::GROUP) {
        // These two have the keys of `accounting` and `ready`.
        if !matches!(key.name, "booking" | "live")
            && let Kind::Table(keys) | Kind::Tables(keys) | Kind::Check(keys) = key.kind
        {
            tables.push((key.name, key_table(keys)));
        }
    }
    check("job-file.md", &tables);
}

fn metric_table(metrics: impl IntoIterator<Item = (String, &'static str)>) -> String {
    let rows = metrics
        .into_iter()
        .map(|(name, help)| format!("| `{name}` | {help} |\n"));
    format!(
        "| name | meaning |\n| --- | --- |\n{}",
        String::from_iter(rows)
    )
}

fn labelled(name: &str, labels: &[&str]) -> String {
    match labels {
        [] => name.to_owned(),
        _ => format!("{name}{{{}}}", labels.join(",")),
    }
}

#[test]
fn the_metrics_page_matches_the_daemons() {
    let of_masters = |metric: &Metric| (labelled(metric.name, metric.labels), metric.help);
    let (dcgm, agents): (Vec<_>, Vec<_>) = berth_agent::metrics::table::METRICS
        .iter()
        .map(|metric| {
            (
                labelled(&metric.served_name(), metric.labels()),
                metric.help,
            )
        })
        .partition(|(name, _)| name.starts_with("DCGM_"));
    let tables = [
        ("agents", metric_table(agents)),
        ("dcgm", metric_table(dcgm)),
        ("masters", metric_table(OF_MASTER.iter().map(of_masters))),
        ("leader", metric_table(OF_LEADER.iter().map(of_masters))),
        ("gateways", metric_table(berth_gateway::metric_reference())),
    ];
    check("metrics.md", &tables);
}

/// A row for each `key = value # meaning` and `[table] # meaning` of a packaged file, commented out or not.
fn configuration_table(file: &str) -> String {
    let text = std::fs::read_to_string(root().join("deploy/debian").join(file)).unwrap();
    let mut table = "| key | value | meaning |\n| --- | --- | --- |\n".to_owned();
    let mut prefix = String::new();
    let lines = text.lines().map(|line| line.trim_start_matches('#'));
    for line in lines.filter(|line| !line.is_empty() && !line.starts_with(' ')) {
        let (setting, meaning) = line
            .split_once(" # ")
            .unwrap_or_else(|| panic!("{file}: `{line}` needs a comment"));
        let setting = setting.trim_end();
        table += &match setting.split_once(" = ") {
            Some((key, value)) => format!("| `{prefix}{key}` | `{value}` | {meaning} |\n"),
            None => {
                prefix = format!("{}.", setting.trim_matches(['[', ']']));
                format!("| `{setting}` | | {meaning} |\n")
            }
        };
    }
    table
}

#[test]
fn the_configuration_page_matches_the_packaged_files() {
    let tables = ["scheduler.toml", "agent.toml"].map(|file| (file, configuration_table(file)));
    check("configuration.md", &tables);
}
