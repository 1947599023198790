//! The device filter of a control group: a small BPF program that the kernel asks whenever a device file is opened.
//!
//! Slurm hides GPUs in the same way, so NVIDIA's libraries are known to pass over a GPU that answers with `EPERM`. The filter
//! also holds in containers, and for a device file that is made anew.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::{major, minor};

// From linux/bpf.h.
const PROG_LOAD: u32 = 5;
const PROG_ATTACH: u32 = 8;
const PROG_TYPE_CGROUP_DEVICE: u32 = 15;
const ATTACH_CGROUP_DEVICE: u32 = 6;
/// Beside the filters of systemd and of container runtimes: each of them has to allow an access.
const ALLOW_MULTI: u32 = 2;
const CHARACTER_DEVICE: i32 = 2;
const LOAD_WORD: u8 = 0x61;
const AND: u8 = 0x57;
const SET: u8 = 0xb7;
const SKIP_UNLESS_EQUAL: u8 = 0x55;
const EXIT: u8 = 0x95;

/// `struct bpf_insn`.
#[repr(C)]
#[derive(Clone, Copy)]
struct Instruction {
    code: u8,
    /// The source in the upper half, the target in the lower.
    registers: u8,
    offset: i16,
    value: i32,
}

fn instruction(code: u8, registers: u8, offset: i16, value: i32) -> Instruction {
    Instruction {
        code,
        registers,
        offset,
        value,
    }
}

/// Refuses the character devices with these major and minor numbers, and allows all others.
fn program(devices: &[(u32, u32)]) -> Vec<Instruction> {
    // Register 1 points to `struct bpf_cgroup_dev_ctx`: kind and access, major, minor.
    let mut program = vec![
        instruction(LOAD_WORD, 0x12, 0, 0),
        instruction(AND, 2, 0, 0xffff),
        instruction(LOAD_WORD, 0x13, 4, 0),
        instruction(LOAD_WORD, 0x14, 8, 0),
    ];
    for (major, minor) in devices {
        program.extend([
            instruction(SKIP_UNLESS_EQUAL, 2, 4, CHARACTER_DEVICE),
            instruction(SKIP_UNLESS_EQUAL, 3, 3, major.cast_signed()),
            instruction(SKIP_UNLESS_EQUAL, 4, 2, minor.cast_signed()),
            instruction(SET, 0, 0, 0),
            instruction(EXIT, 0, 0, 0),
        ]);
    }
    program.extend([instruction(SET, 0, 0, 1), instruction(EXIT, 0, 0, 0)]);
    program
}

/// The start of `union bpf_attr` for `BPF_PROG_LOAD`.
#[repr(C)]
struct Load {
    kind: u32,
    count: u32,
    instructions: u64,
    licence: u64,
}

/// The same for `BPF_PROG_ATTACH`.
#[repr(C)]
struct Attach {
    group: i32,
    program: i32,
    kind: u32,
    flags: u32,
}

#[allow(unsafe_code)]
fn bpf<T>(command: u32, arguments: &T) -> io::Result<i32> {
    // SAFETY: the kernel reads so many bytes, and what they point to, which the callers keep alive. It writes nothing here.
    let answer = unsafe {
        libc::syscall(
            libc::SYS_bpf,
            command,
            std::ptr::from_ref(arguments),
            size_of::<T>(),
        )
    };
    i32::try_from(answer)
        .ok()
        .filter(|answer| *answer >= 0)
        .ok_or_else(io::Error::last_os_error)
}

/// Keeps every process of a group from these device files, for as long as the group lasts.
#[allow(unsafe_code)]
pub(super) fn hide(group: &Path, files: &[String]) -> io::Result<()> {
    let numbers = |file: &String| {
        std::fs::metadata(file).map(|found| (major(found.rdev()), minor(found.rdev())))
    };
    let devices: Vec<(u32, u32)> = files.iter().map(numbers).collect::<io::Result<_>>()?;
    let (program, group) = (program(&devices), File::open(group)?);
    let load = Load {
        kind: PROG_TYPE_CGROUP_DEVICE,
        count: u32::try_from(program.len()).map_err(io::Error::other)?,
        instructions: program.as_ptr().expose_provenance() as u64,
        licence: c"Apache-2.0".as_ptr().expose_provenance() as u64,
    };
    // SAFETY: the answer to this command is a new descriptor, which nobody else has.
    let loaded = unsafe { OwnedFd::from_raw_fd(bpf(PROG_LOAD, &load)?) };
    let attach = Attach {
        group: group.as_raw_fd(),
        program: loaded.as_raw_fd(),
        kind: ATTACH_CGROUP_DEVICE,
        flags: ALLOW_MULTI,
    };
    bpf(PROG_ATTACH, &attach).map(drop)
}
