//! Listens for the driver's XID error events.

use std::sync::mpsc::Sender;
use std::time::Duration;

use berth_agent_core::telemetry::GpuXid;
use nvml_wrapper::bitmasks::event::EventTypes;
use nvml_wrapper::enums::event::XidError;
use nvml_wrapper::error::NvmlError;
use nvml_wrapper::{Device, EventSet, Nvml};

use super::caller::CallTracker;
use super::{ProbeContext, emit};
use crate::clock::wall_ms;
use crate::gpu::protocol::ProbeMessage;

/// Timeout of one event wait: well below any deadline, so that the call is not mistaken for a hang.
const WAIT_MS: u32 = 500;
/// Pause after a call that failed at once.
const ERROR_BACKOFF: Duration = Duration::from_secs(1);
/// NVML's value for an unknown XID.
const UNKNOWN_XID: u64 = 999;

/// Listens for ever, unless no GPU supports events. Signals `ready` once no event can be missed.
pub(super) fn listen(context: &ProbeContext, nvml: &'static Nvml, count: u16, ready: &Sender<()>) {
    let tracker = context.new_tracker(None);
    let mut devices: Vec<(u16, Device<'static>)> = (0..count)
        .filter(|index| context.options.is_selected(*index))
        .filter_map(|index| {
            let device = tracker.open_device(nvml, index)?;
            reports_xids(&tracker, &device).then_some((index, device))
        })
        .collect();
    let Some(set) = register(&tracker, nvml, &mut devices) else {
        return;
    };
    let _ = ready.send(());

    loop {
        match tracker.track("nvmlEventSetWait", || set.wait(WAIT_MS)) {
            Ok(event) if event.event_type.contains(EventTypes::CRITICAL_XID_ERROR) => {
                let source = devices
                    .iter()
                    .find(|(_, device)| is_same_device(device, &event.device));
                let xid = match event.event_data {
                    Some(XidError::Value(xid)) => xid,
                    Some(XidError::Unknown) | None => UNKNOWN_XID,
                };
                if let Some(&(index, _)) = source {
                    emit(&ProbeMessage::Xid(GpuXid {
                        index,
                        at_ms: wall_ms(),
                        xid,
                    }));
                }
            }
            Ok(_) | Err(NvmlError::Timeout) => {}
            // One GPU may be lost while the others still produce events.
            Err(_) => std::thread::sleep(ERROR_BACKOFF),
        }
    }
}

fn reports_xids(tracker: &CallTracker, device: &Device) -> bool {
    let types = tracker.track("nvmlDeviceGetSupportedEventTypes", || {
        device.supported_event_types()
    });
    types.is_ok_and(|types| types.contains(EventTypes::CRITICAL_XID_ERROR))
}

/// Builds an event set of all GPUs that can be registered. A failed registration destroys the set, so start again
/// without that GPU.
fn register(
    tracker: &CallTracker,
    nvml: &'static Nvml,
    devices: &mut Vec<(u16, Device<'static>)>,
) -> Option<EventSet<'static>> {
    while !devices.is_empty() {
        let set = tracker
            .track("nvmlEventSetCreate", || nvml.create_event_set())
            .ok()?;
        match register_all(tracker, set, devices) {
            Ok(set) => return Some(set),
            Err(refused) => {
                devices.remove(refused);
            }
        }
    }
    None
}

/// Registers all devices, or returns the position of the first that fails.
fn register_all(
    tracker: &CallTracker,
    mut set: EventSet<'static>,
    devices: &[(u16, Device<'static>)],
) -> Result<EventSet<'static>, usize> {
    for (position, (_, device)) in devices.iter().enumerate() {
        let registered = tracker.track("nvmlDeviceRegisterEvents", || {
            device.register_events(EventTypes::CRITICAL_XID_ERROR, set)
        });
        set = registered.map_err(|_| position)?;
    }
    Ok(set)
}

/// Compares handles rather than UUIDs, because a GPU that has just fallen off the bus cannot be queried.
#[allow(unsafe_code)]
fn is_same_device(first: &Device, second: &Device) -> bool {
    // SAFETY: the handles are only compared, never handed to the library.
    unsafe { first.handle() == second.handle() }
}
