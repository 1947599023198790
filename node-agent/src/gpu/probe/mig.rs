//! Reads the MIG (Multi-Instance GPU) instances that an operator has created on a GPU.

use berth_agent_core::telemetry::{GpuMig, MigDevice};
use nvml_wrapper::Device;
use nvml_wrapper::error::{NvmlError, nvml_sym, nvml_try};

use super::caller::{GpuUnavailable, NvmlCaller};
use super::{memory, process, reader};

const MAX_INSTANCES: u32 = 16;
/// Has a line such as `gpu0/gi1/ci0/access 13` for each capability file.
const MINORS_FILE: &str = "/proc/driver/nvidia-caps/mig-minors";

/// Returns `None` for a GPU without MIG, and also if an instance cannot be read, which must not look as if it had been
/// deleted.
pub(super) fn read(
    caller: &mut NvmlCaller,
    device: &Device,
    cache: &mut process::ProcessCache,
) -> Result<Option<GpuMig>, GpuUnavailable> {
    let Some(mode) = caller.call("nvmlDeviceGetMigMode", || device.mig_mode())? else {
        return Ok(None);
    };
    let mut mig = GpuMig {
        enabled: mode.current != 0,
        pending: mode.pending != 0,
        devices: Vec::new(),
    };
    if !mig.enabled {
        return Ok(Some(mig));
    }
    let count = caller.call("nvmlDeviceGetMaxMigDeviceCount", || {
        device.mig_device_count()
    })?;
    // An instance supports different calls from its parent GPU.
    let mut caller = caller.with_empty_cache();
    for index in 0..count.unwrap_or(0).min(MAX_INSTANCES) {
        let handle = caller.call_raw("nvmlDeviceGetMigDeviceHandleByIndex", || {
            device.mig_device_by_index(index)
        });
        let instance = match handle {
            // Instance indices may have gaps.
            Err(NvmlError::NotFound | NvmlError::InvalidArg) => continue,
            Err(_) => return Ok(None),
            Ok(handle) => read_instance(&mut caller, &handle, cache)?,
        };
        let Some(instance) = instance else {
            return Ok(None);
        };
        mig.devices.push(instance);
    }
    Ok(Some(mig))
}

fn read_instance(
    caller: &mut NvmlCaller,
    handle: &Device,
    cache: &mut process::ProcessCache,
) -> Result<Option<MigDevice>, GpuUnavailable> {
    let Some(uuid) = caller.call("nvmlDeviceGetUUID", || handle.uuid())? else {
        return Ok(None);
    };
    let Some(slices) = caller.call("nvmlDeviceGetAttributes", || handle.attributes())? else {
        return Ok(None);
    };
    let gpu_slices = slices.gpu_instance_slice_count;
    let compute_slices = slices.compute_instance_slice_count;
    // Prefer the profile in the name, which also has suffixes such as `+me`. Otherwise build it in NVIDIA's notation.
    let name = caller.call("nvmlDeviceGetName", || handle.name())?;
    let memory_gb = slices.memory_size_mb.div_ceil(1024);
    let profile = match name.as_deref().and_then(|name| name.split_once(" MIG ")) {
        Some((_, profile)) => profile.to_ascii_lowercase(),
        None if compute_slices < gpu_slices => {
            format!("{compute_slices}c.{gpu_slices}g.{memory_gb}gb")
        }
        None => format!("{gpu_slices}g.{memory_gb}gb"),
    };
    let ids = caller.call("nvmlDeviceGetGpuInstanceId", || instance_ids(handle))?;
    Ok(Some(MigDevice {
        uuid,
        mem_bytes: Some(slices.memory_size_mb << 20),
        gpu_slices: Some(gpu_slices),
        compute_slices: Some(compute_slices),
        profile,
        files: Vec::new(),
        processes: reader::read_processes(caller, handle, cache)?,
        memory: memory::read(caller, handle)?,
        gpu_instance_id: ids.map(|(gpu, _)| gpu),
        compute_instance_id: ids.map(|(_, compute)| compute),
    }))
}

/// The static properties of `instances`, with their capability files. `minor` is the N of the parent GPU's
/// `/dev/nvidiaN`.
pub(super) fn identities(minor: Option<u32>, instances: &[MigDevice]) -> Vec<MigDevice> {
    let minors = std::fs::read_to_string(MINORS_FILE).unwrap_or_default();
    let files = |instance: &MigDevice| {
        let ids = (instance.gpu_instance_id?, instance.compute_instance_id?);
        Some(capability_files(&minors, minor?, ids))
    };
    let identity = |instance: &MigDevice| MigDevice {
        files: files(instance).unwrap_or_default(),
        memory: None,
        processes: None,
        ..instance.clone()
    };
    instances.iter().map(identity).collect()
}

/// A MIG device's GPU instance ID and compute instance ID. `nvml-wrapper` lacks these calls.
#[allow(unsafe_code)]
fn instance_ids(handle: &Device) -> Result<(u32, u32), NvmlError> {
    let library = handle.nvml().lib();
    let get_gpu_id = nvml_sym(library.nvmlDeviceGetGpuInstanceId.as_ref())?;
    let get_compute_id = nvml_sym(library.nvmlDeviceGetComputeInstanceId.as_ref())?;
    let mut gpu = 0;
    let mut compute = 0;
    // SAFETY: the handle is the library's own, and the library, which is never unloaded, writes one number each time.
    unsafe {
        nvml_try(get_gpu_id(handle.handle(), &raw mut gpu))?;
        nvml_try(get_compute_id(handle.handle(), &raw mut compute))?;
    }
    Ok((gpu, compute))
}

/// The two device files that a process must open to use an instance. `minors` is the text of `MINORS_FILE`.
fn capability_files(
    minors: &str,
    minor: u32,
    (gpu_instance, compute_instance): (u32, u32),
) -> Vec<String> {
    let capabilities = [
        format!("gpu{minor}/gi{gpu_instance}/access"),
        format!("gpu{minor}/gi{gpu_instance}/ci{compute_instance}/access"),
    ];
    minors
        .lines()
        .filter_map(|line| line.split_once(' '))
        .filter(|(name, _)| capabilities.iter().any(|capability| capability == name))
        .map(|(_, number)| format!("/dev/nvidia-caps/nvidia-cap{}", number.trim()))
        .collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn instance_needs_two_capability_files() {
        let minors = "config 1\ngpu0/gi1/access 12\ngpu0/gi1/ci0/access 13\ngpu0/gi1/ci1/access 14\ngpu1/gi1/access 147\n";
        assert_eq!(
            super::capability_files(minors, 0, (1, 1)),
            [
                "/dev/nvidia-caps/nvidia-cap12",
                "/dev/nvidia-caps/nvidia-cap14"
            ]
        );
    }
}
