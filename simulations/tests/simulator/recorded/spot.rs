//! `berth-sim spot` on the availability series of "Can't Be Late".

mod published {
    use std::path::{Path, PathBuf};
    use std::process::Command;

    use serde_json::Value;

    use crate::recorded::traces;

    fn series_files(folder: &Path) -> Vec<PathBuf> {
        let mut files = Vec::new();
        for entry in folder.read_dir().expect("the folder of series exists") {
            let path = entry.expect("the folder is readable").path();
            if path.is_dir() {
                files.extend(series_files(&path));
            } else if path
                .extension()
                .is_some_and(|extension| extension == "json")
            {
                files.push(path);
            }
        }
        files.sort();
        files
    }

    fn assert_costs(work: &str, slack: &str, restart: &str) {
        let output = Command::new(env!("CARGO_BIN_EXE_berth-sim"))
            .args([
                "spot",
                "-o",
                "json",
                "--work",
                work,
                "--slack",
                slack,
                "--restart",
                restart,
            ])
            .args(series_files(&traces().join("spot-2023")))
            .output()
            .expect("berth-sim starts");
        assert!(output.status.success(), "{output:?}");
        let report: Value = serde_json::from_slice(&output.stdout).expect("the report is JSON");
        let rows = report["policies"]
            .as_array()
            .expect("the report lists policies");
        for (policy, key, limit) in [
            ("learned", "cost", 0.66),
            ("uniform-progress", "learned_ratio", 0.97),
            ("uniform-progress-paper", "learned_ratio", 0.95),
            // The learned policy is level with the tuned rule, not below it.
            ("tuned-rule", "learned_ratio", 1.005),
        ] {
            let row = rows
                .iter()
                .find(|row| row["policy"] == policy)
                .expect(policy);
            assert!(row[key]["mean"].as_f64().expect(key) <= limit, "{row}");
            assert_eq!(row["missed_deadlines"], 0);
        }
    }

    #[test]
    fn long_jobs_keep_their_savings() {
        assert_costs("48h", "12h", "10m");
        assert_costs("48h", "12h", "20m");
        assert_costs("48h", "24h", "20m");
    }

    #[test]
    fn short_jobs_keep_their_savings() {
        assert_costs("12h", "6h", "20m");
        assert_costs("12h", "12h", "30m");
    }
}
