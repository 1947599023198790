//! Figures of measurements, as they are printed.

/// In which unit `/proc/PID/stat` counts CPU time; the same on every Linux that Rust runs on.
const TICKS_PER_SECOND: f64 = 100.0;

/// Milliseconds, with as many digits as are worth reading.
pub(super) fn millis(us: u64) -> String {
    format!("{:.2} ms", us as f64 / 1000.0)
}

/// Milliseconds of CPU for each of `n` operations; `None` if the CPU is not known.
pub(super) fn cpu_ms_each(ticks: Option<u64>, n: u64) -> Option<f64> {
    let ms = ticks? as f64 * 1000.0 / TICKS_PER_SECOND;
    (n > 0).then(|| ms / n as f64)
}

/// The same for people.
pub(super) fn cpu_text(each: Option<f64>) -> String {
    each.map_or("n/a".into(), |ms| format!("{ms:.3} ms"))
}
