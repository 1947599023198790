//! Tests learned placement with speed tables and outage traces.

use std::collections::BTreeMap;

use berth_sim::cluster;
use berth_sim::experiment::workload::{PreparedWorkload, policy_by_name};
use berth_sim::input::InputSource;
use berth_sim::load::outages::OutageTrace;
use berth_sim::load::speeds::SpeedTable;
use berth_sim::load::{self, ClusterLimits};
use berth_world::workload_sim::{self, GuaranteeMode, SimOutcome, SimSettings};

const CLUSTER: &str = r#"
[gpu_models.Tesla-K80]
[gpu_models.Tesla-V100]
[[pools]]
name = "old"
gpu = "Tesla-K80"
nodes = 2
gpus_per_node = 4
[[pools]]
name = "new"
gpu = "Tesla-V100"
nodes = 2
gpus_per_node = 4
"#;

/// Builds jobs of about an hour, `interval_s` apart, from three users and the families `a` and `b`.
fn setting(jobs: u32, interval_s: u32) -> SimSettings {
    let cluster = cluster::read("c.toml", CLUSTER)
        .expect("it is valid")
        .cluster;
    let rows = (0..jobs).map(|n| {
        let family = ["a", "b"][n as usize % 2];
        let gpus = [1, 2, 4, 1, 1][n as usize % 5];
        let run_s = 3_600 + 97 * (n % 13);
        format!(
            "{n},{},user{},{family},{gpus},{run_s},completed,{}\n",
            n * interval_s,
            n % 3,
            3_600 * (n % 2)
        )
    });
    let text = format!(
        "job_id,submit_s,user,family,gpus,run_s,end,expected_s\n{}",
        String::from_iter(rows)
    );
    let loaded = load::berth_csv::load(
        InputSource::from_bytes("jobs.csv", text).expect("in memory"),
        &ClusterLimits::from_cluster(&cluster),
    );
    let mut setting = PreparedWorkload::new(cluster, loaded.expect("it is valid").trace).config;
    setting.overheads = berth_sim::experiment::StopCosts::default().overheads();
    setting
}

fn with_file<T>(text: &str, read: impl Fn(&std::path::Path) -> T) -> T {
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("table.csv");
    std::fs::write(&path, text).expect("writable");
    read(&path)
}

fn apply_speeds(text: &str, setting: &mut SimSettings) -> Result<(), String> {
    let applied = with_file(text, SpeedTable::read).and_then(|table| table.apply(setting));
    applied.map(drop).map_err(|error| error.to_string())
}

fn run(setting: &SimSettings, policy: &str) -> SimOutcome {
    let outcome = workload_sim::run(
        setting,
        &mut *policy_by_name(policy).expect("it is listed"),
        &mut workload_sim::ignore_progress,
    )
    .expect("it ends");
    assert_eq!(outcome.unfinished, 0);
    outcome
}

#[test]
fn speed_tables_are_normalised_and_errors_name_the_file() {
    let mut setting = setting(2, 1);
    apply_speeds(
        "\u{feff}speed,family,gpu_model\r\n10,a,K80\r\n 30 ,a,v100\r\n",
        &mut setting,
    )
    .expect("it is valid");
    let expected = BTreeMap::from([
        ("Tesla-K80".to_owned(), 0.5),
        ("Tesla-V100".to_owned(), 1.5),
    ]);
    assert_eq!(
        (
            &setting.speeds.by_family["a"],
            &setting.speeds.by_family["b"]
        ),
        (&expected, &expected)
    );
    for (rows, fragment) in [
        ("a,k80,0", "above 0"),
        ("a,k80,fast", "not a number"),
        ("a,k80,1\na,K80,2", "already"),
        ("a,k80,1\na,v10,2", "Tesla-V100"),
        ("", "no rows"),
    ] {
        let error = apply_speeds(&format!("family,gpu_model,speed\n{rows}\n"), &mut setting)
            .expect_err(rows);
        assert!(
            error.contains(fragment) && error.contains("table.csv"),
            "{error}"
        );
    }
}

#[test]
fn speed_aware_placement_beats_tightest_fit_and_keeps_guarantees() {
    for (interval_s, max_ratio) in [(1_800, 0.75), (500, 0.97), (200, 1.02)] {
        let mut setting = setting(80, interval_s);
        apply_speeds(
            "family,gpu_model,speed\na,k80,1\na,v100,4\nb,k80,1.2\nb,v100,1\n",
            &mut setting,
        )
        .expect("it is valid");
        setting.guarantees = GuaranteeMode::Checked;
        let [learned, tightest] = ["learned", "learned:placement=tightest"]
            .map(|policy| run(&setting, policy).metrics("", "").avg_jct_s);
        assert!(
            learned < max_ratio * tightest,
            "every {interval_s} s: {learned} {tightest}"
        );
    }
}

#[test]
fn recorded_outages_are_replayed_and_failing_node_is_avoided() {
    let mut setting = setting(120, 3_600);
    let nodes = &mut std::sync::Arc::make_mut(&mut setting.cluster).nodes;
    for gpu in nodes.iter_mut().flat_map(|node| &mut node.gpus) {
        "Tesla-V100".clone_into(&mut gpu.model);
    }
    let node = nodes[0].name.clone();
    let rows = String::from_iter(
        (0..20).map(|n| format!("{node},{},{}\n", 600 + 21_600 * n, 1_200 + 21_600 * n)),
    );
    let trace =
        with_file(&format!("node,start_s,end_s\n{rows}"), OutageTrace::read).expect("it is valid");
    assert_eq!(trace.apply(&mut setting), None);
    let restarts = |policy| {
        run(&setting, policy)
            .jobs
            .iter()
            .map(|job| job.restarts)
            .sum::<u32>()
    };
    let tightest = restarts("learned:placement=tightest");
    let learned = restarts("learned");
    assert!(tightest >= 10 && learned <= 2, "{tightest} {learned}");
    let error =
        with_file("node,start_s,end_s\nn1,9,5\n", OutageTrace::read).expect_err("it is backwards");
    assert!(error.to_string().contains("end_s"), "{error}");
}
