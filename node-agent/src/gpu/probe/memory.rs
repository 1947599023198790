//! How much memory a GPU has, and how much of it is in use.

use std::mem::MaybeUninit;

use berth_agent_core::telemetry::GpuMemory;
use nvml_wrapper::Device;
use nvml_wrapper::error::{NvmlError, nvml_sym, nvml_try};

use super::caller::{GpuUnavailable, NvmlCaller};

/// Returns `None` if the driver reports no memory, as for a GPU that shares the host's.
pub(super) fn read(
    caller: &mut NvmlCaller,
    device: &Device,
) -> Result<Option<GpuMemory>, GpuUnavailable> {
    let memory = caller.call("nvmlDeviceGetMemoryInfo_v2", || device.memory_info())?;
    if let Some(memory) = memory {
        return Ok(Some(GpuMemory {
            total_bytes: memory.total,
            used_bytes: memory.used,
            free_bytes: memory.free,
            reserved_bytes: memory.reserved,
        }));
    }
    caller.call("nvmlDeviceGetMemoryInfo", || memory_info_v1(device))
}

/// Whether the GPU has no memory of its own, as on a DGX Spark. Only `NotSupported` implies that: a lack of permission,
/// for example, does not.
pub(super) fn is_unified(caller: &mut NvmlCaller, device: &Device) -> bool {
    let result = caller.call_raw("nvmlDeviceGetMemoryInfo", || memory_info_v1(device));
    matches!(result, Err(NvmlError::NotSupported))
}

/// The call for drivers before 510, which do not report reserved memory. `nvml-wrapper` lacks it.
#[allow(unsafe_code)]
fn memory_info_v1(device: &Device) -> Result<GpuMemory, NvmlError> {
    let call = nvml_sym(device.nvml().lib().nvmlDeviceGetMemoryInfo.as_ref())?;
    let mut memory = MaybeUninit::zeroed();
    // SAFETY: the handle is the library's own, and the library, which is never unloaded, writes a value of this type.
    let code = unsafe { call(device.handle(), memory.as_mut_ptr()) };
    nvml_try(code)?;
    // SAFETY: the structure holds three integers, for which zero is valid.
    let memory = unsafe { memory.assume_init() };
    Ok(GpuMemory {
        total_bytes: memory.total,
        used_bytes: memory.used,
        free_bytes: memory.free,
        reserved_bytes: memory
            .total
            .saturating_sub(memory.used.saturating_add(memory.free)),
    })
}
