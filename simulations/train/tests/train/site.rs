//! `berth-train site` on what `sacct` prints.

use std::fmt::Write;
use std::path::Path;
use std::process::{Command, Output};

use berth_policy::learned::ModelArtifact;
use berth_types::TrainingResult;

const CLUSTER: &str = "name = \"ours\"\n[gpu_models.a100]\n[[pools]]\nname = \"all\"\ngpu = \"a100\"\nnodes = 1\ngpus_per_node = 4\n";

/// Every day at nine, bob submits four jobs of hours and ada sixteen of minutes, in turns.
fn train(folder: &Path, days: u32, policy: &str) -> Output {
    let mut text = "JobIDRaw|User|Submit|Start|End|State|AllocTRES\n".to_owned();
    for number in 0..20 * days {
        let day = 1 + number / 20;
        let minute = number % 20;
        let (user, end) = if minute < 8 && minute % 2 == 0 {
            ("bob", "13:00:00")
        } else {
            ("ada", "10:10:00")
        };
        let day = format!("2026-03-{day:02}");
        let _ = writeln!(
            text,
            "{number}|{user}|{day}T09:{minute:02}:00|{day}T10:00:00|{day}T{end}|COMPLETED|cpu=1,gres/gpu=2,node=1"
        );
    }
    std::fs::write(folder.join("jobs.txt"), text).expect("writable");
    std::fs::write(folder.join("ours.toml"), CLUSTER).expect("writable");
    let mut command = Command::new(env!("CARGO_BIN_EXE_berth-train"));
    command.current_dir(folder).env_remove("BERTH_TRACES");
    command
        .args(
            "site --trace jobs.txt --cluster ours.toml --out out --generations 5 --policy"
                .split(' '),
        )
        .arg(policy);
    command.output().expect("it starts")
}

#[test]
fn a_history_gives_a_candidate_and_the_same_one_each_time() {
    let candidates = [(); 2].map(|()| {
        let folder = tempfile::tempdir().unwrap();
        let output = train(folder.path(), 16, "fifo");
        assert!(output.status.success(), "{output:?}");
        let read = |name| std::fs::read(folder.path().join("out").join(name)).unwrap();
        let training: TrainingResult = serde_json::from_slice(&read(TrainingResult::FILE)).unwrap();
        assert!(
            training.summary.contains("the newest 80 jobs take 0."),
            "{training:?}"
        );
        ModelArtifact::from_bytes(&read(TrainingResult::CANDIDATE)).unwrap()
    });
    assert_eq!(candidates[0], candidates[1]);
}

#[test]
fn too_short_a_history_is_refused() {
    let output = train(tempfile::tempdir().unwrap().path(), 1, "learned");
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && said.contains("20 jobs have finished"),
        "{said}"
    );
}
