//! `berth-sim gains` on a workload whose gains are known.

use std::process::Command;

mod full_size {
    use super::*;

    #[test]
    fn latency_gain_on_idle_cluster_comes_only_from_borrowed_gpus() {
        let folder = tempfile::tempdir().unwrap();
        let cluster =
            "[gpu_models.a]\n[[pools]]\nname = 'p'\ngpu = 'a'\nnodes = 4\ngpus_per_node = 2\n";
        let jobs = (0..4).map(|job| format!("{job},{},u,f,1,3600,completed,0\n", job * 7_200));
        let jobs = format!(
            "job_id,submit_s,user,family,gpus,run_s,end,expected_s\n{}",
            String::from_iter(jobs)
        );
        std::fs::write(folder.path().join("c.toml"), cluster).unwrap();
        std::fs::write(folder.path().join("jobs.csv"), jobs).unwrap();
        let report = |growing: &str| {
            let line = "gains --format berth-csv --trace jobs.csv --cluster c.toml --report r.md --changes in-place --restart-cost 1s --growing";
            let mut command = Command::new(env!("CARGO_BIN_EXE_berth-sim"));
            let output = command
                .args(line.split(' '))
                .arg(growing)
                .current_dir(&folder)
                .output()
                .unwrap();
            assert!(output.status.success(), "{output:?}");
            std::fs::read_to_string(folder.path().join("r.md")).unwrap()
        };
        let borrowing = report("100");
        assert!(
            borrowing.contains("| 27 % less latency | 37 % | met |"),
            "{borrowing}"
        );
        assert!(
            borrowing.contains("| 3 to 12 times the speed of one node | - | not measured"),
            "{borrowing}"
        );
        assert!(borrowing.contains("r-load.svg") && folder.path().join("r-load.svg").exists());
        let fixed = report("0");
        let percent = |claim: &str| {
            let row = fixed.lines().find(|line| line.contains(claim)).unwrap();
            let cell = row.split('|').nth(2).unwrap();
            cell.trim_end_matches("% ").trim().parse::<i32>().unwrap()
        };
        assert!(percent("less time for a search") > 70, "{fixed}");
        assert!(percent("stops trials early").abs() < 15, "{fixed}");
        assert!(
            fixed.contains("| 27 % less latency | 0 % | falls short |"),
            "{fixed}"
        );
    }
}
