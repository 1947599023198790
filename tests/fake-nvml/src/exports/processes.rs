//! Processes on a GPU.

use std::ffi::c_uint;

use nvml_wrapper_sys::bindings as c;

use super::{INVALID, OK, ask, mig};
use crate::scenario::within;

/// What NVML says where the memory of a process is not known.
const NOT_AVAILABLE: u64 = u64::MAX;

/// A MIG instance has none.
fn listed(
    call: &str,
    device: c::nvmlDevice_t,
    only_draws: bool,
) -> Result<Vec<c::nvmlProcessInfo_t>, c::nvmlReturn_t> {
    let (device, instance) = mig::parent(device);
    ask(call, device, |scene, _, gpu| {
        let seconds = scene.seconds();
        let exists = |pid: u32| std::path::Path::new("/proc").join(pid.to_string()).exists();
        let there = gpu.process.iter().filter(|p| {
            instance.is_none()
                && p.only_draws == only_draws
                && within(seconds, p.from, p.until)
                && (p.is_recorded || exists(p.pid))
        });
        let infos = there.map(|p| c::nvmlProcessInfo_t {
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
    let answer = listed("nvmlDeviceGetComputeRunningProcesses_v3", device, false);
    // SAFETY: passes on the caller's pointers.
    unsafe { put_list(count, infos, answer) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn nvmlDeviceGetGraphicsRunningProcesses_v3(
    device: c::nvmlDevice_t,
    count: *mut c_uint,
    infos: *mut c::nvmlProcessInfo_t,
) -> c::nvmlReturn_t {
    let answer = listed("nvmlDeviceGetGraphicsRunningProcesses_v3", device, true);
    // SAFETY: passes on the caller's pointers.
    unsafe { put_list(count, infos, answer) }
}

/// No MPS here.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn nvmlDeviceGetMPSComputeRunningProcesses_v3(
    device: c::nvmlDevice_t,
    count: *mut c_uint,
    infos: *mut c::nvmlProcessInfo_t,
) -> c::nvmlReturn_t {
    let call = "nvmlDeviceGetMPSComputeRunningProcesses_v3";
    let (device, _) = mig::parent(device);
    // SAFETY: passes on the caller's pointers.
    unsafe { put_list(count, infos, ask(call, device, |_, _, _| Ok(Vec::new()))) }
}

unsafe fn put_list(
    count: *mut c_uint,
    infos: *mut c::nvmlProcessInfo_t,
    answer: Result<Vec<c::nvmlProcessInfo_t>, c::nvmlReturn_t>,
) -> c::nvmlReturn_t {
    let list = match answer {
        Ok(list) => list,
        Err(code) => return code,
    };
    if count.is_null() {
        return INVALID;
    }
    // SAFETY: not null; the caller says in it how many `infos` there is room for, and reads from it how many there are.
    let room = unsafe { count.replace(list.len() as c_uint) } as usize;
    if room < list.len() || infos.is_null() && !list.is_empty() {
        return c::nvmlReturn_enum_NVML_ERROR_INSUFFICIENT_SIZE;
    }
    for (at, info) in list.into_iter().enumerate() {
        // SAFETY: there is room for all of them.
        unsafe { infos.add(at).write(info) };
    }
    OK
}
