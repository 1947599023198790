//! Queries for the processes that use a GPU.

use std::ffi::c_uint;
use std::path::Path;

use nvml_wrapper_sys::bindings as c;

use super::{INVALID, NO_MIG_INSTANCE, NvmlResult, OK, mig, query_gpu};
use crate::scenario::is_within;

/// NVML's value for unknown process memory.
const NOT_AVAILABLE: u64 = u64::MAX;

#[derive(Clone, Copy, PartialEq, Eq)]
enum ProcessKind {
    Compute,
    Graphics,
}

/// The list of a MIG instance is always empty.
fn list_processes(
    call: &str,
    device: c::nvmlDevice_t,
    kind: ProcessKind,
) -> NvmlResult<Vec<c::nvmlProcessInfo_t>> {
    let is_graphics = kind == ProcessKind::Graphics;
    let (device, instance) = mig::resolve_parent(device);
    query_gpu(call, device, |active, _, gpu| {
        if instance.is_some() {
            return Ok(Vec::new());
        }
        let seconds = active.elapsed_s();
        // As with a real driver, a process leaves the list when it exits. One from a capture never ran on this host.
        let exists = |pid: u32| Path::new("/proc").join(pid.to_string()).exists();
        let running = gpu.process.iter().filter(|p| {
            p.is_graphics == is_graphics
                && is_within(seconds, p.from, p.until)
                && (p.is_recorded || exists(p.pid))
        });
        let infos = running.map(|p| c::nvmlProcessInfo_t {
            pid: p.pid,
            usedGpuMemory: p.memory.unwrap_or(NOT_AVAILABLE),
            gpuInstanceId: NO_MIG_INSTANCE,
            computeInstanceId: NO_MIG_INSTANCE,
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
    let call = "nvmlDeviceGetComputeRunningProcesses_v3";
    let result = list_processes(call, device, ProcessKind::Compute);
    // SAFETY: passes on the caller's pointers.
    unsafe { put_list(count, infos, result) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn nvmlDeviceGetGraphicsRunningProcesses_v3(
    device: c::nvmlDevice_t,
    count: *mut c_uint,
    infos: *mut c::nvmlProcessInfo_t,
) -> c::nvmlReturn_t {
    let call = "nvmlDeviceGetGraphicsRunningProcesses_v3";
    let result = list_processes(call, device, ProcessKind::Graphics);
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
    let result = query_gpu(call, device, |_, _, _| Ok(Vec::new()));
    // SAFETY: passes on the caller's pointers.
    unsafe { put_list(count, infos, result) }
}

unsafe fn put_list(
    count: *mut c_uint,
    infos: *mut c::nvmlProcessInfo_t,
    result: NvmlResult<Vec<c::nvmlProcessInfo_t>>,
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
    if capacity < list.len() || (infos.is_null() && !list.is_empty()) {
        return c::nvmlReturn_enum_NVML_ERROR_INSUFFICIENT_SIZE;
    }
    for (index, info) in list.into_iter().enumerate() {
        // SAFETY: the capacity was checked above.
        unsafe { infos.add(index).write(info) };
    }
    OK
}
