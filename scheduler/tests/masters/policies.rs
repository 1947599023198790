//! Tests of the `Policies` service.

use berth_policy::learned::shipped;
use berth_proto::v1;
use berth_proto::v1::policies_client::PoliciesClient;
use berth_types::{ErrorKind, PolicyArtifact, PolicyChange};

use crate::support::{DEADLINE, RunningMaster, configs, expect_error, free_ports, ok, until};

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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn weights_with_an_agent_are_refused_until_every_master_supports_them() {
    let dir = tempfile::tempdir().unwrap();
    let configs = configs(dir.path(), &free_ports(3));
    // The cluster version does not rise until the third master has reported its own.
    let first = RunningMaster::start(&configs[0]).await;
    let second = RunningMaster::start(&configs[1]).await;
    let status = async || {
        let answer = first.cluster().status(v1::StatusRequest {}).await;
        answer.map_err(|error| error.to_string())
    };
    until("a master leads", DEADLINE, status).await.unwrap();

    let change = PolicyChange::Load(PolicyArtifact {
        file: shipped().to_bytes(),
        ..PolicyArtifact::default()
    });
    let load = async || {
        let request = v1::ChangePolicyRequest::new(&change, "", "ada");
        PoliciesClient::new(first.channel()).change(request).await
    };
    let refused = expect_error(load()).await;
    assert_eq!(refused.kind, ErrorKind::FailedPrecondition);
    assert_eq!(refused.reason, "CLUSTER_NOT_UPGRADED");
    assert_eq!(
        refused.message,
        "the artifact has a placement agent, which needs Berth 0.5 or later on every master"
    );
    assert!(refused.hint.contains("upgrade every master"), "{refused:?}");

    let third = RunningMaster::start(&configs[2]).await;
    let retry = async || load().await.map_err(|error| error.to_string());
    until("the weights load", DEADLINE, retry).await.unwrap();
    for master in [first, second, third] {
        master.stop().await;
    }
}
