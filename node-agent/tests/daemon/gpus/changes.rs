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

#[tokio::test(flavor = "multi_thread")]
async fn mig_instances_get_their_own_memory_and_errors() {
    let master = FakeMaster::start().await;
    let capture = include_str!("../../../../tests/fake-nvml/captures/shared-mig.txt");
    let mut scenario = NvmlScenario::parse(capture).unwrap();
    let mut machine = GpuNode::start(&master, &scenario);
    let gpus = registered_spec(&master, 0).await.gpus;
    let sizes = Vec::from_iter(gpus.iter().map(|gpu| gpu.mem_bytes >> 20));
    assert_eq!(sizes, [23_808, 47_616, 16_384]);

    // Memory that a sibling may be using does not make an instance occupied.
    let labels = ["gpu=\"1\"", "device=\"nvidia5\""];
    machine
        .wait_for_series("DCGM_FI_DEV_FB_USED", &labels, "9000.0")
        .await;
    master.launch([on_gpu(key(1, 1, 0), 1, "true")]).await;
    assert_eq!(master.wait_ended(key(1, 1, 0)).await.code, 0);

    scenario.event = vec![XidEvent {
        at: 0.0,
        gpu: 0,
        xid: 94,
        gpu_instance_id: Some(9),
    }];
    machine.play(&scenario);
    for (gpu, xid) in [("gpu=\"2\"", "94.0"), ("gpu=\"0\"", "0.0")] {
        machine
            .wait_for_series("DCGM_FI_DEV_XID_ERRORS", &[gpu], xid)
            .await;
    }
}
