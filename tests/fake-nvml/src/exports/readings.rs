//! Per-GPU readings: utilisation, memory, temperature, clocks, power, ECC and PCIe.

use std::ffi::c_uint;

use nvml_wrapper_sys::bindings as c;

use super::{INVALID, NOT_SUPPORTED, OK, current_value, mig, put, query_gpu, reading};

/// The sampling period reported with encoder and decoder utilisation.
const SAMPLING_PERIOD_US: c_uint = 167_000;

/// Defines NVML functions that each return one named reading.
macro_rules! scalar_getters {
    ($($function:ident: $type:ty = $name:literal;)*) => {$(
        #[unsafe(no_mangle)]
        pub unsafe extern "C" fn $function(
            device: c::nvmlDevice_t,
            out: *mut $type,
        ) -> c::nvmlReturn_t {
            let answer = reading(stringify!($function), device, $name);
            // SAFETY: passes on the caller's pointer.
            unsafe { put(out, answer.map(|value| value as $type)) }
        }
    )*};
}

scalar_getters! {
    nvmlDeviceGetPowerUsage: c_uint = "power_mw";
    nvmlDeviceGetEnforcedPowerLimit: c_uint = "power_limit_mw";
    nvmlDeviceGetTotalEnergyConsumption: u64 = "energy_mj";
    nvmlDeviceGetCurrentClocksThrottleReasons: u64 = "throttle";
    nvmlDeviceGetCurrentClocksEventReasons: u64 = "throttle";
    nvmlDeviceGetPerformanceState: c::nvmlPstates_t = "pstate";
    nvmlDeviceGetCurrPcieLinkGeneration: c_uint = "pcie_gen";
    nvmlDeviceGetCurrPcieLinkWidth: c_uint = "pcie_width";
    nvmlDeviceGetMaxPcieLinkGeneration: c_uint = "pcie_max_gen";
    nvmlDeviceGetMaxPcieLinkWidth: c_uint = "pcie_max_width";
    nvmlDeviceGetPcieReplayCounter: c_uint = "pcie_replays";
    nvmlDeviceGetComputeMode: c::nvmlComputeMode_t = "compute_mode";
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn nvmlDeviceGetUtilizationRates(
    device: c::nvmlDevice_t,
    out: *mut c::nvmlUtilization_t,
) -> c::nvmlReturn_t {
    let result = query_gpu("nvmlDeviceGetUtilizationRates", device, |active, _, gpu| {
        Ok(c::nvmlUtilization_t {
            gpu: current_value(active, gpu, "gpu_util")? as c_uint,
            memory: current_value(active, gpu, "mem_util")? as c_uint,
        })
    });
    // SAFETY: passes on the caller's pointer.
    unsafe { put(out, result) }
}

unsafe fn put_utilization(
    call: &str,
    device: c::nvmlDevice_t,
    name: &str,
    utilization: *mut c_uint,
    period_us: *mut c_uint,
) -> c::nvmlReturn_t {
    let result = reading(call, device, name).map(|v| v as c_uint);
    // SAFETY: passes on the caller's pointers.
    unsafe {
        match put(utilization, result) {
            OK => put(period_us, Ok(SAMPLING_PERIOD_US)),
            code => code,
        }
    }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn nvmlDeviceGetEncoderUtilization(
    device: c::nvmlDevice_t,
    utilization: *mut c_uint,
    period_us: *mut c_uint,
) -> c::nvmlReturn_t {
    let call = "nvmlDeviceGetEncoderUtilization";
    // SAFETY: passes on the caller's pointers.
    unsafe { put_utilization(call, device, "encoder_util", utilization, period_us) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn nvmlDeviceGetDecoderUtilization(
    device: c::nvmlDevice_t,
    utilization: *mut c_uint,
    period_us: *mut c_uint,
) -> c::nvmlReturn_t {
    let call = "nvmlDeviceGetDecoderUtilization";
    // SAFETY: passes on the caller's pointers.
    unsafe { put_utilization(call, device, "decoder_util", utilization, period_us) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn nvmlDeviceGetMemoryInfo_v2(
    device: c::nvmlDevice_t,
    out: *mut c::nvmlMemory_v2_t,
) -> c::nvmlReturn_t {
    // NVML's struct versions hold the version number in the top byte, and the struct's size below it.
    let version = (size_of::<c::nvmlMemory_v2_t>() | (2 << 24)) as c_uint;
    // SAFETY: NVML asks the caller to fill in `version`, so there is a value to read.
    if out.is_null() || unsafe { (*out).version } != version {
        return INVALID;
    }
    let (device, instance) = mig::resolve_parent(device);
    let result = query_gpu("nvmlDeviceGetMemoryInfo_v2", device, |active, _, gpu| {
        if let Some(number) = instance {
            let instance = gpu.mig.get(number).ok_or(INVALID)?;
            let used = instance.used_mib << 20;
            let total = instance.memory_mib << 20;
            return Ok(c::nvmlMemory_v2_t {
                version,
                total,
                reserved: 0,
                free: total.saturating_sub(used),
                used,
            });
        }
        let used = current_value(active, gpu, "mem_used")? as u64;
        let reserved = current_value(active, gpu, "mem_reserved").unwrap_or(0.0) as u64;
        Ok(c::nvmlMemory_v2_t {
            version,
            total: gpu.memory,
            reserved,
            free: gpu.memory.saturating_sub(used + reserved),
            used,
        })
    });
    // SAFETY: passes on the caller's pointer.
    unsafe { put(out, result) }
}

/// The variant for drivers before 510, which does not report reserved memory.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn nvmlDeviceGetMemoryInfo(
    device: c::nvmlDevice_t,
    out: *mut c::nvmlMemory_t,
) -> c::nvmlReturn_t {
    let result = query_gpu("nvmlDeviceGetMemoryInfo", device, |active, _, gpu| {
        let used = current_value(active, gpu, "mem_used")? as u64;
        Ok(c::nvmlMemory_t {
            total: gpu.memory,
            free: gpu.memory.saturating_sub(used),
            used,
        })
    });
    // SAFETY: passes on the caller's pointer.
    unsafe { put(out, result) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn nvmlDeviceGetTemperature(
    device: c::nvmlDevice_t,
    _sensor: c::nvmlTemperatureSensors_t,
    out: *mut c_uint,
) -> c::nvmlReturn_t {
    let result = reading("nvmlDeviceGetTemperature", device, "temp_c");
    // SAFETY: passes on the caller's pointer.
    unsafe { put(out, result.map(|v| v as c_uint)) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn nvmlDeviceGetTemperatureThreshold(
    device: c::nvmlDevice_t,
    threshold: c::nvmlTemperatureThresholds_t,
    out: *mut c_uint,
) -> c::nvmlReturn_t {
    let name = match threshold {
        c::nvmlTemperatureThresholds_enum_NVML_TEMPERATURE_THRESHOLD_SHUTDOWN => "shutdown_temp_c",
        c::nvmlTemperatureThresholds_enum_NVML_TEMPERATURE_THRESHOLD_SLOWDOWN => "slowdown_temp_c",
        _ => return NOT_SUPPORTED,
    };
    let result = reading("nvmlDeviceGetTemperatureThreshold", device, name);
    // SAFETY: passes on the caller's pointer.
    unsafe { put(out, result.map(|v| v as c_uint)) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn nvmlDeviceGetClockInfo(
    device: c::nvmlDevice_t,
    clock: c::nvmlClockType_t,
    out: *mut c_uint,
) -> c::nvmlReturn_t {
    let name = match clock {
        c::nvmlClockType_enum_NVML_CLOCK_GRAPHICS => "graphics_mhz",
        c::nvmlClockType_enum_NVML_CLOCK_SM => "sm_mhz",
        c::nvmlClockType_enum_NVML_CLOCK_MEM => "mem_mhz",
        _ => return NOT_SUPPORTED,
    };
    let result = reading("nvmlDeviceGetClockInfo", device, name);
    // SAFETY: passes on the caller's pointer.
    unsafe { put(out, result.map(|v| v as c_uint)) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn nvmlDeviceGetMaxClockInfo(
    device: c::nvmlDevice_t,
    clock: c::nvmlClockType_t,
    out: *mut c_uint,
) -> c::nvmlReturn_t {
    if clock != c::nvmlClockType_enum_NVML_CLOCK_SM {
        return NOT_SUPPORTED;
    }
    let result = reading("nvmlDeviceGetMaxClockInfo", device, "max_sm_mhz");
    // SAFETY: passes on the caller's pointer.
    unsafe { put(out, result.map(|v| v as c_uint)) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn nvmlDeviceGetTotalEccErrors(
    device: c::nvmlDevice_t,
    error: c::nvmlMemoryErrorType_t,
    counter: c::nvmlEccCounterType_t,
    out: *mut u64,
) -> c::nvmlReturn_t {
    let corrected = error == c::nvmlMemoryErrorType_enum_NVML_MEMORY_ERROR_TYPE_CORRECTED;
    let volatile = counter == c::nvmlEccCounterType_enum_NVML_VOLATILE_ECC;
    let name = match (corrected, volatile) {
        (true, true) => "ecc_corrected_volatile",
        (true, false) => "ecc_corrected_aggregate",
        (false, true) => "ecc_uncorrected_volatile",
        (false, false) => "ecc_uncorrected_aggregate",
    };
    let result = reading("nvmlDeviceGetTotalEccErrors", device, name);
    // SAFETY: passes on the caller's pointer.
    unsafe { put(out, result.map(|v| v as u64)) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn nvmlDeviceGetPcieThroughput(
    device: c::nvmlDevice_t,
    counter: c::nvmlPcieUtilCounter_t,
    out: *mut c_uint,
) -> c::nvmlReturn_t {
    let name = match counter {
        c::nvmlPcieUtilCounter_enum_NVML_PCIE_UTIL_TX_BYTES => "pcie_tx_kbs",
        _ => "pcie_rx_kbs",
    };
    let result = reading("nvmlDeviceGetPcieThroughput", device, name);
    // SAFETY: passes on the caller's pointer.
    unsafe { put(out, result.map(|v| v as c_uint)) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn nvmlDeviceGetViolationStatus(
    device: c::nvmlDevice_t,
    policy: c::nvmlPerfPolicyType_t,
    out: *mut c::nvmlViolationTime_t,
) -> c::nvmlReturn_t {
    let name = match policy {
        c::nvmlPerfPolicyType_enum_NVML_PERF_POLICY_POWER => "power_violation_ns",
        c::nvmlPerfPolicyType_enum_NVML_PERF_POLICY_THERMAL => "thermal_violation_ns",
        _ => return NOT_SUPPORTED,
    };
    let result = query_gpu("nvmlDeviceGetViolationStatus", device, |active, _, gpu| {
        Ok(c::nvmlViolationTime_t {
            // In microseconds.
            referenceTime: (active.elapsed_s() * 1e6) as u64,
            violationTime: current_value(active, gpu, name)? as u64,
        })
    });
    // SAFETY: passes on the caller's pointer.
    unsafe { put(out, result) }
}
