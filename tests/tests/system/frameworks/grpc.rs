//! Runs `examples/grpc`: a client built only from the proto files can use launchers, watched checkpoints and workflows.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use berth_proto::v1::{Job, JobState};
use berth_tests::{TestCluster, examples};

const TIMEOUT: Duration = Duration::from_secs(200);
/// The workflow's jobs prepare, train and evaluate, in that order.
const TRAINING_JOB: u64 = 2;
const EVALUATION_JOB: u64 = 3;
const SCALED_WORKERS: usize = 2;
/// Steps between two checkpoints of `train.py`, which runs 400 in all.
const CHECKPOINT_INTERVAL: u64 = 20;

/// Returns the number of the current attempt, or 0 if there is none.
fn epoch(job: &Job) -> u32 {
    job.attempt.as_ref().map_or(0, |attempt| attempt.epoch)
}

/// Returns the node that wrote a replicated checkpoint of the current attempt.
fn checkpoint_writer(job: &Job) -> Option<&String> {
    let copied = job
        .places
        .iter()
        .find(|place| place.epoch == epoch(job) && !place.copied_to.is_empty())?;
    job.node_names.get(&copied.written_on?)
}

/// Kills a node and deletes its files, which the other nodes on this machine could otherwise read.
fn destroy_node(cluster: &mut TestCluster, name: &str, work_dir: &Path) {
    let agent = cluster.agent_index(name).unwrap();
    cluster.kill_node(agent);
    std::fs::remove_dir_all(&cluster.agents[agent].data_dir).unwrap();
    std::fs::remove_file(work_dir.join("out/checkpoint.pt")).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn torchrun_workflow_survives_scaling_and_node_loss() {
    let environment = examples::isolated_environment("training").unwrap();
    let mut cluster = examples::start_cluster_with_production_timeouts()
        .await
        .unwrap();
    let client = cluster.client().unwrap();
    let repo = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let dir = cluster.dir().join("grpc");
    std::fs::create_dir(&dir).unwrap();
    for file in ["client.py", "prepare.py", "train.py", "evaluate.py"] {
        std::fs::copy(repo.join("examples/grpc").join(file), dir.join(file)).unwrap();
    }
    let address = cluster.addresses().join(",");
    let python = |args: &[&str]| {
        let output = Command::new(environment.join("bin/python"))
            .arg(dir.join("client.py"))
            .args(args)
            // `PAUSE` slows each step, so that training outlasts the scaling and the node loss.
            .envs([("BERTH_ADDR", address.as_str()), ("PAUSE", "0.15")])
            .envs([("BERTH_SOURCES", &repo), ("CONDA_PREFIX", &environment)])
            .output()
            .unwrap();
        assert!(output.status.success(), "{args:?}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    };

    assert_eq!(python(&["submit"]), "1 2 3\n");
    let has_saved = |job: &Job| checkpoint_writer(job).is_some();
    let (initial, _) = client
        .wait(TRAINING_JOB, "has saved", TIMEOUT, has_saved)
        .await
        .unwrap();
    let training_id = TRAINING_JOB.to_string();
    python(&["scale", &training_id, &SCALED_WORKERS.to_string()]);
    let has_saved_again = |job: &Job| epoch(job) > epoch(&initial) && has_saved(job);
    let (scaled, _) = client
        .wait(TRAINING_JOB, "has saved again", TIMEOUT, has_saved_again)
        .await
        .unwrap();

    destroy_node(&mut cluster, checkpoint_writer(&scaled).unwrap(), &dir);
    let (finished, _) = client
        .wait_state(TRAINING_JOB, JobState::Completed, TIMEOUT)
        .await
        .unwrap();
    // One attempt at the original size, one after scaling, and at least one after the node loss.
    let sizes: Vec<usize> = finished.past.iter().map(|past| past.nodes.len()).collect();
    assert!(sizes.len() > 2, "{sizes:?}");
    assert_eq!(sizes[0], 4);
    assert!(sizes[1..].iter().all(|n| *n == SCALED_WORKERS), "{sizes:?}");
    // The stored command is as submitted, without the launcher's wrapping.
    assert_eq!(finished.spec.unwrap().groups[0].command, ["train.py"]);
    let resumed = finished.past.last().unwrap().resumed_step.unwrap();
    let log = python(&["wait", &training_id]);
    // Each of the first two attempts saved at least one checkpoint.
    assert!(resumed >= 2 * CHECKPOINT_INTERVAL, "{resumed}: {log}");
    let start_line = format!("rank 0 of {SCALED_WORKERS} starts at step {resumed}\n");
    assert!(log.contains(&start_line), "{resumed}: {log}");

    let result = python(&["wait", &EVALUATION_JOB.to_string()]);
    let score = result.strip_prefix("step 400: ").expect(&result);
    let accuracy_percent: u32 = score.split(' ').next().unwrap().parse().expect(&result);
    assert!(accuracy_percent > 93, "{result}");
}
