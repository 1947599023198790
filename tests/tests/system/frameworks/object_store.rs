//! The FSDP example, with its checkpoints in SeaweedFS.

use berth_testkit::seaweed::BUCKET;
use berth_tests::examples::isolated_environment;

use crate::bucket::TestBucket;
use crate::checkpoints::object_store::{TrainingSite, losing_nodes};

const EXAMPLE_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/torchrun");
/// Enough that the job still trains when its first checkpoint is durable.
const STEPS: u64 = 160;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fsdp_resumes_on_new_nodes_with_the_weights_of_an_undisturbed_run() {
    // SeaweedFS must start within the network namespace.
    let environment = isolated_environment("training").unwrap();
    let mut site = TrainingSite::start(TestBucket::start(), losing_nodes()).await;
    let file = format!(
        "launcher = 'torchrun'
command = 'fsdp.py'
upload = '{EXAMPLE_DIR}'
workers = 2
workers_per_node = 1
gpus = 1
cpus = 1
restart.max_restarts = 0
checkpoint.watch = 'out/step-*'
checkpoint.dir = 's3://{BUCKET}/fsdp'
env.CONDA_PREFIX = {environment:?}
env.STEPS = '{STEPS}'
"
    );
    let job = site.submit(&format!("{file}env.PAUSE = '0.1'")).await;
    let durable_step = site.wait_durable(job, 20).await.checkpoints[0].step;
    site.destroy_nodes().await;
    site.start_spare_nodes().await;

    let resumed = site.complete(job).await;
    let first_step = resumed.first_steps[0];
    assert!((durable_step..STEPS).contains(&first_step), "{resumed:?}");
    assert_eq!(resumed.first_steps, [first_step; 2]);
    site.wait_durable(job, STEPS).await;
    assert_eq!(resumed.weights, site.run(&file).await.weights);
    site.finish().await;
}
