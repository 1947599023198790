//! The exported NVML functions, grouped by topic.
//!
//! All are `unsafe` because they take raw pointers. They rely on NVML's documented contract: an out-pointer is null or
//! points to a writable value of its type, a buffer has the stated length, and a device handle came from this library.
//! Device handles are plain numbers here and are never dereferenced.
#![allow(unsafe_code)]
// All functions share the safety contract above.
#![allow(clippy::missing_safety_doc, non_snake_case)]

pub mod events;
pub mod fields;
pub mod links;
pub mod mig;
pub mod processes;
pub mod readings;
pub mod system;

use std::ffi::{c_char, c_uint};

use nvml_wrapper_sys::bindings as c;

use crate::playback::{self, ActiveScenario};
use crate::scenario::FakeGpu;

type NvmlResult<T> = Result<T, c::nvmlReturn_t>;

const OK: c::nvmlReturn_t = c::nvmlReturn_enum_NVML_SUCCESS;
const NOT_SUPPORTED: c::nvmlReturn_t = c::nvmlReturn_enum_NVML_ERROR_NOT_SUPPORTED;
const INVALID: c::nvmlReturn_t = c::nvmlReturn_enum_NVML_ERROR_INVALID_ARGUMENT;
const NOT_FOUND: c::nvmlReturn_t = c::nvmlReturn_enum_NVML_ERROR_NOT_FOUND;

/// NVML's instance id for something that is not on a MIG instance.
const NO_MIG_INSTANCE: c_uint = c_uint::MAX;
/// PCI ids, with NVIDIA's vendor id in the low half.
const H100_DEVICE_ID: u32 = 0x2330_10de;
const H100_SUBSYSTEM_ID: u32 = 0x16c1_10de;
const FIRST_GPU_BUS: u32 = 0x0a;
const GPU_BUS_STRIDE: u32 = 0x10;

/// Returns the NVML status of a call without an out-pointer.
fn status<T>(result: NvmlResult<T>) -> c::nvmlReturn_t {
    result.err().unwrap_or(OK)
}

/// Writes a successful result to an out-pointer, and returns the NVML status.
unsafe fn put<T>(out: *mut T, result: NvmlResult<T>) -> c::nvmlReturn_t {
    match result {
        Ok(_) if out.is_null() => INVALID,
        Ok(value) => {
            // SAFETY: `out` is not null, and NVML callers pass a writable value of this type.
            unsafe { out.write(value) };
            OK
        }
        Err(code) => code,
    }
}

/// Writes a NUL-terminated string to the caller's buffer, and returns the NVML status.
unsafe fn put_c_string(
    out: *mut c_char,
    length: c_uint,
    result: NvmlResult<String>,
) -> c::nvmlReturn_t {
    let text = match result {
        Ok(text) => text,
        Err(code) => return code,
    };
    if out.is_null() || text.len() >= length as usize {
        return c::nvmlReturn_enum_NVML_ERROR_INSUFFICIENT_SIZE;
    }
    // SAFETY: the caller guarantees `length` bytes, and the text and its NUL fit.
    unsafe {
        std::ptr::copy_nonoverlapping(text.as_ptr().cast(), out, text.len());
        out.add(text.len()).write(0);
    }
    OK
}

/// Applies the scenario's faults for `call`, then runs `query` with the GPU's index and description.
fn query_gpu<T>(
    call: &str,
    device: c::nvmlDevice_t,
    query: impl FnOnce(&ActiveScenario, u32, &FakeGpu) -> NvmlResult<T>,
) -> NvmlResult<T> {
    let (active, index) = playback::begin_gpu_call(call, device)?;
    let gpu = active.scenario.gpu.get(index as usize).ok_or(INVALID)?;
    query(&active, index, gpu)
}

/// Returns the current value of a GPU's named reading.
fn reading(call: &str, device: c::nvmlDevice_t, name: &str) -> NvmlResult<f64> {
    query_gpu(call, device, |active, _, gpu| {
        current_value(active, gpu, name)
    })
}

fn current_value(active: &ActiveScenario, gpu: &FakeGpu, name: &str) -> NvmlResult<f64> {
    let curve = gpu.values.get(name).ok_or(NOT_SUPPORTED)?;
    Ok(curve.value_at(active.elapsed_s()))
}

/// Handles count from 1, so that none is null.
fn gpu_handle(index: u32) -> c::nvmlDevice_t {
    (index as usize + 1) as c::nvmlDevice_t
}

fn gpu_pci_info(index: u32) -> c::nvmlPciInfo_t {
    pci_info(FIRST_GPU_BUS + index * GPU_BUS_STRIDE)
}

fn pci_info(bus: u32) -> c::nvmlPciInfo_t {
    let domain: u32 = 0;
    let bus_id = format!("{domain:08X}:{bus:02X}:00.0");
    let legacy_bus_id = format!("{domain:04X}:{bus:02X}:00.0");
    let mut info = c::nvmlPciInfo_t {
        busIdLegacy: [0; 16],
        domain,
        bus,
        device: 0,
        pciDeviceId: H100_DEVICE_ID,
        pciSubSystemId: H100_SUBSYSTEM_ID,
        busId: [0; 32],
    };
    for (to, from) in info.busId.iter_mut().zip(bus_id.bytes()) {
        *to = from as c_char;
    }
    for (to, from) in info.busIdLegacy.iter_mut().zip(legacy_bus_id.bytes()) {
        *to = from as c_char;
    }
    info
}
