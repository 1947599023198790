//! NVML event sets, which deliver the scenario's XID errors.

use std::collections::BTreeSet;
use std::ffi::c_uint;
use std::sync::Mutex;
use std::time::{Duration, Instant, SystemTime};

use nvml_wrapper_sys::bindings as c;

use super::{INVALID, NO_MIG_INSTANCE, OK, gpu_handle, put, query_gpu, status};
use crate::playback::{self, ActiveScenario};
use crate::scenario::XidEvent;

/// How often a waiting call checks for a due event.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The object behind an `nvmlEventSet_t`.
type EventSet = Mutex<EventSetState>;

struct EventSetState {
    /// Indices of the GPUs that are registered with this set.
    gpus: BTreeSet<u32>,
    /// Start time of the scenario that `since_s` and `delivered` refer to.
    scenario_start: SystemTime,
    /// Events before this scenario time predate the set, and are not delivered.
    since_s: f64,
    /// Indices of the events already returned.
    delivered: BTreeSet<usize>,
}

impl EventSetState {
    /// Returns the earliest due event, and marks it as delivered.
    fn take_due_event(&mut self, active: &ActiveScenario) -> Option<XidEvent> {
        if self.scenario_start != active.start {
            // Deliver all events of a scenario that starts while this set exists.
            self.since_s = 0.0;
            self.scenario_start = active.start;
            self.delivered.clear();
        }
        let due = self.since_s..=active.elapsed_s();
        let events = active.scenario.event.iter().enumerate();
        let (index, event) = events
            .filter(|(_, event)| due.contains(&event.at) && self.gpus.contains(&event.gpu))
            .filter(|(index, _)| !self.delivered.contains(index))
            .min_by(|(_, a), (_, b)| a.at.total_cmp(&b.at))?;
        self.delivered.insert(index);
        Some(event.clone())
    }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn nvmlEventSetCreate(out: *mut c::nvmlEventSet_t) -> c::nvmlReturn_t {
    let result = playback::begin_call("nvmlEventSetCreate").map(|active| {
        let state = EventSetState {
            gpus: BTreeSet::new(),
            scenario_start: active.start,
            since_s: active.elapsed_s(),
            delivered: BTreeSet::new(),
        };
        Box::into_raw(Box::new(EventSet::new(state))) as c::nvmlEventSet_t
    });
    // SAFETY: passes on the caller's pointer.
    unsafe { put(out, result) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn nvmlEventSetFree(set: c::nvmlEventSet_t) -> c::nvmlReturn_t {
    if set.is_null() {
        return INVALID;
    }
    // SAFETY: a set comes from `nvmlEventSetCreate`, and NVML forbids its use after this call.
    drop(unsafe { Box::from_raw(set.cast::<EventSet>()) });
    OK
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn nvmlDeviceGetSupportedEventTypes(
    device: c::nvmlDevice_t,
    out: *mut u64,
) -> c::nvmlReturn_t {
    let result = query_gpu("nvmlDeviceGetSupportedEventTypes", device, |_, _, _| {
        Ok(u64::from(c::nvmlEventTypeXidCriticalError))
    });
    // SAFETY: passes on the caller's pointer.
    unsafe { put(out, result) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn nvmlDeviceRegisterEvents(
    device: c::nvmlDevice_t,
    _types: u64,
    set: c::nvmlEventSet_t,
) -> c::nvmlReturn_t {
    // SAFETY: a set comes from `nvmlEventSetCreate` and is not freed yet.
    let Some(set) = (unsafe { set.cast::<EventSet>().as_ref() }) else {
        return INVALID;
    };
    let result = query_gpu("nvmlDeviceRegisterEvents", device, |_, index, _| {
        set.lock().map_err(|_| INVALID)?.gpus.insert(index);
        Ok(())
    });
    status(result)
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn nvmlEventSetWait_v2(
    set: c::nvmlEventSet_t,
    data: *mut c::nvmlEventData_t,
    timeout_ms: c_uint,
) -> c::nvmlReturn_t {
    // SAFETY: a set comes from `nvmlEventSetCreate` and is not freed yet.
    let Some(set) = (unsafe { set.cast::<EventSet>().as_ref() }) else {
        return INVALID;
    };
    let deadline = Instant::now() + Duration::from_millis(timeout_ms.into());
    loop {
        let active = match playback::begin_call("nvmlEventSetWait_v2") {
            Ok(active) => active,
            Err(code) => return code,
        };
        let Ok(mut state) = set.lock() else {
            return INVALID;
        };
        if let Some(due) = state.take_due_event(&active) {
            let event = c::nvmlEventData_t {
                device: gpu_handle(due.gpu),
                eventType: u64::from(c::nvmlEventTypeXidCriticalError),
                eventData: due.xid,
                gpuInstanceId: due.gpu_instance_id.unwrap_or(NO_MIG_INSTANCE),
                computeInstanceId: NO_MIG_INSTANCE,
            };
            // SAFETY: passes on the caller's pointer.
            return unsafe { put(data, Ok(event)) };
        }
        drop(state);
        let remaining = deadline.saturating_duration_since(Instant::now());
        if remaining.is_zero() {
            return c::nvmlReturn_enum_NVML_ERROR_TIMEOUT;
        }
        std::thread::sleep(remaining.min(POLL_INTERVAL));
    }
}
