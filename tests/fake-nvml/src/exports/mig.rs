//! Multi-Instance GPU (MIG) mode and instance queries.

use std::ffi::c_uint;

use nvml_wrapper_sys::bindings as c;

use super::{INVALID, NOT_FOUND, OK, current_value, gpu_handle, put, query_gpu};

/// MIG handles start here. GPU handles are small numbers.
const FIRST_MIG_HANDLE: usize = 0x1_0000;
const HANDLES_PER_GPU: usize = 64;
const MAX_INSTANCES: c_uint = 7;

/// Returns the parent GPU and instance number of a MIG handle, or `None` for a GPU handle.
pub(super) fn decode_handle(device: c::nvmlDevice_t) -> Option<(c::nvmlDevice_t, usize)> {
    let number = (device as usize).checked_sub(FIRST_MIG_HANDLE)?;
    let index = u32::try_from(number / HANDLES_PER_GPU).ok()?;
    Some((gpu_handle(index), number % HANDLES_PER_GPU))
}

/// Like [`decode_handle`], for calls that also accept a whole GPU.
pub(super) fn resolve_parent(device: c::nvmlDevice_t) -> (c::nvmlDevice_t, Option<usize>) {
    decode_handle(device).map_or((device, None), |(gpu, number)| (gpu, Some(number)))
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn nvmlDeviceGetMigMode(
    device: c::nvmlDevice_t,
    current: *mut c_uint,
    pending: *mut c_uint,
) -> c::nvmlReturn_t {
    let result = query_gpu("nvmlDeviceGetMigMode", device, |active, _, gpu| {
        let mode = current_value(active, gpu, "mig_mode")? as c_uint;
        // The mode is 0 or 1, and a pending change flips it.
        let next = if gpu.has_pending_mig_change {
            1 - mode
        } else {
            mode
        };
        Ok((mode, next))
    });
    // SAFETY: passes on the caller's pointers.
    unsafe {
        match put(current, result.map(|(mode, _)| mode)) {
            OK => put(pending, result.map(|(_, next)| next)),
            code => code,
        }
    }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn nvmlDeviceGetMaxMigDeviceCount(
    device: c::nvmlDevice_t,
    count: *mut c_uint,
) -> c::nvmlReturn_t {
    let result = query_gpu("nvmlDeviceGetMaxMigDeviceCount", device, |_, _, gpu| {
        let supports_mig = gpu.values.contains_key("mig_mode");
        Ok(if supports_mig { MAX_INSTANCES } else { 0 })
    });
    // SAFETY: passes on the caller's pointer.
    unsafe { put(count, result) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn nvmlDeviceGetMigDeviceHandleByIndex(
    device: c::nvmlDevice_t,
    number: c_uint,
    out: *mut c::nvmlDevice_t,
) -> c::nvmlReturn_t {
    let call = "nvmlDeviceGetMigDeviceHandleByIndex";
    let result = query_gpu(call, device, |_, index, gpu| {
        if number as usize >= gpu.mig.len() {
            return Err(NOT_FOUND);
        }
        let handle = FIRST_MIG_HANDLE + index as usize * HANDLES_PER_GPU + number as usize;
        Ok(handle as c::nvmlDevice_t)
    });
    // SAFETY: passes on the caller's pointer.
    unsafe { put(out, result) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn nvmlDeviceGetAttributes_v2(
    device: c::nvmlDevice_t,
    attributes: *mut c::nvmlDeviceAttributes_t,
) -> c::nvmlReturn_t {
    let Some((parent, number)) = decode_handle(device) else {
        return INVALID;
    };
    let result = query_gpu("nvmlDeviceGetAttributes_v2", parent, |_, _, gpu| {
        let mig = gpu.mig.get(number).ok_or(NOT_FOUND)?;
        // The scenario sets only slices and memory. The engine counts are the same for every instance.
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
    });
    // SAFETY: passes on the caller's pointer.
    unsafe { put(attributes, result) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn nvmlDeviceGetGpuInstanceId(
    device: c::nvmlDevice_t,
    id: *mut c_uint,
) -> c::nvmlReturn_t {
    let Some((parent, number)) = decode_handle(device) else {
        return INVALID;
    };
    let result = query_gpu("nvmlDeviceGetGpuInstanceId", parent, |_, _, gpu| {
        let mig = gpu.mig.get(number).ok_or(NOT_FOUND)?;
        Ok(mig.gpu_instance_id.unwrap_or(number as c_uint + 1))
    });
    // SAFETY: passes on the caller's pointer.
    unsafe { put(id, result) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn nvmlDeviceGetComputeInstanceId(
    device: c::nvmlDevice_t,
    id: *mut c_uint,
) -> c::nvmlReturn_t {
    let Some((parent, number)) = decode_handle(device) else {
        return INVALID;
    };
    let result = query_gpu("nvmlDeviceGetComputeInstanceId", parent, |_, _, gpu| {
        Ok(gpu.mig.get(number).ok_or(NOT_FOUND)?.compute_instance_id)
    });
    // SAFETY: passes on the caller's pointer.
    unsafe { put(id, result) }
}
