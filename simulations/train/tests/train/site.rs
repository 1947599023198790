//! `berth-train site` on what `sacct` prints.

use std::fmt::Write;
use std::path::Path;
use std::process::Output;
use std::sync::Arc;

use berth_placement::AgentNetwork;
use berth_placement::features::{CONTEXT_FEATURES, OFFER_NAMES};
use berth_placement::network::SKIP_WEIGHT;
use berth_policy::learned::{ModelArtifact, shipped};
use berth_train::agent::AgentOptions;
use berth_train::search::SearchOptions;
use berth_train::site::SiteTrainer;
use berth_train::workloads::mixed_gpus;
use berth_types::{GroupSpec, TrainingResult};
use berth_world::workload_sim::SimGpuModel;

use crate::ppo::berth_train;

const CLUSTER: &str = "name = \"ours\"\n[gpu_models.a100]\n[[pools]]\nname = \"all\"\ngpu = \"a100\"\nnodes = 1\ngpus_per_node = 4\n";
/// Busy enough for the agent to have a choice.
const MIXED_CLUSTER: &str = r#"
name = "ours"
[gpu_models.a100]
[gpu_models.v100]
speed = 0.4
[[pools]]
name = "fast"
gpu = "a100"
nodes = 3
gpus_per_node = 8
[[pools]]
name = "slow"
gpu = "v100"
nodes = 3
gpus_per_node = 8
"#;
const SHORT_RUN: &str = "--generations 5 --num-envs 1 --cloning-episodes 1";

/// Every day at nine, bob submits four jobs of hours and ada sixteen of minutes, in turns.
fn train(folder: &Path, days: u32, cluster: &str, options: &str) -> Output {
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
    std::fs::write(folder.join("ours.toml"), cluster).expect("writable");
    berth_train(
        folder,
        &format!("site --trace jobs.txt --cluster ours.toml --out out {SHORT_RUN} {options}"),
    )
}

#[test]
fn site_training_is_deterministic() {
    let candidates = [(); 2].map(|()| {
        let folder = tempfile::tempdir().unwrap();
        let output = train(folder.path(), 16, CLUSTER, "--policy fifo");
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
fn training_resumes_only_on_the_same_history() {
    let folder = tempfile::tempdir().unwrap();
    for (days, note) in [(4, "2 iterations"), (4, "resuming"), (5, "starting afresh")] {
        let output = train(folder.path(), days, MIXED_CLUSTER, "--num-iterations 2");
        assert!(
            output.status.success() && String::from_utf8_lossy(&output.stderr).contains(note),
            "{output:?}"
        );
    }
}

fn prefers_slow_gpus() -> ModelArtifact {
    let speed = OFFER_NAMES
        .iter()
        .position(|name| *name == "speed")
        .expect("the feature exists");
    let mut agent = AgentNetwork::zeros();
    agent.parameters[SKIP_WEIGHT.start + CONTEXT_FEATURES + speed] = -10.0;
    ModelArtifact {
        agent: Some(agent),
        ..shipped()
    }
}

#[test]
fn worse_weights_are_discarded_even_if_the_baseline_is_fifo() {
    // The cluster is busy enough for the agent to have a choice, and the fast GPUs suffice for all jobs.
    let jobs =
        (0..200).map(|number| mixed_gpus::job(number, 120_000 * number as u64, 1, 3_600_000));
    let mut cluster = mixed_gpus::cluster(&["a100", "v100"]);
    cluster
        .gpu_models
        .insert("v100".into(), SimGpuModel { speed: 0.4 });
    let site = SiteTrainer {
        settings: mixed_gpus::default_settings(cluster, jobs.collect(), 0),
        current: ModelArtifact::untrained(),
        baseline_policy: Some("fifo".into()),
        agent: AgentOptions::default(),
    };
    assert_eq!(
        site.revert_if_worse(prefers_slow_gpus(), 1).unwrap(),
        site.current
    );
}

#[test]
fn an_agent_that_prefers_slow_gpus_is_not_promoted() {
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(
        folder.path().join("blunderer"),
        prefers_slow_gpus().to_bytes(),
    )
    .unwrap();
    for (objective, measure) in [("completion-time", "as long"), ("slowdown", "slowed down")] {
        let options = format!("--candidate blunderer --objective {objective}");
        let output = train(folder.path(), 16, MIXED_CLUSTER, &options);
        assert!(output.status.success(), "{output:?}");
        let file = std::fs::read(folder.path().join("out").join(TrainingResult::FILE)).unwrap();
        let TrainingResult { wins, summary, .. } = serde_json::from_slice(&file).unwrap();
        assert!(
            !wins && summary.starts_with("it is worse") && summary.contains(measure),
            "{summary}"
        );
    }
}

/// Trains on a few short jobs, each changed by `edit`.
fn candidate_for(out: &Path, edit: fn(&mut GroupSpec)) -> ModelArtifact {
    let jobs = (0..8).map(|number| {
        let mut job = mixed_gpus::job(number, 60_000 * number as u64, 1, 120_000);
        edit(&mut Arc::make_mut(&mut job.spec).groups[0]);
        job
    });
    let site = SiteTrainer {
        settings: mixed_gpus::default_settings(mixed_gpus::cluster(&["a100"]), jobs.collect(), 0),
        current: shipped(),
        baseline_policy: None,
        agent: AgentOptions {
            num_iterations: Some(1),
            ..AgentOptions::default()
        },
    };
    let options = SearchOptions {
        out: out.to_owned(),
        seed: 0,
        generations: 5,
        jobs: 1,
    };
    site.train(&options).expect("training succeeds")
}

#[test]
fn a_history_without_gpu_jobs_keeps_the_agent() {
    let candidate = candidate_for(tempfile::tempdir().unwrap().path(), |group| {
        group.resources.milligpu = 0;
        group.resources.millicpu = 1_000;
    });
    assert_eq!(candidate.agent, shipped().agent);
}

#[test]
fn sizing_search_discards_the_trials_of_another_history() {
    let folder = tempfile::tempdir().unwrap();
    let trials = folder.path().join("costs-0.txt");
    std::fs::write(&trials, "another history\n").unwrap();
    candidate_for(folder.path(), |group| group.max_workers = 2);
    let trials = std::fs::read_to_string(trials).unwrap();
    assert!(
        trials.lines().count() > 1 && !trials.contains("another"),
        "{trials}"
    );
}

#[test]
fn a_short_history_is_refused() {
    let output = train(tempfile::tempdir().unwrap().path(), 1, CLUSTER, "");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && stderr.contains("20 jobs have finished"),
        "{stderr}"
    );
}
