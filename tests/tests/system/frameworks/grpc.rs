//! `examples/grpc`: a client that has nothing of Berth's but its protos gets launchers, watched checkpoints and workflows.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use berth_proto::v1::{Job, JobState};
use berth_tests::examples;

const SOON: Duration = Duration::from_secs(200);

fn epoch(job: &Job) -> u32 {
    job.attempt.as_ref().map_or(0, |attempt| attempt.epoch)
}

/// The node that wrote a checkpoint of the current attempt which another one has too.
fn writer(job: &Job) -> Option<&String> {
    let is_safe = |at: &&berth_proto::v1::CheckpointPlaces| {
        at.epoch == epoch(job) && !at.copied_to.is_empty()
    };
    job.node_names
        .get(&job.places.iter().find(is_safe)?.written_on?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_workflow_with_torchrun_is_scaled_and_loses_a_node() {
    let environment = examples::isolated_environment("training").unwrap();
    let mut cluster = examples::cluster_that_loses_nodes().await.unwrap();
    let client = cluster.client().unwrap();
    let (sources, folder) = (
        Path::new(env!("CARGO_MANIFEST_DIR")).join(".."),
        cluster.dir().join("grpc"),
    );
    std::fs::create_dir(&folder).unwrap();
    for file in ["client.py", "prepare.py", "train.py", "evaluate.py"] {
        std::fs::copy(sources.join("examples/grpc").join(file), folder.join(file)).unwrap();
    }
    let address = cluster.addresses().join(",");
    let python = |args: &[&str]| {
        let done = Command::new(environment.join("bin/python"))
            .arg(folder.join("client.py"))
            .args(args)
            .envs([("BERTH_ADDR", address.as_str()), ("PAUSE", "0.15")])
            .envs([("BERTH_SOURCES", &sources), ("CONDA_PREFIX", &environment)])
            .output()
            .unwrap();
        assert!(done.status.success(), "{args:?}: {done:?}");
        String::from_utf8(done.stdout).unwrap()
    };
    assert_eq!(python(&["submit"]), "1 2 3\n");
    let has_saved = |job: &Job| writer(job).is_some();
    let (four, _) = client.wait(2, "has saved", SOON, has_saved).await.unwrap();
    python(&["scale", "2", "2"]);
    let has_saved_again = |job: &Job| epoch(job) > epoch(&four) && has_saved(job);
    let (two, _) = client
        .wait(2, "has saved on two workers", SOON, has_saved_again)
        .await
        .unwrap();

    let agent = cluster.agent_named(writer(&two).unwrap()).unwrap();
    cluster.kill_node(agent);
    // All nodes are on this machine, and could read the lost one's files.
    std::fs::remove_dir_all(&cluster.agents[agent].data_dir).unwrap();
    std::fs::remove_file(folder.join("out/checkpoint.pt")).unwrap();
    let (done, _) = client
        .wait_state(2, JobState::Completed, SOON)
        .await
        .unwrap();
    let sizes: Vec<usize> = done.past.iter().map(|past| past.nodes.len()).collect();
    assert!(
        sizes[0] == 4 && sizes.len() > 2 && sizes[1..].iter().all(|size| *size == 2),
        "{sizes:?}"
    );
    assert_eq!(done.spec.unwrap().groups[0].command, ["train.py"]);
    let resumed = done.past.last().unwrap().resumed_step.unwrap();
    let log = python(&["wait", "2"]);
    assert!(
        resumed >= 40 && log.contains(&format!("rank 0 of 2 starts at step {resumed}\n")),
        "{resumed}: {log}"
    );

    let result = python(&["wait", "3"]);
    let right = result
        .strip_prefix("step 400: ")
        .and_then(|rest| rest.split(' ').next()?.parse::<u32>().ok());
    assert!(right > Some(93), "{result}");
}
