//! Tests the parsing of interference tables and its error messages.

use berth_sim::load::interference;
use berth_world::workload_sim::GpuInterference;

use crate::support::{memory_source, parse_cluster};

/// Steps per second in Gavel's format, by GPU model and `(job type, workers)`. `null` has the rate alone, and any other
/// key has the rates of both jobs when they share a GPU.
const TABLE: &str = r#"{
  "k80": { "('A', 1)": { "null": 0.0, "('B', 1)": [0.0, 0.0] } },
  "v100": {
    "('A', 1)": { "null": 10.0, "('A', 1)": [5.0, 5.0], "('B', 1)": [8.0, 2.0], "('C', 1)": [0.0, 0.0] },
    "('B', 1)": { "null": 4.0, "('A', 1)": [2.0, 8.0], "('C', 1)": [4.4, 1.0] },
    "('A', 2)": { "null": 20.0, "('A', 2)": [0.1, 0.1] }
  },
  "v100_unconsolidated": { "('A', 1)": { "null": 10.0, "('A', 1)": [1.0, 1.0] } },
  "p100": { "('A', 1)": { "null": 5.0, "('B', 1)": [2.0, 1.0] } }
}"#;

const CLUSTER: &str = r#"
[gpu_models.T4]
[gpu_models.Tesla-V100-SXM2]
[[pools]]
name = "old"
gpu = "T4"
nodes = 1
gpus_per_node = 1
[[pools]]
name = "new"
gpu = "Tesla-V100-SXM2"
nodes = 1
gpus_per_node = 1
"#;

fn read(table: &str) -> Result<GpuInterference, String> {
    let source = memory_source("rates.json", table);
    interference::parse(source, &parse_cluster(CLUSTER)).map_err(|error| error.to_string())
}

#[test]
fn relative_speed_is_colocated_rate_over_solo_rate() {
    let parsed = read(TABLE).unwrap();
    let models: Vec<&str> = parsed.by_gpu.keys().map(String::as_str).collect();
    assert_eq!(models, ["Tesla-V100-SXM2"], "T4 was not measured");

    let v100 = &parsed.by_gpu["Tesla-V100-SXM2"];
    let speed = |job: &str, neighbour: &str| v100.by_pair.get(&(job.into(), neighbour.into()));
    // The entries for two workers and for `v100_unconsolidated` are ignored.
    assert_eq!(speed("A", "A"), Some(&0.5));
    assert_eq!(speed("A", "B"), Some(&0.8));
    assert_eq!(speed("B", "A"), Some(&0.5));
    assert_eq!(speed("A", "C"), Some(&0.5), "rates of 0 mean time slicing");
    assert_eq!(speed("B", "C"), Some(&1.0), "capped at the solo speed");
    assert_eq!(speed("C", "A"), None);

    // An unmeasured pair gets the mean of the pairs that ran together: 0.5, 0.8, 0.5 and 1.
    let mean = v100.default;
    assert!((mean - 0.7).abs() < 1e-12, "{mean}");
    // An unmeasured model gets the mean of the others: 0.8 on the V100 and 0.4 on the P100.
    let pair = ("A".to_owned(), "B".to_owned());
    let fallback = parsed.other_gpus.by_pair[&pair];
    assert!((fallback - 0.6).abs() < 1e-12, "{fallback}");
}

#[test]
fn errors_report_file_and_key() {
    // A table, and part of the expected error.
    let cases = [
        ("{", "rates.json:1: EOF while parsing"),
        ("[]", "rates.json:1: invalid type: sequence"),
        ("{}", "rates.json: no pair was measured"),
        (
            r#"{"v100": {"A": {"null": 1}}}"#,
            "rates.json: key `v100.A`: not a job type with a worker count; hint: such as ('A3C', 1)",
        ),
        (
            r#"{"v100": {"('A', 1)": {"('B', 1)": [1, 2]}}}"#,
            "rates.json: key `v100.('A', 1).null`: missing",
        ),
        (
            r#"{"v100": {"('A', 1)": {"null": -1}}}"#,
            "rates.json: key `v100.('A', 1).null`: `-1` is not a rate",
        ),
        (
            r#"{"v100": {"('A', 1)": {"null": 1, "('B', 1)": [1]}}}"#,
            "rates.json: key `v100.('A', 1).('B', 1)`: no pair of rates",
        ),
        (
            r#"{"v100": {"('A', 1)": {"null": 1, "('B', 1)": ["x", 2]}}}"#,
            "key `v100.('A', 1).('B', 1)`: `\"x\"` is not a rate; hint: steps per second, 0 or more",
        ),
    ];
    for (table, expected) in cases {
        let error = read(table).expect_err(table);
        assert!(error.contains(expected), "{table}: {error}");
    }
}
