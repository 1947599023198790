//! The state of the NVLink fabric, on machines whose GPUs hang on switches. CUDA fails with error 802 until the Fabric Manager has
//! set those up, while the library already answers.

use std::mem::MaybeUninit;

use nvml_wrapper::Device;
use nvml_wrapper::error::{NvmlError, nvml_sym, nvml_try};

use super::asker::{Asker, Gone};

/// Of `nvmlGpuFabricState_t`.
const NOT_SUPPORTED: u8 = 0;
const COMPLETED: u8 = 3;

/// Whether the fabric is up; absent for a GPU without one.
pub(super) fn is_up(asker: &mut Asker, device: &Device) -> Result<Option<bool>, Gone> {
    Ok(asker
        .ask("nvmlDeviceGetGpuFabricInfo", || read(device))?
        .flatten())
}

/// The wrapper lacks this call.
#[allow(unsafe_code)]
fn read(device: &Device) -> Result<Option<bool>, NvmlError> {
    let call = nvml_sym(device.nvml().lib().nvmlDeviceGetGpuFabricInfo.as_ref())?;
    let mut info = MaybeUninit::zeroed();
    // SAFETY: the handle is the library's own, and the library, which is never unloaded, writes a value of this type.
    nvml_try(unsafe { call(device.handle(), info.as_mut_ptr()) })?;
    // SAFETY: numbers, for which zeros are a value, too.
    let info = unsafe { info.assume_init() };
    Ok((info.state != NOT_SUPPORTED)
        .then_some(info.state == COMPLETED && nvml_try(info.status).is_ok()))
}
