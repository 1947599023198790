//! Runs `examples/spot` from an empty pool, under the default policy.

use std::time::Duration;

use berth_tests::MasterSettings;

use super::{CloudCluster, EXAMPLE_DIR};
use crate::bucket::TestBucket;

const PACKAGE_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../sdk/python");
const NOTICE: Duration = Duration::from_secs(120);

/// Returns the step at which an attempt has started.
fn wait_for_start(cloud: &mut CloudCluster, attempt: u32) -> u32 {
    let logs = format!("berth logs 1 --stdout --attempt {attempt}");
    let output = cloud.run(&format!("eventually says 'starts at step' {logs}; {logs}"));
    output.split_whitespace().last().unwrap().parse().unwrap()
}

/// Gives notice, and ends the instance as soon as the attempt's log is in the store.
fn reclaim_node(cloud: &mut CloudCluster) {
    let node = cloud.json("job 1")["nodes"][0].take();
    let instances = cloud.running();
    let instance = instances
        .iter()
        .find(|instance| node == instance.node)
        .unwrap();
    assert!(instance.is_spot);
    let disk = cloud.cluster.agents[cloud.boots - 1]
        .data_dir
        .with_file_name("");
    cloud.ec2.interrupt(&instance.id, NOTICE);
    cloud.run(&format!(
        "eventually says .saved find {disk:?} -name '*.saved'"
    ));
    cloud.ec2.reclaim(&instance.id);
}

#[tokio::test]
async fn training_that_is_reclaimed_twice_ends_with_the_same_weights() {
    let bucket = TestBucket::start();
    let settings = MasterSettings {
        // The nodes of pools get the keys without being listed.
        extra_toml: format!("{}trusted_nodes = ['head']\n", bucket.site_config()),
        ..MasterSettings::default()
    };
    let mut cloud = CloudCluster::start(1, settings).await;
    // With a distant deadline, the job may rightly wait for minutes after a reclaim.
    cloud.run(&format!(
        "cp -r {EXAMPLE_DIR:?} code; sed -i /^deadline/d code/train.toml
        PYTHONPATH={PACKAGE_DIR:?} STEP_SECONDS=0 python3 -B code/train.py
        berth submit code/train.toml --set env.PYTHONPATH={PACKAGE_DIR:?} --set env.STEP_SECONDS=0.03"
    ));

    let mut step = wait_for_start(&mut cloud, 1);
    for attempt in [2, 3] {
        reclaim_node(&mut cloud);
        let resumed = wait_for_start(&mut cloud, attempt);
        assert!(resumed > step, "attempt {attempt} starts at {resumed}");
        step = resumed;
    }
    cloud.run("berth wait 1");
    assert_eq!(cloud.json("job 1")["restarts"], 0);

    // The default policy would keep the idle node for ten minutes.
    cloud.run("sed 's/max_nodes = .*/max_nodes = 0/' site.toml | berth config apply -");
    cloud.wait_until_empty();
    cloud.run("berth fetch spot-training --to results; cmp weights.json results/weights.json");
    assert_eq!(wait_for_start(&mut cloud, 1), 0);
    let pool = cloud.pool();
    assert_eq!(pool["failed_boots"], 0);
    assert!(pool["cost"]["total"].as_f64().unwrap() > 0.0);
}

#[tokio::test]
async fn training_without_slack_gets_an_on_demand_node() {
    let mut cloud = CloudCluster::start(1, MasterSettings::default()).await;
    cloud.run(&format!(
        "berth submit {EXAMPLE_DIR:?}/train.toml --wait --deadline 65m --set env.PYTHONPATH={PACKAGE_DIR:?} --set env.STEP_SECONDS=0"
    ));
    let instances = cloud.launched();
    assert_eq!(instances.len(), 1);
    assert!(!instances[0].is_spot);
}
