//! MIG mode and its instances.

use std::ffi::c_uint;

use nvml_wrapper_sys::bindings as c;

use super::{INVALID, NOT_FOUND, OK, ask, handle, put};

/// First handle of MIG devices; those of GPUs are small numbers.
const MIG_HANDLES: usize = 0x1_0000;

/// The GPU of a MIG device's handle, and the device's number.
pub(super) fn instance(device: c::nvmlDevice_t) -> Option<(c::nvmlDevice_t, usize)> {
    let number = (device as usize).checked_sub(MIG_HANDLES)?;
    let index = u32::try_from(number / 64).ok()?;
    Some((handle(index), number % 64))
}

/// As [`instance`], for calls that a whole GPU answers too.
pub(super) fn parent(device: c::nvmlDevice_t) -> (c::nvmlDevice_t, Option<usize>) {
    instance(device).map_or((device, None), |(gpu, number)| (gpu, Some(number)))
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn nvmlDeviceGetMigMode(
    device: c::nvmlDevice_t,
    current: *mut c_uint,
    pending: *mut c_uint,
) -> c::nvmlReturn_t {
    let answer = ask("nvmlDeviceGetMigMode", device, |scene, _, gpu| {
        let mode = super::value(scene, gpu, "mig_mode")? as c_uint;
        let next = if gpu.mig_changes { 1 - mode } else { mode };
        Ok((mode, next))
    });
    // SAFETY: passes on the caller's pointers.
    unsafe {
        match put(current, answer.map(|(mode, _)| mode)) {
            OK => put(pending, answer.map(|(_, next)| next)),
            code => code,
        }
    }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn nvmlDeviceGetMaxMigDeviceCount(
    device: c::nvmlDevice_t,
    count: *mut c_uint,
) -> c::nvmlReturn_t {
    let answer = ask("nvmlDeviceGetMaxMigDeviceCount", device, |_, _, gpu| {
        Ok(if gpu.values.contains_key("mig_mode") {
            7
        } else {
            0
        })
    });
    // SAFETY: passes on the caller's pointer.
    unsafe { put(count, answer) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn nvmlDeviceGetMigDeviceHandleByIndex(
    device: c::nvmlDevice_t,
    number: c_uint,
    out: *mut c::nvmlDevice_t,
) -> c::nvmlReturn_t {
    let answer = ask(
        "nvmlDeviceGetMigDeviceHandleByIndex",
        device,
        |_, index, gpu| {
            let there = gpu.mig.len() > number as usize;
            let handle = MIG_HANDLES + index as usize * 64 + number as usize;
            there.then_some(handle as c::nvmlDevice_t).ok_or(NOT_FOUND)
        },
    );
    // SAFETY: passes on the caller's pointer.
    unsafe { put(out, answer) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn nvmlDeviceGetAttributes_v2(
    device: c::nvmlDevice_t,
    attributes: *mut c::nvmlDeviceAttributes_t,
) -> c::nvmlReturn_t {
    let answer = instance(device)
        .ok_or(INVALID)
        .and_then(|(parent, number)| {
            ask("nvmlDeviceGetAttributes_v2", parent, |_, _, gpu| {
                let mig = gpu.mig.get(number).ok_or(NOT_FOUND)?;
                Ok(c::nvmlDeviceAttributes_t {
                    multiprocessorCount: 16,
                    sharedCopyEngineCount: 1,
                    sharedDecoderCount: 1,
                    sharedEncoderCount: 0,
                    sharedJpegCount: 1,
                    sharedOfaCount: 0,
                    gpuInstanceSliceCount: mig.gpu_instance,
                    computeInstanceSliceCount: mig.compute_instance,
                    memorySizeMB: mig.memory_mib,
                })
            })
        });
    // SAFETY: passes on the caller's pointer.
    unsafe { put(attributes, answer) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn nvmlDeviceGetGpuInstanceId(
    device: c::nvmlDevice_t,
    id: *mut c_uint,
) -> c::nvmlReturn_t {
    let answer = instance(device).map(|(_, number)| number as c_uint + 1);
    // SAFETY: passes on the caller's pointer.
    unsafe { put(id, answer.ok_or(INVALID)) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn nvmlDeviceGetComputeInstanceId(
    device: c::nvmlDevice_t,
    id: *mut c_uint,
) -> c::nvmlReturn_t {
    // SAFETY: passes on the caller's pointer.
    unsafe { put(id, instance(device).map(|_| 0).ok_or(INVALID)) }
}
