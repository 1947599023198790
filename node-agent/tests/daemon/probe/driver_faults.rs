//! Tests of the probe when the driver hangs or fails.

use berth_agent::gpu::protocol::ProbeMessage;
use berth_fake_nvml::scenario::{HangingCall, NvmlScenario, XidEvent};
use berth_types::GpuCondition;

use super::harness::TestProbe;

fn hang(call: &str, gpu: Option<u32>) -> HangingCall {
    HangingCall {
        call: call.into(),
        gpu,
        from: 0.0,
        until: None,
    }
}

#[test]
fn hung_call_blocks_only_its_gpu() {
    let mut scenario = NvmlScenario::healthy(3);
    let mut probe = TestProbe::fake(&scenario);
    for index in 0..3 {
        probe.reading(index, "a reading", |_| true);
    }
    scenario.hang = vec![hang("nvmlDeviceGetPowerUsage", Some(1))];
    probe.play(&scenario);
    let waiting = probe.wait_for("a beat that tells the call", |line| match line {
        ProbeMessage::Heartbeat(beat) => {
            let gpu_call = beat.waiting.iter().find(|w| w.index.is_some());
            gpu_call.filter(|w| w.for_ms >= 500).cloned()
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
    probe.reading(1, "a reading after the hang", |_| true);
}

#[test]
fn heartbeat_continues_while_nvml_init_hangs() {
    let mut scenario = NvmlScenario::healthy(1);
    scenario.hang = vec![hang("nvmlInit_v2", None)];
    let mut probe = TestProbe::fake(&scenario);
    let waiting = probe.wait_for("a beat that tells the call", |line| match line {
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
    probe.reading(1, "a reading", |_| true);
    probe.reading(2, "a reading", |_| true);
}

#[test]
fn probe_exits_with_agent_despite_hung_calls() {
    let mut scenario = NvmlScenario::healthy(2);
    scenario.hang = vec![hang("*", None), hang("nvmlShutdown", None)];
    let mut probe = TestProbe::fake(&scenario);
    probe.wait_for("a beat that tells a call", |line| match line {
        ProbeMessage::Heartbeat(beat) if !beat.waiting.is_empty() => Some(()),
        _ => None,
    });
    probe.close_and_wait();
}

#[test]
fn xids_are_reported_in_order() {
    let mut scenario = NvmlScenario::healthy(2);
    scenario.event = vec![
        XidEvent {
            at: 0.6,
            gpu: 1,
            xid: 79,
        },
        XidEvent {
            at: 0.7,
            gpu: 0,
            xid: 31,
        },
    ];
    let mut probe = TestProbe::fake(&NvmlScenario::healthy(2));
    // The first readings wait until the probe listens for events.
    probe.reading(1, "a reading", |_| true);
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
    probe.reading(1, "a reading", |_| true);
    scenario.event = vec![XidEvent {
        at: 0.1,
        gpu: 1,
        xid: 48,
    }];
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
    probe.reading(0, "a reading", |_| true);
    scenario.gpu[0].lost_from = Some(0.0);
    scenario.event = vec![XidEvent {
        at: 0.0,
        gpu: 0,
        xid: 79,
    }];
    probe.play(&scenario);
    let mut lost = None;
    let mut xid = None;
    probe.wait_for("the loss and the XID", |line| {
        match line {
            ProbeMessage::Reading { reading, .. } if reading.condition == GpuCondition::Lost => {
                lost = Some((reading.index, reading.temp_c));
            }
            ProbeMessage::Xid(x) => xid = Some((x.index, x.xid)),
            _ => {}
        }
        (lost.is_some() && xid.is_some()).then_some(())
    });
    assert_eq!((lost, xid), (Some((0, None)), Some((0, 79))));
    probe.reading(1, "a reading of the other", |r| {
        r.condition == GpuCondition::Answering
    });
}

#[test]
fn required_reset_is_reported() {
    let mut scenario = NvmlScenario::healthy(1);
    scenario.gpu[0].reset_from = Some(0.0);
    let mut probe = TestProbe::fake(&scenario);
    probe.reading(0, "its state", |r| {
        r.condition == GpuCondition::ResetRequired
    });
}

#[test]
fn unloaded_driver_is_reported() {
    let mut scenario = NvmlScenario::healthy(1);
    scenario.driver_loaded = false;
    let reason = TestProbe::fake(&scenario).wait_for("why", |line| match line {
        ProbeMessage::Failed { reason } => Some(reason.clone()),
        _ => None,
    });
    assert!(reason.contains("driver is not loaded"), "{reason}");
}

#[test]
fn ecc_error_storm_is_read() {
    use berth_fake_nvml::scenario::ValueCurve;
    let mut scenario = NvmlScenario::healthy(1);
    let storm = ValueCurve::Ramp {
        start: 0.0,
        per_second: 1_000_000.0,
    };
    scenario.gpu[0]
        .values
        .insert("ecc_corrected_volatile".into(), storm);
    let mut probe = TestProbe::fake(&scenario);
    let first = probe
        .reading(0, "a reading", |_| true)
        .ecc
        .corrected_volatile
        .unwrap();
    let later = probe.reading(0, "more errors", |r| {
        r.ecc.corrected_volatile.is_some_and(|n| n > first + 50_000)
    });
    assert_eq!(later.ecc.uncorrected_volatile, Some(0));
}
