//! Listens for the driver's XID error events.

use std::mem::MaybeUninit;
use std::sync::mpsc::Sender;
use std::time::Duration;

use berth_agent_core::telemetry::GpuXid;
use nvml_wrapper::bitmasks::event::EventTypes;
use nvml_wrapper::error::{NvmlError, nvml_sym, nvml_try};
use nvml_wrapper::{Device, EventSet, Nvml};

use super::caller::CallTracker;
use super::{ProbeContext, emit};
use crate::clock::wall_ms;
use crate::gpu::protocol::ProbeMessage;

/// Timeout of one event wait: well below any deadline, so that the call is not mistaken for a hang.
const WAIT_MS: u32 = 500;
/// Pause after a call that failed at once.
const ERROR_BACKOFF: Duration = Duration::from_secs(1);
/// NVML's instance ID in an event that concerns no MIG instance.
const NO_INSTANCE: u32 = u32::MAX;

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
        match tracker.track("nvmlEventSetWait", || wait_for_xid(&set, &devices)) {
            Ok(Some(xid)) => emit(&ProbeMessage::Xid(xid)),
            Ok(None) | Err(NvmlError::Timeout) => {}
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

/// Calls NVML directly, because `nvml-wrapper` drops the event's MIG instance.
#[allow(unsafe_code)]
fn wait_for_xid(
    set: &EventSet,
    devices: &[(u16, Device<'static>)],
) -> Result<Option<GpuXid>, NvmlError> {
    let wait = nvml_sym(set.nvml.lib().nvmlEventSetWait_v2.as_ref())?;
    let mut event = MaybeUninit::zeroed();
    // SAFETY: the set is the library's own, and the library, which is never unloaded, writes a value of this type.
    nvml_try(unsafe { wait(set.handle(), event.as_mut_ptr(), WAIT_MS) })?;
    // SAFETY: the structure holds only integers and a raw pointer, for which zero is valid.
    let event = unsafe { event.assume_init() };
    if event.eventType & EventTypes::CRITICAL_XID_ERROR.bits() == 0 {
        return Ok(None);
    }
    let instance = |id: u32| (id != NO_INSTANCE).then_some(id);
    // Compare handles rather than UUIDs, because a GPU that has just fallen off the bus cannot be queried.
    for (index, device) in devices {
        // SAFETY: the handle is only compared, never handed to the library.
        let handle = unsafe { device.handle() };
        if handle == event.device {
            return Ok(Some(GpuXid {
                index: *index,
                at_ms: wall_ms(),
                xid: event.eventData,
                gpu_instance_id: instance(event.gpuInstanceId),
                compute_instance_id: instance(event.computeInstanceId),
            }));
        }
    }
    Ok(None)
}
