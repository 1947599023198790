//! Interposes the C library's `clock_gettime`, `fsync`, `fdatasync` and `statx`.
//!
//! A binary that depends on this crate may link these too. They only forward calls unless their environment variables
//! are set.
#![allow(unsafe_code)]

use std::ffi::{CStr, c_char, c_int, c_long, c_uint, c_void};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use crate::{clock, mount, shadow};

const CLOCK_REALTIME: c_int = 0;
const NANOS_PER_SECOND: i64 = 1_000_000_000;
const EIO: c_int = 5;

/// `struct timespec` of 64-bit Linux.
#[repr(C)]
pub struct Timespec {
    seconds: i64,
    nanos: c_long,
}

type ClockGettimeFn = unsafe extern "C" fn(c_int, *mut Timespec) -> c_int;
type StatxFn = unsafe extern "C" fn(c_int, *const c_char, c_int, c_uint, *mut c_void) -> c_int;
type FsyncFn = unsafe extern "C" fn(c_int) -> c_int;

unsafe extern "C" {
    fn dlsym(handle: *mut c_void, name: *const c_char) -> *mut c_void;
    fn __errno_location() -> *mut c_int;
}

/// Looks up the function that this library interposes.
fn next_symbol(name: &CStr) -> Option<*mut c_void> {
    // `RTLD_NEXT`: the next library in search order.
    let handle = std::ptr::without_provenance_mut(usize::MAX);
    // SAFETY: the name is a C string.
    let symbol = unsafe { dlsym(handle, name.as_ptr()) };
    (!symbol.is_null()).then_some(symbol)
}

fn clock_offset_ms() -> i64 {
    static FILE: OnceLock<Option<PathBuf>> = OnceLock::new();
    let file = FILE.get_or_init(|| std::env::var_os(clock::OFFSET_FILE_ENV).map(PathBuf::from));
    let text = file.as_ref().and_then(|file| fs::read_to_string(file).ok());
    text.and_then(|text| text.trim().parse().ok()).unwrap_or(0)
}

/// Calls the C library's `clock_gettime`, and adds the offset to the wall clock.
///
/// # Safety
/// `out` must point to a `struct timespec`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn clock_gettime(clock: c_int, out: *mut Timespec) -> c_int {
    static REAL: OnceLock<Option<ClockGettimeFn>> = OnceLock::new();
    let real = REAL.get_or_init(|| {
        let symbol = next_symbol(c"clock_gettime")?;
        // SAFETY: the type matches the C library's signature.
        Some(unsafe { std::mem::transmute::<*mut c_void, ClockGettimeFn>(symbol) })
    });
    let Some(real) = real else {
        return -1;
    };
    // SAFETY: forwards the caller's arguments unchanged.
    let result = unsafe { real(clock, out) };
    if result == 0 && clock == CLOCK_REALTIME {
        let offset_ms = clock_offset_ms();
        // SAFETY: the successful call above has just written to `out`.
        let time = unsafe { &mut *out };
        let nanos = time.nanos + offset_ms.rem_euclid(1_000) * 1_000_000;
        time.seconds += offset_ms.div_euclid(1_000) + nanos / NANOS_PER_SECOND;
        time.nanos = nanos % NANOS_PER_SECOND;
    }
    result
}

/// Copies the file to the shadow directory, where it survives a power cut. Nothing else makes data durable: not
/// `sync_file_range`, closing the file or waiting.
///
/// # Safety
/// There are no preconditions.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fsync(descriptor: c_int) -> c_int {
    let Some(shadow) = std::env::var_os(shadow::DIR_ENV) else {
        static REAL: OnceLock<Option<FsyncFn>> = OnceLock::new();
        let real = REAL.get_or_init(|| {
            let symbol = next_symbol(c"fsync")?;
            // SAFETY: the type matches the C library's signature.
            Some(unsafe { std::mem::transmute::<*mut c_void, FsyncFn>(symbol) })
        });
        // SAFETY: forwards the caller's argument unchanged.
        return real.map_or(-1, |real| unsafe { real(descriptor) });
    };
    if sync_to_shadow(shadow.into(), descriptor).is_ok() {
        return 0;
    }
    // SAFETY: `__errno_location` returns a valid thread-local pointer.
    unsafe { *__errno_location() = EIO };
    -1
}

/// Equivalent to `fsync`, because timestamps are not simulated.
///
/// # Safety
/// See [`fsync`].
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fdatasync(descriptor: c_int) -> c_int {
    // SAFETY: `fsync` has no preconditions.
    unsafe { fsync(descriptor) }
}

/// Number of syncs left before the simulated power cut.
fn remaining_syncs() -> &'static AtomicI64 {
    static REMAINING: OnceLock<AtomicI64> = OnceLock::new();
    REMAINING.get_or_init(|| {
        let limit = std::env::var(shadow::SYNC_LIMIT_ENV).ok();
        AtomicI64::new(limit.and_then(|n| n.parse().ok()).unwrap_or(i64::MAX))
    })
}

fn sync_to_shadow(shadow: PathBuf, descriptor: c_int) -> io::Result<()> {
    let syncs_left = remaining_syncs().fetch_sub(1, Ordering::Relaxed);
    if syncs_left <= 0 {
        // Simulate the power cut.
        std::process::exit(1);
    }
    while std::env::var_os(shadow::HANG_MARKER_ENV).is_some_and(|file| Path::new(&file).exists()) {
        std::thread::sleep(Duration::from_millis(10));
    }
    let path = PathBuf::from(format!("/proc/self/fd/{descriptor}"));
    let metadata = fs::metadata(&path)?;
    if metadata.is_dir() {
        shadow::save_entries(&shadow, &path, &metadata)
    } else {
        // Reopen the file, because the descriptor may be write-only.
        shadow::save_contents(&shadow, &File::open(&path)?, &metadata)
    }
}

/// Calls the C library's `statx` once the path's [`mount`] responds. Rust's `fs::metadata` uses this call.
///
/// # Safety
/// `path` must be null or a C string, and `out` must point to a `struct statx`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn statx(
    dir: c_int,
    path: *const c_char,
    flags: c_int,
    mask: c_uint,
    out: *mut c_void,
) -> c_int {
    static REAL: OnceLock<Option<StatxFn>> = OnceLock::new();
    let real = REAL.get_or_init(|| {
        let symbol = next_symbol(c"statx")?;
        // SAFETY: the type matches the C library's signature.
        Some(unsafe { std::mem::transmute::<*mut c_void, StatxFn>(symbol) })
    });
    if !path.is_null() {
        // SAFETY: the caller guarantees that a non-null `path` is a C string.
        mount::block_while_hanging(unsafe { CStr::from_ptr(path) });
    }
    // SAFETY: forwards the caller's arguments unchanged.
    real.map_or(-1, |real| unsafe { real(dir, path, flags, mask, out) })
}
