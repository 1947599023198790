//! Tests whether CUDA starts, which NVML does not show. `cuInit` creates no context, so it does not compete with a job
//! for a GPU in exclusive mode.

use std::ffi::{OsStr, c_int, c_uint};
use std::path::{Path, PathBuf};

use berth_types::{GpuCondition, GpuFaultCause};
use libloading::Library;
use nvml_wrapper::Nvml;

use super::caller::NvmlCaller;
use super::process::ProcessCache;
use super::{ProbeContext, reader};

const LIBRARY: &str = "libcuda.so.1";
/// `CUDA_ERROR_SYSTEM_NOT_READY`.
const SYSTEM_NOT_READY: c_int = 802;

type InitFunction = unsafe extern "C" fn(c_uint) -> c_int;

/// Why no task could start CUDA. `None` also if that is uncertain.
pub(super) fn fault(context: &ProbeContext, nvml: &'static Nvml, gpus: u16) -> Option<String> {
    let nvml_path = context.options.library.as_deref();
    let code = initialise(nvml_path)?;
    // The other codes of cuda.h need not affect tasks: a stub library, busy or invisible GPUs, a lack of memory, MPS.
    let advice = match code {
        SYSTEM_NOT_READY => "the system is not ready; see nvidia-fabricmanager.service",
        803 | 804 => "libcuda.so.1 does not fit the kernel module",
        3 | 101 | 999 => "see `dmesg`, and reload the module nvidia_uvm",
        _ => return None,
    };
    // A driver from another root, as in a pod, may lack its device files here but have them in containers.
    let affects_tasks = code == SYSTEM_NOT_READY
        || (nvml_path.is_none()
            && (0..gpus).all(|index| is_whole_and_usable(context, nvml, index)));
    affects_tasks.then(|| format!("{} (error {code}): {advice}", GpuFaultCause::CUDA_FAILS))
}

/// Returns the result of `cuInit`, or `None` if NVML's driver has no CUDA library.
#[allow(unsafe_code)]
fn initialise(nvml_path: Option<&OsStr>) -> Option<c_int> {
    let path = match nvml_path {
        Some(nvml) => Path::new(nvml).with_file_name(LIBRARY),
        None => PathBuf::from(LIBRARY),
    };
    // SAFETY: this is the driver's library, with cuda.h's signature. It starts threads, so it is never unloaded.
    unsafe {
        let library: &Library = Box::leak(Box::new(Library::new(path).ok()?));
        let init = library.get::<InitFunction>(b"cuInit\0").ok()?;
        Some(init(0))
    }
}

/// One broken or partitioned GPU can fail this process, which sees them all, but spare tasks that see only others.
fn is_whole_and_usable(context: &ProbeContext, nvml: &'static Nvml, index: u16) -> bool {
    let tracker = context.new_tracker(Some(index));
    let Some(device) = tracker.open_device(nvml, index) else {
        return false;
    };
    let mut caller = NvmlCaller::new(tracker);
    let Ok(reading) = reader::read(&mut caller, &device, &mut ProcessCache::new(None)) else {
        return false;
    };
    reading.condition == GpuCondition::Answering
        && !reading.is_prohibited
        && reading.mig.is_none_or(|mig| !mig.enabled)
}
