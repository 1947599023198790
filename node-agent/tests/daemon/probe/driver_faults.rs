//! Tests of the probe when the driver hangs or fails.

use berth_agent::gpu::protocol::ProbeMessage;
use berth_fake_nvml::scenario::{NvmlScenario, ValueCurve, XidEvent};
use berth_types::GpuCondition;

use super::harness::{TestProbe, hang};

/// A driver error with the code `xid`, raised `at` seconds into the scenario.
fn xid_event(at: f64, gpu: u32, xid: u64) -> XidEvent {
    XidEvent {
        at,
        gpu,
        xid,
        gpu_instance_id: None,
    }
}

#[test]
fn hung_call_blocks_only_its_gpu() {
    let mut scenario = NvmlScenario::healthy(3);
    let mut probe = TestProbe::fake(&scenario);
    for index in 0..3 {
        probe.next_reading(index);
    }

    scenario.hang = vec![hang("nvmlDeviceGetPowerUsage", Some(1))];
    probe.play(&scenario);
    let waiting = probe.wait_for("a hung call in a heartbeat", |line| match line {
        ProbeMessage::Heartbeat(beat) => {
            let gpu_call = beat.waiting.iter().find(|call| call.index.is_some());
            // Heartbeats also list calls that are merely in progress.
            gpu_call.filter(|call| call.for_ms >= 500).cloned()
        }
        _ => None,
    });
    assert_eq!(waiting.index, Some(1));
    assert_eq!(waiting.call, "nvmlDeviceGetPowerUsage");

    let mut counts = [0; 3];
    probe.wait_for("readings of the others", |line| {
        if let ProbeMessage::Reading { reading, .. } = line {
            counts[usize::from(reading.index)] += 1;
        }
        (counts[0] >= 5 && counts[2] >= 5).then_some(())
    });
    assert_eq!(counts[1], 0);

    // Readings resume once the call returns.
    scenario.hang.clear();
    probe.play(&scenario);
    probe.next_reading(1);
}

#[test]
fn heartbeat_continues_while_nvml_init_hangs() {
    let mut scenario = NvmlScenario::healthy(1);
    scenario.hang = vec![hang("nvmlInit_v2", None)];
    let mut probe = TestProbe::fake(&scenario);
    let waiting = probe.wait_for("a hung call in a heartbeat", |line| match line {
        ProbeMessage::Heartbeat(beat) => beat.waiting.iter().find(|w| w.for_ms >= 200).cloned(),
        _ => None,
    });
    assert_eq!((waiting.index, waiting.call.as_str()), (None, "nvmlInit"));
}

#[test]
fn hang_during_discovery_does_not_block_other_gpus() {
    let mut scenario = NvmlScenario::healthy(3);
    scenario.hang = vec![hang("nvmlDeviceGetHandleByIndex_v2", Some(0))];
    let mut probe = TestProbe::fake(&scenario);
    probe.next_reading(1);
    probe.next_reading(2);
}

#[test]
fn probe_exits_with_agent_despite_hung_calls() {
    let mut scenario = NvmlScenario::healthy(2);
    scenario.hang = vec![hang("*", None), hang("nvmlShutdown", None)];
    let mut probe = TestProbe::fake(&scenario);
    probe.wait_for("a hung call in a heartbeat", |line| match line {
        ProbeMessage::Heartbeat(beat) if !beat.waiting.is_empty() => Some(()),
        _ => None,
    });
    probe.close_and_wait();
}

#[test]
fn xids_are_reported_in_order() {
    let mut scenario = NvmlScenario::healthy(2);
    scenario.event = vec![xid_event(0.6, 1, 79), xid_event(0.7, 0, 31)];
    let mut probe = TestProbe::fake(&NvmlScenario::healthy(2));
    // The first readings wait until the probe listens for events.
    probe.next_reading(1);
    probe.play(&scenario);
    let mut xids = Vec::new();
    probe.wait_for("two XIDs", |line| {
        if let ProbeMessage::Xid(xid) = line {
            xids.push((xid.index, xid.xid));
        }
        (xids.len() == 2).then_some(())
    });
    assert_eq!(xids, [(1, 79), (0, 31)]);
}

#[test]
fn gpu_without_event_support_does_not_affect_others() {
    let mut scenario = NvmlScenario::healthy(2);
    scenario.gpu[0].unsupported = vec!["nvmlDeviceRegisterEvents".into()];
    let mut probe = TestProbe::fake(&scenario);
    probe.next_reading(1);
    scenario.event = vec![xid_event(0.1, 1, 48)];
    probe.play(&scenario);
    let xid = probe.wait_for("an XID", |line| match line {
        ProbeMessage::Xid(xid) => Some(xid.clone()),
        _ => None,
    });
    assert_eq!((xid.index, xid.xid), (1, 48));
}

#[test]
fn vanished_gpu_is_reported_lost_with_its_xid() {
    let mut scenario = NvmlScenario::healthy(2);
    let mut probe = TestProbe::fake(&scenario);
    probe.next_reading(0);
    scenario.gpu[0].lost_from = Some(0.0);
    // XID 79 means that the GPU has fallen off the bus.
    scenario.event = vec![xid_event(0.0, 0, 79)];
    probe.play(&scenario);

    let mut lost = None;
    let mut xid = None;
    probe.wait_for("the loss and the XID", |line| {
        match line {
            ProbeMessage::Reading { reading, .. } if reading.condition == GpuCondition::Lost => {
                lost = Some((reading.index, reading.temp_c));
            }
            ProbeMessage::Xid(event) => xid = Some((event.index, event.xid)),
            _ => {}
        }
        (lost.is_some() && xid.is_some()).then_some(())
    });
    assert_eq!(lost, Some((0, None)));
    assert_eq!(xid, Some((0, 79)));
    probe.wait_for_reading(1, "a reading of the other GPU", |reading| {
        reading.condition == GpuCondition::Answering
    });
}

#[test]
fn required_reset_is_reported() {
    let mut scenario = NvmlScenario::healthy(1);
    scenario.gpu[0].reset_from = Some(0.0);
    let mut probe = TestProbe::fake(&scenario);
    probe.wait_for_reading(0, "the need for a reset", |reading| {
        reading.condition == GpuCondition::ResetRequired
    });
}

#[test]
fn unloaded_driver_is_reported() {
    let mut scenario = NvmlScenario::healthy(1);
    scenario.driver_loaded = false;
    let reason = TestProbe::fake(&scenario).wait_for("a failure", |line| match line {
        ProbeMessage::Failed { reason } => Some(reason.clone()),
        _ => None,
    });
    assert!(reason.contains("driver is not loaded"), "{reason}");
}

#[test]
fn ecc_error_storm_is_read() {
    let mut scenario = NvmlScenario::healthy(1);
    let storm = ValueCurve::Ramp {
        start: 0.0,
        per_second: 1_000_000.0,
    };
    scenario.gpu[0]
        .values
        .insert("ecc_corrected_volatile".into(), storm);
    let mut probe = TestProbe::fake(&scenario);
    let first = probe.next_reading(0).ecc.corrected_volatile.unwrap();
    let later = probe.wait_for_reading(0, "more errors", |r| {
        r.ecc.corrected_volatile.is_some_and(|n| n > first + 50_000)
    });
    assert_eq!(later.ecc.uncorrected_volatile, Some(0));
}
