//! `berth-sim gains` on a workload whose gains are known.

use std::path::Path;
use std::process::Command;

use crate::support::{CSV_HEADER, assert_contains, write};

const CLUSTER: &str =
    "[gpu_models.a]\n[[pools]]\nname = 'p'\ngpu = 'a'\nnodes = 4\ngpus_per_node = 2\n";

/// Runs `berth-sim gains` in `folder`, and returns its report.
fn report(folder: &Path, growing_percent: u32) -> String {
    let arguments = format!(
        "gains --format berth-csv --trace jobs.csv --cluster c.toml --report r.md \
         --changes in-place --restart-cost 1s --growing {growing_percent}"
    );
    let output = Command::new(env!("CARGO_BIN_EXE_berth-sim"))
        .args(arguments.split(' '))
        .current_dir(folder)
        .output()
        .expect("berth-sim starts");
    assert!(output.status.success(), "{output:?}");
    std::fs::read_to_string(folder.join("r.md")).expect("the report exists")
}

mod full_size {
    use super::*;

    #[test]
    fn latency_gain_on_idle_cluster_comes_only_from_borrowed_gpus() {
        let folder = tempfile::tempdir().unwrap();
        let mut jobs = CSV_HEADER.to_owned();
        for id in 0..4 {
            jobs += &format!("{id},{},u,f,1,3600,completed,0\n", id * 7_200);
        }
        write(folder.path(), "c.toml", CLUSTER);
        write(folder.path(), "jobs.csv", &jobs);

        let borrowing = report(folder.path(), 100);
        assert_contains(&borrowing, "| 27 % less latency | 37 % | met |");
        assert_contains(
            &borrowing,
            "| 3 to 12 times the speed of one node | - | not measured",
        );
        assert_contains(&borrowing, "r-load.svg");
        assert!(folder.path().join("r-load.svg").exists());

        let fixed = report(folder.path(), 0);
        let percent = |claim: &str| {
            let row = fixed.lines().find(|line| line.contains(claim)).unwrap();
            let cell = row.split('|').nth(2).unwrap();
            cell.trim_end_matches("% ").trim().parse::<i32>().unwrap()
        };
        assert!(percent("less time for a search") > 70, "{fixed}");
        assert!(percent("stops trials early").abs() < 15, "{fixed}");
        assert_contains(&fixed, "| 27 % less latency | 0 % | falls short |");
    }
}
