//! Speed tables and outage traces, and what learned placement makes of them.

use std::collections::BTreeMap;

use berth_sim::cluster;
use berth_sim::experiment::workload::{Workload, by_name};
use berth_sim::input::Source;
use berth_sim::load::outages::OutageTrace;
use berth_sim::load::speeds::SpeedTable;
use berth_sim::load::{self, Limits};
use berth_world::workload_sim::{self, Guarantees, Outcome, Setting};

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

/// Three users' jobs of about an hour, one every so many seconds, in the families `a` and `b`.
fn setting(jobs: u32, every_s: u32) -> Setting {
    let cluster = cluster::read("c.toml", CLUSTER)
        .expect("it is valid")
        .cluster;
    let rows = (0..jobs).map(|n| {
        let (family, gpus, run_s) = (
            ["a", "b"][n as usize % 2],
            [1, 2, 4, 1, 1][n as usize % 5],
            3_600 + 97 * (n % 13),
        );
        format!(
            "{n},{},user{},{family},{gpus},{run_s},completed,{}\n",
            n * every_s,
            n % 3,
            3_600 * (n % 2)
        )
    });
    let text = format!(
        "job_id,submit_s,user,family,gpus,run_s,end,expected_s\n{}",
        String::from_iter(rows)
    );
    let loaded = load::berth_csv::load(
        Source::memory("jobs.csv", text).expect("in memory"),
        &Limits::of(&cluster),
    );
    let mut setting = Workload::of(cluster, loaded.expect("it is valid").trace).setting;
    setting.overheads = berth_sim::experiment::StopCosts::default().overheads();
    setting
}

fn with_file<T>(text: &str, read: impl Fn(&std::path::Path) -> T) -> T {
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("table.csv");
    std::fs::write(&path, text).expect("writable");
    read(&path)
}

fn speeds(text: &str, setting: &mut Setting) -> Result<(), String> {
    let applied = with_file(text, SpeedTable::read).and_then(|table| table.apply(setting));
    applied.map(drop).map_err(|error| error.to_string())
}

fn run(setting: &Setting, policy: &str) -> Outcome {
    let outcome = workload_sim::run(
        setting,
        &mut *by_name(policy).expect("it is listed"),
        &mut workload_sim::unwatched,
    )
    .expect("it ends");
    assert_eq!(outcome.unfinished, 0);
    outcome
}

#[test]
fn speed_tables_are_scaled_to_a_mean_of_one_and_their_errors_say_where() {
    let mut setting = setting(2, 1);
    speeds(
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
    for (rows, wanted) in [
        ("a,k80,0", "above 0"),
        ("a,k80,fast", "not a number"),
        ("a,k80,1\na,K80,2", "already"),
        ("a,k80,1\na,v10,2", "Tesla-V100"),
        ("", "no rows"),
    ] {
        let error =
            speeds(&format!("family,gpu_model,speed\n{rows}\n"), &mut setting).expect_err(rows);
        assert!(
            error.contains(wanted) && error.contains("table.csv"),
            "{error}"
        );
    }
}

#[test]
fn placement_by_speed_beats_the_tightest_fit_and_keeps_the_guarantees_from_idle_to_overload() {
    for (every_s, most) in [(1_800, 0.75), (500, 0.97), (200, 1.02)] {
        let mut setting = setting(80, every_s);
        speeds(
            "family,gpu_model,speed\na,k80,1\na,v100,4\nb,k80,1.2\nb,v100,1\n",
            &mut setting,
        )
        .expect("it is valid");
        setting.guarantees = Guarantees::Checked;
        let [learned, tightest] = ["learned", "learned:placement=tightest"]
            .map(|policy| run(&setting, policy).figures("", "").avg_jct_s);
        assert!(
            learned < most * tightest,
            "every {every_s} s: {learned} {tightest}"
        );
    }
}

#[test]
fn recorded_outages_happen_when_they_did_and_their_node_is_avoided() {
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
    let (blind, learned) = (restarts("learned:placement=tightest"), restarts("learned"));
    assert!(blind >= 10 && learned <= 2, "{blind} {learned}");
    let error =
        with_file("node,start_s,end_s\nn1,9,5\n", OutageTrace::read).expect_err("it is backwards");
    assert!(error.to_string().contains("end_s"), "{error}");
}
