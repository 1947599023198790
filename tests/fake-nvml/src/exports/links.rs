//! NVLink and GPU topology queries.

use std::ffi::c_uint;

use nvml_wrapper_sys::bindings as c;

use super::{INVALID, NOT_SUPPORTED, current_value, gpu_pci_info, pci_info, put, query_gpu};
use crate::playback::{self, ActiveScenario};
use crate::scenario::{FakeGpu, FakeNvlink};

/// PCI bus of the simulated NVSwitch.
const SWITCH_BUS: u32 = 0xc0;

fn query_link<T>(
    call: &str,
    device: c::nvmlDevice_t,
    link: c_uint,
    query: impl FnOnce(&ActiveScenario, &FakeGpu, &FakeNvlink) -> Result<T, c::nvmlReturn_t>,
) -> Result<T, c::nvmlReturn_t> {
    query_gpu(call, device, |active, _, gpu| {
        let nvlink = gpu.nvlink.as_ref().ok_or(NOT_SUPPORTED)?;
        if link >= nvlink.links {
            return Err(INVALID);
        }
        query(active, gpu, nvlink)
    })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn nvmlDeviceGetNvLinkState(
    device: c::nvmlDevice_t,
    link: c_uint,
    out: *mut c::nvmlEnableState_t,
) -> c::nvmlReturn_t {
    let result = query_link("nvmlDeviceGetNvLinkState", device, link, |_, _, nvlink| {
        // The links that are down are the first ones.
        Ok(c::nvmlEnableState_t::from(link >= nvlink.down))
    });
    // SAFETY: passes on the caller's pointer.
    unsafe { put(out, result) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn nvmlDeviceGetNvLinkRemotePciInfo_v2(
    device: c::nvmlDevice_t,
    link: c_uint,
    out: *mut c::nvmlPciInfo_t,
) -> c::nvmlReturn_t {
    let call = "nvmlDeviceGetNvLinkRemotePciInfo_v2";
    let result = query_link(call, device, link, |_, _, nvlink| {
        if nvlink.switch {
            return Ok(pci_info(SWITCH_BUS));
        }
        if nvlink.peers.is_empty() {
            return Err(NOT_SUPPORTED);
        }
        let peer = nvlink.peers[link as usize % nvlink.peers.len()];
        Ok(gpu_pci_info(peer))
    });
    // SAFETY: passes on the caller's pointer.
    unsafe { put(out, result) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn nvmlDeviceGetNvLinkRemoteDeviceType(
    device: c::nvmlDevice_t,
    link: c_uint,
    out: *mut c::nvmlIntNvLinkDeviceType_t,
) -> c::nvmlReturn_t {
    let call = "nvmlDeviceGetNvLinkRemoteDeviceType";
    let result = query_link(call, device, link, |_, _, nvlink| {
        Ok(if nvlink.switch {
            c::nvmlIntNvLinkDeviceType_enum_NVML_NVLINK_DEVICE_TYPE_SWITCH
        } else {
            c::nvmlIntNvLinkDeviceType_enum_NVML_NVLINK_DEVICE_TYPE_GPU
        })
    });
    // SAFETY: passes on the caller's pointer.
    unsafe { put(out, result) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn nvmlDeviceGetNvLinkErrorCounter(
    device: c::nvmlDevice_t,
    link: c_uint,
    counter: c::nvmlNvLinkErrorCounter_t,
    out: *mut u64,
) -> c::nvmlReturn_t {
    let name = match counter {
        c::nvmlNvLinkErrorCounter_enum_NVML_NVLINK_ERROR_DL_REPLAY => "nvlink_replay",
        c::nvmlNvLinkErrorCounter_enum_NVML_NVLINK_ERROR_DL_RECOVERY => "nvlink_recovery",
        c::nvmlNvLinkErrorCounter_enum_NVML_NVLINK_ERROR_DL_CRC_FLIT => "nvlink_crc_flit",
        c::nvmlNvLinkErrorCounter_enum_NVML_NVLINK_ERROR_DL_CRC_DATA => "nvlink_crc_data",
        _ => return NOT_SUPPORTED,
    };
    let call = "nvmlDeviceGetNvLinkErrorCounter";
    // Attribute all errors to the first link, so that the sum over links matches the scenario.
    let result = query_link(call, device, link, |active, gpu, _| {
        let errors = current_value(active, gpu, name)? as u64;
        Ok(if link == 0 { errors } else { 0 })
    });
    // SAFETY: passes on the caller's pointer.
    unsafe { put(out, result) }
}

/// GPUs of one NUMA node share a host bridge, others do not.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn nvmlDeviceGetTopologyCommonAncestor(
    first: c::nvmlDevice_t,
    second: c::nvmlDevice_t,
    out: *mut c::nvmlGpuTopologyLevel_t,
) -> c::nvmlReturn_t {
    let call = "nvmlDeviceGetTopologyCommonAncestor";
    let numa = |device| query_gpu(call, device, |_, _, gpu| Ok(gpu.numa));
    let result = playback::begin_call(call).and_then(|_| match (numa(first)?, numa(second)?) {
        (Some(a), Some(b)) if a != b => Ok(c::nvmlGpuLevel_enum_NVML_TOPOLOGY_SYSTEM),
        _ => Ok(c::nvmlGpuLevel_enum_NVML_TOPOLOGY_HOSTBRIDGE),
    });
    // SAFETY: passes on the caller's pointer.
    unsafe { put(out, result) }
}

/// Ignores the capability index, because callers query only NVLink.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn nvmlDeviceGetP2PStatus(
    first: c::nvmlDevice_t,
    second: c::nvmlDevice_t,
    _index: c::nvmlGpuP2PCapsIndex_t,
    out: *mut c::nvmlGpuP2PStatus_t,
) -> c::nvmlReturn_t {
    let call = "nvmlDeviceGetP2PStatus";
    let links = |device| {
        query_gpu(call, device, |_, index, gpu| {
            Ok((index, gpu.nvlink.clone()))
        })
    };
    let result = playback::begin_call(call).and_then(|_| {
        let (_, first_links) = links(first)?;
        let (second_index, second_links) = links(second)?;
        let is_connected = match (first_links, second_links) {
            (Some(a), Some(b)) => (a.switch && b.switch) || a.peers.contains(&second_index),
            _ => false,
        };
        Ok(if is_connected {
            c::nvmlGpuP2PStatus_enum_NVML_P2P_STATUS_OK
        } else {
            c::nvmlGpuP2PStatus_enum_NVML_P2P_STATUS_NOT_SUPPORTED
        })
    });
    // SAFETY: passes on the caller's pointer.
    unsafe { put(out, result) }
}
