//! Tests of the `Policies` service.

use berth_proto::v1;
use berth_proto::v1::policies_client::PoliciesClient;

use crate::support::{RunningMaster, configs, free_ports, ok};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rollout_names_the_configured_training_objective() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = configs(dir.path(), &free_ports(1)).remove(0);
    config.train_objective = "slowdown";
    let master = RunningMaster::start(&config).await;
    let rollout = ok(PoliciesClient::new(master.channel()).get(v1::GetPolicyRequest {})).await;
    assert_eq!(rollout.train_objective, "slowdown");
    master.stop().await;
}
