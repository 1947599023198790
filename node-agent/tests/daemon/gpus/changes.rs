//! Tests of hardware and drivers that change under the agent.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn cards_with_new_uuids_replace_the_old_ones() {
    let master = FakeMaster::start().await;
    let mut scenario = NvmlScenario::healthy(2);
    let mut machine = GpuNode::start(&master, &scenario);
    wait_for_gpus(&master, 2).await;
    machine.node.stop_agent();
    scenario.gpu[0].uuid = Some("GPU-c".into());
    scenario.gpu[1].uuid = Some("GPU-d".into());
    machine.play(&scenario);
    machine.node.start_agent();
    for index in 1.. {
        let gpus = registered_spec(&master, index).await.gpus;
        assert_eq!(gpus.len(), 2);
        if gpus[0].uuid == "GPU-c" && gpus[1].uuid == "GPU-d" {
            break;
        }
    }
}
