//! Start, end, and what the machine has.

use std::ffi::{c_char, c_int, c_uint, c_ulong};

use nvml_wrapper_sys::bindings as c;

use super::{INVALID, NOT_SUPPORTED, OK, ask, handle, mig, pci, put, put_text, reading};
use crate::playback;

#[unsafe(no_mangle)]
pub unsafe extern "C" fn nvmlInit_v2() -> c::nvmlReturn_t {
    match playback::enter("nvmlInit_v2") {
        Ok(scene) if !scene.scenario.driver_loaded => {
            c::nvmlReturn_enum_NVML_ERROR_DRIVER_NOT_LOADED
        }
        Ok(scene) if scene.scenario.version_mismatch => {
            c::nvmlReturn_enum_NVML_ERROR_LIB_RM_VERSION_MISMATCH
        }
        Ok(_) => OK,
        Err(code) => code,
    }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn nvmlInitWithFlags(_flags: c_uint) -> c::nvmlReturn_t {
    // SAFETY: takes nothing.
    unsafe { nvmlInit_v2() }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn nvmlShutdown() -> c::nvmlReturn_t {
    playback::enter("nvmlShutdown").map_or_else(|code| code, |_| OK)
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn nvmlSystemGetDriverVersion(
    version: *mut c_char,
    length: c_uint,
) -> c::nvmlReturn_t {
    let answer = playback::enter("nvmlSystemGetDriverVersion");
    // SAFETY: passes on the caller's buffer.
    unsafe {
        put_text(
            version,
            length,
            answer.map(|s| s.scenario.driver_version.clone()),
        )
    }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn nvmlSystemGetNVMLVersion(
    version: *mut c_char,
    length: c_uint,
) -> c::nvmlReturn_t {
    let answer = playback::enter("nvmlSystemGetNVMLVersion");
    // SAFETY: passes on the caller's buffer.
    unsafe {
        put_text(
            version,
            length,
            answer.map(|s| format!("12.{}", s.scenario.driver_version)),
        )
    }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn nvmlSystemGetCudaDriverVersion_v2(version: *mut c_int) -> c::nvmlReturn_t {
    let answer = playback::enter("nvmlSystemGetCudaDriverVersion_v2");
    // SAFETY: passes on the caller's pointer.
    unsafe { put(version, answer.map(|_| 12_080)) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn nvmlDeviceGetCount_v2(count: *mut c_uint) -> c::nvmlReturn_t {
    let answer = playback::enter("nvmlDeviceGetCount_v2");
    // SAFETY: passes on the caller's pointer.
    unsafe { put(count, answer.map(|s| s.scenario.gpu.len() as c_uint)) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn nvmlDeviceGetHandleByIndex_v2(
    index: c_uint,
    device: *mut c::nvmlDevice_t,
) -> c::nvmlReturn_t {
    playback::open(index);
    let answer = playback::enter_on("nvmlDeviceGetHandleByIndex_v2", handle(index));
    // SAFETY: passes on the caller's pointer.
    unsafe { put(device, answer.map(|(_, index)| handle(index))) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn nvmlDeviceGetName(
    device: c::nvmlDevice_t,
    name: *mut c_char,
    length: c_uint,
) -> c::nvmlReturn_t {
    let (device, instance) = mig::parent(device);
    let answer = ask("nvmlDeviceGetName", device, |_, _, gpu| {
        let profile = instance.and_then(|number| gpu.mig.get(number)?.profile.as_ref());
        Ok(profile.map_or_else(
            || gpu.name.clone(),
            |profile| format!("{} MIG {profile}", gpu.name),
        ))
    });
    // SAFETY: passes on the caller's buffer.
    unsafe { put_text(name, length, answer) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn nvmlDeviceGetUUID(
    device: c::nvmlDevice_t,
    uuid: *mut c_char,
    length: c_uint,
) -> c::nvmlReturn_t {
    let answer = match mig::instance(device) {
        Some((parent, number)) => ask("nvmlDeviceGetUUID", parent, |_, index, _| {
            Ok(format!(
                "MIG-fa4e0000-0000-4000-8001-{index:06x}{number:06x}"
            ))
        }),
        None => ask("nvmlDeviceGetUUID", device, |_, _, gpu| {
            gpu.uuid.clone().ok_or(NOT_SUPPORTED)
        }),
    };
    // SAFETY: passes on the caller's buffer.
    unsafe { put_text(uuid, length, answer) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn nvmlDeviceGetPciInfo_v3(
    device: c::nvmlDevice_t,
    info: *mut c::nvmlPciInfo_t,
) -> c::nvmlReturn_t {
    let answer = ask("nvmlDeviceGetPciInfo_v3", device, |_, index, _| {
        Ok(pci(index))
    });
    // SAFETY: passes on the caller's pointer.
    unsafe { put(info, answer) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn nvmlDeviceGetMinorNumber(
    device: c::nvmlDevice_t,
    minor: *mut c_uint,
) -> c::nvmlReturn_t {
    let answer = ask("nvmlDeviceGetMinorNumber", device, |_, index, _| Ok(index));
    // SAFETY: passes on the caller's pointer.
    unsafe { put(minor, answer) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn nvmlDeviceGetMemoryAffinity(
    device: c::nvmlDevice_t,
    size: c_uint,
    nodes: *mut c_ulong,
    _scope: c::nvmlAffinityScope_t,
) -> c::nvmlReturn_t {
    let answer = ask("nvmlDeviceGetMemoryAffinity", device, |_, _, gpu| {
        gpu.numa.ok_or(NOT_SUPPORTED)
    });
    let node = match answer {
        Ok(node) if node / 64 < size && !nodes.is_null() => node,
        Ok(_) => return INVALID,
        Err(code) => return code,
    };
    for word in 0..size {
        let bits = if word == node / 64 {
            1 << (node % 64)
        } else {
            0
        };
        // SAFETY: the caller says that there is room for `size` words.
        unsafe { nodes.add(word as usize).write(bits) };
    }
    OK
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn nvmlDeviceGetGpuFabricInfo(
    device: c::nvmlDevice_t,
    info: *mut c::nvmlGpuFabricInfo_t,
) -> c::nvmlReturn_t {
    let answer = ask("nvmlDeviceGetGpuFabricInfo", device, |scene, _, gpu| {
        // Negative or absent where the fabric joins no other node.
        let clique = super::value(scene, gpu, "fabric_clique").unwrap_or(-1.0);
        Ok(c::nvmlGpuFabricInfo_t {
            clusterUuid: u128::from(clique >= 0.0).to_be_bytes(),
            status: OK,
            cliqueId: clique as u32,
            state: super::value(scene, gpu, "fabric_state")? as u8,
        })
    });
    // SAFETY: passes on the caller's pointer.
    unsafe { put(info, answer) }
}

/// The node of the GPU's own memory; a negative value in the scenario means that it has none.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn nvmlDeviceGetNumaNodeId(
    device: c::nvmlDevice_t,
    node: *mut c_uint,
) -> c::nvmlReturn_t {
    let answer = reading("nvmlDeviceGetNumaNodeId", device, "numa_node_id");
    let answer =
        answer.and_then(|node| (node >= 0.0).then_some(node as c_uint).ok_or(NOT_SUPPORTED));
    // SAFETY: passes on the caller's pointer.
    unsafe { put(node, answer) }
}
