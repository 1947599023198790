//! The state of the NVLink fabric, on machines whose GPUs hang on switches. CUDA fails with error 802 until the Fabric Manager has
//! set those up, while the library already answers.

use std::mem::MaybeUninit;

use nvml_wrapper::Device;
use nvml_wrapper::error::{NvmlError, nvml_sym, nvml_try};

use super::caller::{Asker, Gone};

/// Of `nvmlGpuFabricState_t`.
const NOT_SUPPORTED: u8 = 0;
const COMPLETED: u8 = 3;

pub(super) struct Fabric {
    pub(super) is_up: bool,
    /// `CLUSTER_UUID.CLIQUE`, where the fabric joins several nodes.
    pub(super) domain: Option<String>,
}

/// Absent for a GPU without one.
pub(super) fn of(asker: &mut Asker, device: &Device) -> Result<Option<Fabric>, Gone> {
    Ok(asker
        .ask("nvmlDeviceGetGpuFabricInfo", || read(device))?
        .flatten())
}

/// The wrapper lacks this call.
#[allow(unsafe_code)]
fn read(device: &Device) -> Result<Option<Fabric>, NvmlError> {
    let call = nvml_sym(device.nvml().lib().nvmlDeviceGetGpuFabricInfo.as_ref())?;
    let mut info = MaybeUninit::zeroed();
    // SAFETY: the handle is the library's own, and the library, which is never unloaded, writes a value of this type.
    nvml_try(unsafe { call(device.handle(), info.as_mut_ptr()) })?;
    // SAFETY: numbers, for which zeros are a value, too.
    let info = unsafe { info.assume_init() };
    let is_up = info.state == COMPLETED && nvml_try(info.status).is_ok();
    // HGX boards have switches too, but only for their own GPUs, and report a nil UUID.
    let cluster = u128::from_be_bytes(info.clusterUuid);
    let domain = (is_up && cluster != 0).then(|| format!("{cluster:032x}.{}", info.cliqueId));
    Ok((info.state != NOT_SUPPORTED).then_some(Fabric { is_up, domain }))
}
