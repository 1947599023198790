//! `berth-sim pools`, with zones in the cluster file, and spot and deadlines in the trace.

use std::process::{Command, Output};

use serde_json::Value;

use crate::support::{assert_contains, write};

const CLUSTER: &str = "
[gpu_models.v100]
memory = '16GiB'
[[pools]]
name = 'cloud'
gpu = 'v100'
gpus_per_node = 1
nodes = 0
max_nodes = 4
boot_delay = '2m'
price_per_hour = 3
[[pools.zones]]
name = 'a'
spot_price_per_hour = 1
spot_availability = 'a.json'
[[pools.zones]]
name = 'b'
";
/// The second job cannot keep its deadline.
const JOBS: &str =
    "job_id,submit_s,user,family,gpus,run_s,end,expected_s,time_limit_s,spot,deadline_s
1,86400,u,f,1,36000,completed,36000,36000,true,72000
2,86400,u,g,1,600,completed,,600,,300
";

fn run(cluster: &str, jobs: &str) -> Output {
    let folder = tempfile::tempdir().expect("a temporary folder can be made");
    write(folder.path(), "c.toml", cluster);
    write(folder.path(), "jobs.csv", jobs);
    let series = r#"{"metadata": {"gap_seconds": 3600}, "data": [1, 1, 1, 1, 1, 1, 1, 0]}"#;
    write(folder.path(), "a.json", series);
    Command::new(env!("CARGO_BIN_EXE_berth-sim"))
        .args("pools --trace jobs.csv --cluster c.toml --from 8h --json -".split(' '))
        .current_dir(folder.path())
        .output()
        .expect("berth-sim starts")
}

#[test]
fn spot_is_cheaper_than_on_demand_and_a_fixed_cluster() {
    let output = run(CLUSTER, JOBS);
    assert!(output.status.success(), "{output:?}");
    let [fixed, on_demand, spot]: [Value; 3] = serde_json::from_slice(&output.stdout).unwrap();
    for report in [&fixed, &on_demand, &spot] {
        assert_eq!(report["completed"], 2, "{report}");
        assert_eq!(report["deadlines"]["missed"], 1, "{report}");
    }
    let cost = |report: &Value| report["cost"].as_f64().unwrap();
    assert_eq!(cost(&fixed), 4.0 * 10.0 * 3.0);
    assert!((30.0..33.0).contains(&cost(&on_demand)), "{on_demand}");
    assert!(cost(&spot) < 20.0, "{spot}");
    assert_eq!(spot["spot"]["reclaimed_nodes"], 1, "{spot}");
}

#[test]
fn bad_zones_and_columns_are_named() {
    for (old, new, expected) in [
        ("a.json", "b.json", "spot_availability"),
        ("spot_price_per_hour = 1", "", "spot_price_per_hour"),
        ("price_per_hour = 3", "", "above the on-demand price"),
        ("name = 'b'", "name = 'a'", "zone `a` is defined twice"),
        ("true", "maybe", "true or false"),
        (",600,,300", ",,,300", "time_limit_s"),
        ("86400", "0", "--from"),
    ] {
        let output = run(&CLUSTER.replace(old, new), &JOBS.replace(old, new));
        assert_eq!(output.status.code(), Some(1), "{expected}");
        assert_contains(&String::from_utf8_lossy(&output.stderr), expected);
    }
}
