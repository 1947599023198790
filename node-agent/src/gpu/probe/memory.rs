//! How much memory a GPU has, and how much of it is in use.

use std::mem::MaybeUninit;

use berth_agent_core::telemetry::GpuMemory;
use nvml_wrapper::Device;
use nvml_wrapper::error::{NvmlError, nvml_sym, nvml_try};

use super::caller::{Asker, Gone};

/// Absent where the driver does not say, as with memory that a GPU shares with its host.
pub(super) fn read(asker: &mut Asker, device: &Device) -> Result<Option<GpuMemory>, Gone> {
    let memory = asker.ask("nvmlDeviceGetMemoryInfo_v2", || device.memory_info())?;
    if let Some(memory) = memory {
        return Ok(Some(GpuMemory {
            total_bytes: memory.total,
            used_bytes: memory.used,
            free_bytes: memory.free,
            reserved_bytes: memory.reserved,
        }));
    }
    asker.ask("nvmlDeviceGetMemoryInfo", || first_version(device))
}

/// True if the GPU has no memory of its own, as on a DGX Spark. Other errors, such as a lack of permission, do not say so.
pub(super) fn is_the_hosts(asker: &mut Asker, device: &Device) -> bool {
    let answer = asker.try_ask("nvmlDeviceGetMemoryInfo", || first_version(device));
    matches!(answer, Err(NvmlError::NotSupported))
}

/// The call of drivers before 510, which do not tell what they reserve for themselves. The wrapper lacks it.
#[allow(unsafe_code)]
fn first_version(device: &Device) -> Result<GpuMemory, NvmlError> {
    let call = nvml_sym(device.nvml().lib().nvmlDeviceGetMemoryInfo.as_ref())?;
    let mut memory = MaybeUninit::zeroed();
    // SAFETY: the handle is the library's own, and the library, which is never unloaded, writes a value of this type.
    let code = unsafe { call(device.handle(), memory.as_mut_ptr()) };
    nvml_try(code)?;
    // SAFETY: three numbers, for which zeros are a value, too.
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
