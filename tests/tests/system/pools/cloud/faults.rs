//! Whatever the cloud does, no instance is leaked or launched twice, and those of others are left alone.

use berth_testkit::moto::ZONES;
use berth_tests::{MasterSettings, configure};

use super::{CloudCluster, OTHER_CLUSTER};

/// Job 1, which needs two nodes.
const SUBMIT_GANG: &str = "echo 'command = \"true\"' | berth submit - --set gpus=1 --set workers=2";

async fn start(masters: u64) -> CloudCluster {
    let settings = MasterSettings {
        policy: Some("autoscale:scan=1,idle=5+learned"),
        ..MasterSettings::default()
    };
    CloudCluster::start(masters, settings).await
}

fn wait_for_listing(cloud: &mut CloudCluster) {
    let listings = |cloud: &CloudCluster| cloud.ec2.requests("DescribeInstances").len();
    let before = listings(cloud);
    cloud.until("the leader lists instances", |cloud| {
        listings(cloud) > before
    });
}

#[tokio::test]
async fn new_leader_finishes_a_launch_that_was_neither_answered_nor_listed() {
    let mut cloud = start(3).await;
    cloud.holds_boots = true;
    cloud.ec2.lose_answers("RunInstances", usize::MAX);
    cloud.ec2.delay_listings();
    cloud.run(SUBMIT_GANG);
    cloud.until("the launch lands", |cloud| !cloud.running().is_empty());

    let status = cloud.json("status");
    for master in status["masters"].as_array().unwrap() {
        if master["leader"] == true {
            cloud
                .cluster
                .kill_master(master["id"].as_str().unwrap().parse().unwrap());
        }
    }
    assert!(
        cloud
            .cluster
            .masters
            .values()
            .any(|master| master.daemon.is_none())
    );
    wait_for_listing(&mut cloud);
    cloud.ec2.heal();
    // The tokens are the old leader's.
    cloud.holds_boots = false;
    cloud.run("berth wait 1");
    cloud.wait_until_empty();
    assert_eq!(cloud.launched().len(), 2);
}

#[tokio::test]
async fn gang_takes_the_next_zone_and_leaves_foreign_instances_alone() {
    let mut cloud = start(1).await;
    let subnets = cloud.ec2.subnets();
    cloud.ec2.refuse(
        &["RunInstances", &subnets[0]],
        "InsufficientInstanceCapacity",
    );
    cloud.ec2.lose_answers("TerminateInstances", 1);
    cloud.holds_boots = true;
    cloud.run(SUBMIT_GANG);
    cloud.until("the launch lands", |cloud| !cloud.running().is_empty());
    cloud
        .ec2
        .copy_launch(&cloud.running()[0].launch_key, OTHER_CLUSTER);
    cloud.run("eventually says NodesBooting berth job 1");
    cloud.run("says InsufficientInstanceCapacity berth events");
    wait_for_listing(&mut cloud);

    cloud.holds_boots = false;
    cloud.run("berth wait 1");
    cloud.wait_until_empty();
    let instances = cloud.ec2.instances();
    assert_eq!(instances.len(), 4);
    for instance in instances {
        assert_eq!(instance.zone, ZONES[1]);
        assert!(!instance.is_spot);
        assert_eq!(instance.is_running, instance.launch_key == OTHER_CLUSTER);
    }
    assert!(!cloud.run("berth events").contains("node.lost"));
}

#[tokio::test]
async fn instance_that_cannot_join_is_replaced() {
    let mut cloud = start(1).await;
    configure(&cloud.cluster.agents[0].config, "memory = 'plenty'").unwrap();
    cloud.run("berth run --gpus 1 -- true; says pool.boot_failed berth events");
    cloud.wait_until_empty();
    assert_eq!(cloud.launched().len(), 2);
    assert_eq!(cloud.pool()["failed_boots"], 1);
}

#[tokio::test]
async fn missing_permission_is_shown_to_users_and_operators() {
    let mut cloud = start(1).await;
    cloud.ec2.refuse(&["RunInstances"], "UnauthorizedOperation");
    cloud.run(SUBMIT_GANG);
    for command in ["why 1", "pools burst", "events", "doctor"] {
        cloud.run(&format!(
            "eventually says UnauthorizedOperation berth {command}"
        ));
    }
    assert_eq!(cloud.pool()["last_error"]["kind"], "rejected");
    assert!(cloud.launched().is_empty());
}
