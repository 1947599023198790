//! Tests of hardware and drivers that change under the agent.

use berth_agent_protocol::TaskEvent;
use berth_types::GpuEvent;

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

/// Whether the agent's latest report on its first GPU offers it for tasks.
fn is_offered(master: &FakeMaster) -> bool {
    let latest = master
        .events()
        .into_iter()
        .rev()
        .find_map(|event| match event {
            TaskEvent::Gpu(GpuEvent::Digests(digests)) => Some(digests[0].occupied.is_none()),
            _ => None,
        });
    latest == Some(true)
}

#[tokio::test(flavor = "multi_thread")]
async fn gpus_take_no_tasks_until_cuda_starts() {
    let master = FakeMaster::start().await;
    let mut scenario = NvmlScenario::healthy(1);
    scenario.cuda_error = 802;
    let mut machine = GpuNode::start(&master, &scenario);
    wait_for_gpus(&master, 1).await;
    master.launch([on_gpu(key(1, 1, 0), 0, "true")]).await;
    let exit = master.wait_ended(key(1, 1, 0)).await;
    assert!(exit.node_fault && exit.reason.contains("802"), "{exit:?}");
    until("the GPU is withdrawn", || !is_offered(&master)).await;
    master.launch_script(key(2, 1, 0), "true").await;
    assert_eq!(master.wait_ended(key(2, 1, 0)).await.code, 0);

    machine.play(&NvmlScenario::healthy(1));
    until("the GPU is offered", || is_offered(&master)).await;
    master.launch([on_gpu(key(3, 1, 0), 0, "true")]).await;
    assert_eq!(master.wait_ended(key(3, 1, 0)).await.code, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_driver_is_awaited_and_late_card_is_offered() {
    let master = FakeMaster::start().await;
    let mut scenario = NvmlScenario::healthy(1);
    scenario.hang = vec![HangingCall {
        call: "nvmlInit_v2".into(),
        gpu: None,
        from: 0.0,
        until: Some(12.0),
    }];
    let mut machine = GpuNode::start(&master, &scenario);
    assert_eq!(registered_spec(&master, 0).await.gpus.len(), 1);

    machine.play(&NvmlScenario::healthy(2));
    // A failure brings the next driver check forward.
    master.launch([on_gpu(key(1, 1, 0), 0, "false")]).await;
    wait_for_gpus(&master, 2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn amd_cards_are_followed_as_they_appear_and_are_partitioned() {
    let master = FakeMaster::start().await;
    let dir = tempfile::tempdir().unwrap();
    let sysfs = dir.path().join("sys");
    let add_node = |number: u32, location: u32| {
        let node = sysfs.join(format!("class/kfd/kfd/topology/nodes/{number}"));
        std::fs::create_dir_all(&node).unwrap();
        let properties = format!("simd_count 608\ndevice_id 29857\nlocation_id {location}\n");
        std::fs::write(node.join("properties"), properties).unwrap();
    };
    add_node(1, 0x500);
    let config =
        format!("gpus = 'auto'\nsysfs = {sysfs:?}\n[telemetry]\nlibrary = '/does/not/exist.so'\n");
    let _node = TestNode::start_in(dir, &[&master.address], &config, &[]);
    wait_for_gpus(&master, 1).await;
    add_node(2, 0x600);
    wait_for_gpus(&master, 2).await;
    add_node(3, 0x501);
    wait_for_gpus(&master, 3).await;
    let spec = registered_spec(&master, master.registration_count() - 1).await;
    let models = Vec::from_iter(spec.gpus.iter().map(|gpu| gpu.model.as_str()));
    assert_eq!(models, ["mi300x-1of2", "mi300x", "mi300x-1of2"]);
}

mod namespaces {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn gpu_without_minor_number_runs_tasks_under_accounts() {
        let master = FakeMaster::start().await;
        let mut scenario = NvmlScenario::healthy(1);
        scenario.gpu[0].unsupported = vec!["nvmlDeviceGetMinorNumber".into()];
        let mut machine = GpuNode::start(&master, &scenario);
        wait_for_gpus(&master, 1).await;
        machine.node.stop_agent();
        let file = machine.node.dir.path().join("agent.toml");
        let config = std::fs::read_to_string(&file).unwrap();
        let config = config.replace("accounts = 'agent'", "accounts = 'submitter'");
        std::fs::write(file, config + "[account_rules]\nallow = ['root']\n").unwrap();
        machine.node.start_agent();

        let note = "devices not enforced: the driver names no device files";
        master
            .wait_for_event(note, |event| match event {
                TaskEvent::Host(host) if host.isolation.note.contains(note) => Some(()),
                _ => None,
            })
            .await;
        let task = LaunchTask {
            user: "root".into(),
            ..on_gpu(key(1, 1, 0), 0, "true")
        };
        master.launch([task]).await;
        assert_eq!(master.wait_ended(key(1, 1, 0)).await.code, 0);
    }
}
