//! Queries for the processes that use a GPU.

use std::ffi::c_uint;

use nvml_wrapper_sys::bindings as c;

use super::{INVALID, OK, mig, query_gpu};
use crate::scenario::is_within;

/// NVML's value for unknown process memory.
const NOT_AVAILABLE: u64 = u64::MAX;

/// The list of a MIG instance is always empty.
fn list_processes(
    call: &str,
    device: c::nvmlDevice_t,
    is_graphics: bool,
) -> Result<Vec<c::nvmlProcessInfo_t>, c::nvmlReturn_t> {
    let (device, instance) = mig::resolve_parent(device);
    query_gpu(call, device, |active, _, gpu| {
        let seconds = active.elapsed_s();
        let exists = |pid: u32| std::path::Path::new("/proc").join(pid.to_string()).exists();
        let running = gpu.process.iter().filter(|p| {
            instance.is_none()
                && p.is_graphics == is_graphics
                && is_within(seconds, p.from, p.until)
                && (p.is_recorded || exists(p.pid))
        });
        let infos = running.map(|p| c::nvmlProcessInfo_t {
            pid: p.pid,
            usedGpuMemory: p.memory.unwrap_or(NOT_AVAILABLE),
            gpuInstanceId: c_uint::MAX,
            computeInstanceId: c_uint::MAX,
        });
        Ok(infos.collect())
    })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn nvmlDeviceGetComputeRunningProcesses_v3(
    device: c::nvmlDevice_t,
    count: *mut c_uint,
    infos: *mut c::nvmlProcessInfo_t,
) -> c::nvmlReturn_t {
    let result = list_processes("nvmlDeviceGetComputeRunningProcesses_v3", device, false);
    // SAFETY: passes on the caller's pointers.
    unsafe { put_list(count, infos, result) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn nvmlDeviceGetGraphicsRunningProcesses_v3(
    device: c::nvmlDevice_t,
    count: *mut c_uint,
    infos: *mut c::nvmlProcessInfo_t,
) -> c::nvmlReturn_t {
    let result = list_processes("nvmlDeviceGetGraphicsRunningProcesses_v3", device, true);
    // SAFETY: passes on the caller's pointers.
    unsafe { put_list(count, infos, result) }
}

/// Always returns an empty list, because MPS is not simulated.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn nvmlDeviceGetMPSComputeRunningProcesses_v3(
    device: c::nvmlDevice_t,
    count: *mut c_uint,
    infos: *mut c::nvmlProcessInfo_t,
) -> c::nvmlReturn_t {
    let call = "nvmlDeviceGetMPSComputeRunningProcesses_v3";
    let (device, _) = mig::resolve_parent(device);
    // SAFETY: passes on the caller's pointers.
    unsafe {
        put_list(
            count,
            infos,
            query_gpu(call, device, |_, _, _| Ok(Vec::new())),
        )
    }
}

unsafe fn put_list(
    count: *mut c_uint,
    infos: *mut c::nvmlProcessInfo_t,
    result: Result<Vec<c::nvmlProcessInfo_t>, c::nvmlReturn_t>,
) -> c::nvmlReturn_t {
    let list = match result {
        Ok(list) => list,
        Err(code) => return code,
    };
    if count.is_null() {
        return INVALID;
    }
    // SAFETY: `count` is not null. It holds the capacity of `infos` on entry, and the number of processes on return.
    let capacity = unsafe { count.replace(list.len() as c_uint) } as usize;
    if capacity < list.len() || infos.is_null() && !list.is_empty() {
        return c::nvmlReturn_enum_NVML_ERROR_INSUFFICIENT_SIZE;
    }
    for (index, info) in list.into_iter().enumerate() {
        // SAFETY: the capacity was checked above.
        unsafe { infos.add(index).write(info) };
    }
    OK
}
