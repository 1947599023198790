//! Loads the active scenario, reloads it when its file changes, and applies its faults to NVML calls.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, Mutex, RwLock};
use std::time::{Duration, Instant, SystemTime};

use nvml_wrapper_sys::bindings as c;

use crate::scenario::{FakeGpu, NvmlScenario, is_within};

/// Environment variable that names the scenario file.
pub const SCENARIO_ENV: &str = "FAKE_NVML_SCENARIO";
/// Minimum interval between checks of the file.
const RELOAD_INTERVAL_MS: u64 = 20;
const HANG_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A scenario with its clock.
#[derive(Debug)]
pub struct ActiveScenario {
    pub scenario: NvmlScenario,
    /// The file's modification time, which is the scenario's time 0.
    pub start: SystemTime,
}

/// The files that [`open_device`] keeps open, by GPU index.
static OPEN_DEVICES: Mutex<BTreeMap<u32, File>> = Mutex::new(BTreeMap::new());
static CURRENT: RwLock<Option<Arc<ActiveScenario>>> = RwLock::new(None);
/// When the file was last checked, counted from `LOADED_AT`.
static LAST_RELOAD_MS: AtomicU64 = AtomicU64::new(0);
static LOADED_AT: LazyLock<Instant> = LazyLock::new(Instant::now);

impl ActiveScenario {
    pub fn elapsed_s(&self) -> f64 {
        let elapsed = SystemTime::now().duration_since(self.start);
        elapsed.unwrap_or_default().as_secs_f64()
    }

    /// Returns the index and GPU behind a handle. Handles count from 1.
    pub fn gpu(&self, device: c::nvmlDevice_t) -> Option<(u32, &FakeGpu)> {
        let index = u32::try_from((device as usize).checked_sub(1)?).ok()?;
        Some((index, self.scenario.gpu.get(index as usize)?))
    }

    fn is_hanging(&self, call: &str, gpu: Option<u32>) -> bool {
        let seconds = self.elapsed_s();
        self.scenario.hang.iter().any(|hang| {
            let matches_call = hang.call == call || (hang.call == "*" && gpu.is_some());
            let matches_gpu = hang.gpu.is_none() || hang.gpu == gpu;
            matches_call && matches_gpu && is_within(seconds, hang.from, hang.until)
        })
    }
}

/// Returns the active scenario, reloading it if its file has changed.
///
/// # Errors
/// `NVML_ERROR_UNKNOWN` if no scenario could be loaded. The reason is printed to standard error.
pub fn active_scenario() -> Result<Arc<ActiveScenario>, c::nvmlReturn_t> {
    let now_ms = u64::try_from(LOADED_AT.elapsed().as_millis()).unwrap_or(u64::MAX);
    let last_reload_ms = LAST_RELOAD_MS.load(Ordering::Relaxed);
    if now_ms < last_reload_ms.saturating_add(RELOAD_INTERVAL_MS)
        && let Some(active) = cached()
    {
        return Ok(active);
    }
    LAST_RELOAD_MS.store(now_ms, Ordering::Relaxed);
    // The file may be in the middle of being written, so on an error keep the cached scenario until the next check.
    reload().or_else(|message| cached().ok_or_else(|| report_error(&message)))
}

fn cached() -> Option<Arc<ActiveScenario>> {
    CURRENT.read().ok()?.clone()
}

fn reload() -> Result<Arc<ActiveScenario>, String> {
    let Some(path) = std::env::var_os(SCENARIO_ENV).map(PathBuf::from) else {
        return Err(format!("{SCENARIO_ENV} names no scenario"));
    };
    load_if_changed(&path).map_err(|e| format!("{}: {e}", path.display()))
}

fn load_if_changed(path: &Path) -> io::Result<Arc<ActiveScenario>> {
    let start = std::fs::metadata(path)?.modified()?;
    if let Some(active) = cached().filter(|active| active.start == start) {
        return Ok(active);
    }
    let text = std::fs::read_to_string(path)?;
    let scenario = NvmlScenario::parse(&text).map_err(io::Error::other)?;
    let active = Arc::new(ActiveScenario { scenario, start });
    if let Ok(mut current) = CURRENT.write() {
        *current = Some(Arc::clone(&active));
    }
    Ok(active)
}

#[allow(clippy::print_stderr)]
fn report_error(message: &str) -> c::nvmlReturn_t {
    eprintln!("fake-nvml: {message}");
    c::nvmlReturn_enum_NVML_ERROR_UNKNOWN
}

/// Keeps the GPU's device file open until the process exits, as the real library does. This prevents a GPU reset.
pub fn open_device(gpu: u32) {
    if let Some(scenario) = std::env::var_os(SCENARIO_ENV)
        && let Ok(mut opened) = OPEN_DEVICES.lock()
        && let Entry::Vacant(entry) = opened.entry(gpu)
    {
        let path = device_file(Path::new(&scenario), gpu);
        // The scenario's directory may be read-only, in which case no test checks who has the file open.
        if let Ok(file) = File::options().create(true).append(true).open(path) {
            entry.insert(file);
        }
    }
}

/// Path of the file, next to the scenario, that stands in for a GPU's device file.
pub fn device_file(scenario: &Path, gpu: u32) -> PathBuf {
    scenario.with_extension(format!("gpu{gpu}"))
}

/// Begins a call that takes no GPU, blocking while the scenario makes it hang.
///
/// # Errors
/// See [`active_scenario`].
pub fn begin_call(call: &str) -> Result<Arc<ActiveScenario>, c::nvmlReturn_t> {
    block_while_hanging(call, None)
}

/// Begins a call on a GPU, blocking while the scenario makes it hang. Returns the scenario and the GPU's index.
///
/// # Errors
/// The NVML status if the GPU is unknown, is lost, needs a reset or does not support the call.
pub fn begin_gpu_call(
    call: &str,
    device: c::nvmlDevice_t,
) -> Result<(Arc<ActiveScenario>, u32), c::nvmlReturn_t> {
    let active = active_scenario()?;
    let (index, _) = active
        .gpu(device)
        .ok_or(c::nvmlReturn_enum_NVML_ERROR_INVALID_ARGUMENT)?;
    // The scenario may be replaced while the call hangs, so look the GPU up again afterwards.
    let active = block_while_hanging(call, Some(index))?;
    let seconds = active.elapsed_s();
    let (_, gpu) = active
        .gpu(device)
        .ok_or(c::nvmlReturn_enum_NVML_ERROR_GPU_IS_LOST)?;
    let has_begun = |from: Option<f64>| from.is_some_and(|from| seconds >= from);
    if has_begun(gpu.lost_from) {
        return Err(c::nvmlReturn_enum_NVML_ERROR_GPU_IS_LOST);
    }
    if has_begun(gpu.reset_from) {
        return Err(c::nvmlReturn_enum_NVML_ERROR_RESET_REQUIRED);
    }
    if gpu.unsupported.iter().any(|name| name == call) {
        return Err(c::nvmlReturn_enum_NVML_ERROR_NOT_SUPPORTED);
    }
    Ok((active, index))
}

fn block_while_hanging(
    call: &str,
    gpu: Option<u32>,
) -> Result<Arc<ActiveScenario>, c::nvmlReturn_t> {
    loop {
        let active = active_scenario()?;
        if !active.is_hanging(call, gpu) {
            return Ok(active);
        }
        std::thread::sleep(HANG_POLL_INTERVAL);
    }
}
