//! `clock_gettime`, `fsync`, `fdatasync` and `statx` as C has them, in front of the C library's own.
//!
//! A program that depends on this crate may be linked with them as well. Without their variables they only pass calls on.
#![allow(unsafe_code)]

use std::ffi::{CStr, c_char, c_int, c_long, c_uint, c_void};
use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use crate::{clock, mount, shadow};

const CLOCK_REALTIME: c_int = 0;
const NANOS: i64 = 1_000_000_000;
/// What a disk that failed answers.
const EIO: c_int = 5;

/// `struct timespec` of 64-bit Linux.
#[repr(C)]
pub struct Timespec {
    seconds: i64,
    nanos: c_long,
}

type Read = unsafe extern "C" fn(c_int, *mut Timespec) -> c_int;
type Status = unsafe extern "C" fn(c_int, *const c_char, c_int, c_uint, *mut c_void) -> c_int;
type Sync = unsafe extern "C" fn(c_int) -> c_int;

unsafe extern "C" {
    fn dlsym(handle: *mut c_void, name: *const c_char) -> *mut c_void;
    fn __errno_location() -> *mut c_int;
}

/// The function that would have been called without the one here; null if there is none.
fn next(name: &CStr) -> *mut c_void {
    // `RTLD_NEXT`: the next library in the order of the search.
    let handle = std::ptr::without_provenance_mut(usize::MAX);
    // SAFETY: the name is a C string.
    unsafe { dlsym(handle, name.as_ptr()) }
}

fn ahead_ms() -> i64 {
    static FILE: OnceLock<Option<PathBuf>> = OnceLock::new();
    let file = FILE.get_or_init(|| std::env::var_os(clock::VARIABLE).map(PathBuf::from));
    let text = file.as_ref().and_then(|file| fs::read_to_string(file).ok());
    text.and_then(|text| text.trim().parse().ok()).unwrap_or(0)
}

/// The C library's, with the wall clock set off.
///
/// # Safety
/// As there: `out` points to a `struct timespec`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn clock_gettime(clock: c_int, out: *mut Timespec) -> c_int {
    static REAL: OnceLock<Option<Read>> = OnceLock::new();
    let real = REAL.get_or_init(|| {
        let found = next(c"clock_gettime");
        // SAFETY: whatever has this name in a C library has this type.
        (!found.is_null()).then(|| unsafe { std::mem::transmute::<*mut c_void, Read>(found) })
    });
    let Some(real) = real else {
        return -1;
    };
    // SAFETY: the caller's arguments, as they came.
    let answer = unsafe { real(clock, out) };
    if answer == 0 && clock == CLOCK_REALTIME {
        let ahead_ms = ahead_ms();
        // SAFETY: the real one has just written there.
        let time = unsafe { &mut *out };
        let nanos = time.nanos + ahead_ms.rem_euclid(1_000) * 1_000_000;
        time.seconds += ahead_ms.div_euclid(1_000) + nanos / NANOS;
        time.nanos = nanos % NANOS;
    }
    answer
}

/// What a program wants synced is copied to where a power cut does not reach. Nothing else makes it durable, neither
/// `sync_file_range` nor closing a file nor waiting.
///
/// # Safety
/// As in C: there is nothing to keep in mind.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fsync(descriptor: c_int) -> c_int {
    let Some(shadow) = std::env::var_os(shadow::VARIABLE) else {
        static REAL: OnceLock<Option<Sync>> = OnceLock::new();
        let real = REAL.get_or_init(|| {
            let found = next(c"fsync");
            // SAFETY: whatever has this name in a C library has this type.
            (!found.is_null()).then(|| unsafe { std::mem::transmute::<*mut c_void, Sync>(found) })
        });
        // SAFETY: the caller's argument, as it came.
        return real.map_or(-1, |real| unsafe { real(descriptor) });
    };
    if keep(shadow.into(), descriptor).is_ok() {
        return 0;
    }
    // SAFETY: the C library gives each thread a place for its error.
    unsafe { *__errno_location() = EIO };
    -1
}

/// The same: whether a file's times are synced makes no difference here.
///
/// # Safety
/// As for [`fsync`].
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fdatasync(descriptor: c_int) -> c_int {
    // SAFETY: as here.
    unsafe { fsync(descriptor) }
}

/// How often something can still be synced.
fn left() -> &'static AtomicI64 {
    static LEFT: OnceLock<AtomicI64> = OnceLock::new();
    LEFT.get_or_init(|| {
        let lasts = std::env::var(shadow::LASTS).ok();
        AtomicI64::new(lasts.and_then(|n| n.parse().ok()).unwrap_or(i64::MAX))
    })
}

fn keep(shadow: PathBuf, descriptor: c_int) -> io::Result<()> {
    if left().fetch_sub(1, Ordering::Relaxed) <= 0 {
        // The power is gone.
        std::process::exit(1);
    }
    while std::env::var_os(shadow::HANGS).is_some_and(|file| PathBuf::from(file).exists()) {
        std::thread::sleep(Duration::from_millis(10));
    }
    let opened = PathBuf::from(format!("/proc/self/fd/{descriptor}"));
    let found = fs::metadata(&opened)?;
    if found.is_dir() {
        shadow::keep_names(&shadow, &opened, &found)
    } else {
        // The descriptor itself may be for writing only.
        shadow::keep_bytes(&shadow, &File::open(&opened)?, &found)
    }
}

/// The C library's, once the path's [`mount`] answers. Rust's `metadata` calls it.
///
/// # Safety
/// As there: `path` is null or a C string, and `out` points to a `struct statx`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn statx(
    dir: c_int,
    path: *const c_char,
    flags: c_int,
    mask: c_uint,
    out: *mut c_void,
) -> c_int {
    static REAL: OnceLock<Option<Status>> = OnceLock::new();
    let real = REAL.get_or_init(|| {
        let found = next(c"statx");
        // SAFETY: whatever has this name in a C library has this type.
        (!found.is_null()).then(|| unsafe { std::mem::transmute::<*mut c_void, Status>(found) })
    });
    if !path.is_null() {
        // SAFETY: the caller's promise.
        mount::wait_for(unsafe { CStr::from_ptr(path) });
    }
    // SAFETY: the caller's arguments, as they came.
    real.map_or(-1, |real| unsafe { real(dir, path, flags, mask, out) })
}
