//! The MIG instances that an operator has made on a GPU.

use berth_agent_core::telemetry::{GpuMig, MigDevice};
use nvml_wrapper::Device;
use nvml_wrapper::error::{NvmlError, nvml_sym, nvml_try};

use super::caller::{Asker, Gone};
use super::{memory, process, reader};

/// Most instances of one GPU.
const MAX_INSTANCES: u32 = 16;
/// Has a line such as `gpu0/gi1/ci0/access 13` for each capability file.
const MINORS: &str = "/proc/driver/nvidia-caps/mig-minors";

/// Absent for a GPU without MIG, and while an instance cannot be read: it must not look as if that were gone.
pub(super) fn read(
    asker: &mut Asker,
    device: &Device,
    known: &mut process::Known,
) -> Result<Option<GpuMig>, Gone> {
    let Some(mode) = asker.ask("nvmlDeviceGetMigMode", || device.mig_mode())? else {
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
    let count = asker.ask("nvmlDeviceGetMaxMigDeviceCount", || {
        device.mig_device_count()
    })?;
    // An instance answers other calls than its GPU does.
    let mut asker = asker.fresh();
    for number in 0..count.unwrap_or(0).min(MAX_INSTANCES) {
        let handle = asker.try_ask("nvmlDeviceGetMigDeviceHandleByIndex", || {
            device.mig_device_by_index(number)
        });
        let instance = match handle {
            // Not every number is taken.
            Err(NvmlError::NotFound | NvmlError::InvalidArg) => continue,
            Err(_) => None,
            Ok(handle) => instance(&mut asker, &handle, known)?,
        };
        match instance {
            Some(instance) => mig.devices.push(instance),
            None => return Ok(None),
        }
    }
    Ok(Some(mig))
}

fn instance(
    asker: &mut Asker,
    handle: &Device,
    known: &mut process::Known,
) -> Result<Option<MigDevice>, Gone> {
    let Some(uuid) = asker.ask("nvmlDeviceGetUUID", || handle.uuid())? else {
        return Ok(None);
    };
    let Some(slices) = asker.ask("nvmlDeviceGetAttributes", || handle.attributes())? else {
        return Ok(None);
    };
    let (gpu, compute) = (
        slices.gpu_instance_slice_count,
        slices.compute_instance_slice_count,
    );
    // The name also has suffixes such as `+me`.
    let name = asker.ask("nvmlDeviceGetName", || handle.name())?;
    let named = name.and_then(|name| Some(name.split_once(" MIG ")?.1.to_ascii_lowercase()));
    let whole = format!("{gpu}g.{}gb", slices.memory_size_mb.div_ceil(1024));
    Ok(Some(MigDevice {
        uuid,
        mem_bytes: Some(slices.memory_size_mb << 20),
        gpu_slices: Some(gpu),
        compute_slices: Some(compute),
        profile: named.unwrap_or_else(|| match compute < gpu {
            true => format!("{compute}c.{whole}"),
            false => whole,
        }),
        files: Vec::new(),
        processes: reader::processes(asker, handle, known)?,
        memory: memory::read(asker, handle)?,
    }))
}

/// These instances as part of the identity of the GPU with `/dev/nvidia{minor}`.
pub(super) fn identities(
    asker: &mut Asker,
    device: &Device,
    minor: Option<u32>,
    instances: &[MigDevice],
) -> Vec<MigDevice> {
    let minors = std::fs::read_to_string(MINORS).unwrap_or_default();
    let files = |number| {
        let handle = device.mig_device_by_index(number).ok()?;
        Some((
            handle.uuid().ok()?,
            files(&minors, minor?, ids(&handle).ok()?),
        ))
    };
    let all = asker.try_ask("nvmlDeviceGetGpuInstanceId", || {
        Ok(Vec::from_iter((0..MAX_INSTANCES).filter_map(files)))
    });
    let all = all.unwrap_or_default();
    let identity = |instance: &MigDevice| {
        let own = all.iter().find(|(uuid, _)| *uuid == instance.uuid);
        MigDevice {
            files: own.map(|(_, files)| files.clone()).unwrap_or_default(),
            memory: None,
            processes: None,
            ..instance.clone()
        }
    };
    instances.iter().map(identity).collect()
}

/// The ids of its GPU instance and its compute instance. The wrapper lacks these calls.
#[allow(unsafe_code)]
fn ids(handle: &Device) -> Result<(u32, u32), NvmlError> {
    let library = handle.nvml().lib();
    let of_gpu = nvml_sym(library.nvmlDeviceGetGpuInstanceId.as_ref())?;
    let of_compute = nvml_sym(library.nvmlDeviceGetComputeInstanceId.as_ref())?;
    let (mut gpu, mut compute) = (0, 0);
    // SAFETY: the handle is the library's own, and the library, which is never unloaded, writes one number each time.
    unsafe {
        nvml_try(of_gpu(handle.handle(), &raw mut gpu))?;
        nvml_try(of_compute(handle.handle(), &raw mut compute))?;
    }
    Ok((gpu, compute))
}

fn files(minors: &str, minor: u32, (gpu, compute): (u32, u32)) -> Vec<String> {
    let wanted = [
        format!("gpu{minor}/gi{gpu}/access"),
        format!("gpu{minor}/gi{gpu}/ci{compute}/access"),
    ];
    let lines = minors.lines().filter_map(|line| line.split_once(' '));
    let own = lines.filter(|(name, _)| wanted.iter().any(|wanted| wanted == name));
    own.map(|(_, number)| format!("/dev/nvidia-caps/nvidia-cap{}", number.trim()))
        .collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn an_instance_needs_two_capability_files() {
        let minors = "config 1\ngpu0/gi1/access 12\ngpu0/gi1/ci0/access 13\ngpu0/gi1/ci1/access 14\ngpu1/gi1/access 147\n";
        assert_eq!(
            super::files(minors, 0, (1, 1)),
            [
                "/dev/nvidia-caps/nvidia-cap12",
                "/dev/nvidia-caps/nvidia-cap14"
            ]
        );
    }
}
