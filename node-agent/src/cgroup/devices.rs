//! The cgroup device filter: a small BPF program that the kernel runs whenever a device file is opened.
//!
//! Slurm hides GPUs in the same way, so NVIDIA's libraries are known to skip a GPU that returns `EPERM`. The filter
//! also applies in containers, and to newly created device files.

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
/// Attaches alongside the filters of systemd and container runtimes. Every filter must allow an access.
const ALLOW_MULTI: u32 = 2;
const CHARACTER_DEVICE: i32 = 2;
// BPF opcodes.
const LOAD_WORD: u8 = 0x61;
const AND: u8 = 0x57;
const SET: u8 = 0xb7;
const SKIP_UNLESS_EQUAL: u8 = 0x55;
const EXIT: u8 = 0x95;

// The filter's registers. `CONTEXT` points to `struct bpf_cgroup_dev_ctx`: kind and access, major, minor.
const VERDICT: u8 = 0;
const CONTEXT: u8 = 1;
const KIND: u8 = 2;
const MAJOR: u8 = 3;
const MINOR: u8 = 4;
// The byte offsets of the context's fields.
const KIND_OFFSET: i16 = 0;
const MAJOR_OFFSET: i16 = 4;
const MINOR_OFFSET: i16 = 8;
/// Selects the device's kind. The upper half of the same word holds the requested access.
const KIND_MASK: i32 = 0xffff;
// The values of `VERDICT`.
const DENY: i32 = 0;
const ALLOW: i32 = 1;

/// `struct bpf_insn`.
#[repr(C)]
#[derive(Clone, Copy)]
struct BpfInstruction {
    code: u8,
    /// Source register in the high nibble, destination in the low one.
    registers: u8,
    /// For a load, the byte offset; for a jump, the number of instructions to skip.
    offset: i16,
    value: i32,
}

fn instruction(code: u8, registers: u8, offset: i16, value: i32) -> BpfInstruction {
    BpfInstruction {
        code,
        registers,
        offset,
        value,
    }
}

/// Builds a filter that denies the character devices with these major and minor numbers, and allows all others.
fn deny_program(devices: &[(u32, u32)]) -> Vec<BpfInstruction> {
    let load = |register: u8, offset| instruction(LOAD_WORD, (CONTEXT << 4) | register, offset, 0);
    let exit = instruction(EXIT, 0, 0, 0);
    let mut program = vec![
        load(KIND, KIND_OFFSET),
        instruction(AND, KIND, 0, KIND_MASK),
        load(MAJOR, MAJOR_OFFSET),
        load(MINOR, MINOR_OFFSET),
    ];
    for (major, minor) in devices {
        // Any mismatch skips the rest of this device's instructions.
        program.extend([
            instruction(SKIP_UNLESS_EQUAL, KIND, 4, CHARACTER_DEVICE),
            instruction(SKIP_UNLESS_EQUAL, MAJOR, 3, major.cast_signed()),
            instruction(SKIP_UNLESS_EQUAL, MINOR, 2, minor.cast_signed()),
            instruction(SET, VERDICT, 0, DENY),
            exit,
        ]);
    }
    program.extend([instruction(SET, VERDICT, 0, ALLOW), exit]);
    program
}

/// The start of `union bpf_attr` for `BPF_PROG_LOAD`.
#[repr(C)]
struct ProgLoadAttr {
    prog_type: u32,
    count: u32,
    instructions: u64,
    licence: u64,
}

/// The start of `union bpf_attr` for `BPF_PROG_ATTACH`.
#[repr(C)]
struct ProgAttachAttr {
    cgroup: i32,
    program: i32,
    attach_type: u32,
    flags: u32,
}

#[allow(unsafe_code)]
fn bpf<T>(command: u32, arguments: &T) -> io::Result<i32> {
    // SAFETY: the kernel reads `size_of::<T>()` bytes and the memory that they point to, which the callers keep alive.
    // These commands write nothing.
    let result = unsafe {
        libc::syscall(
            libc::SYS_bpf,
            command,
            std::ptr::from_ref(arguments),
            size_of::<T>(),
        )
    };
    match i32::try_from(result) {
        Ok(result) if result >= 0 => Ok(result),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Denies all processes in a cgroup access to these device files, for the cgroup's lifetime.
#[allow(unsafe_code)]
pub(super) fn deny_devices(cgroup: &Path, files: &[String]) -> io::Result<()> {
    let mut devices = Vec::new();
    for file in files {
        let device = std::fs::metadata(file)?.rdev();
        devices.push((major(device), minor(device)));
    }
    let program = deny_program(&devices);
    let cgroup = File::open(cgroup)?;
    let load = ProgLoadAttr {
        prog_type: PROG_TYPE_CGROUP_DEVICE,
        count: u32::try_from(program.len()).map_err(io::Error::other)?,
        instructions: program.as_ptr().expose_provenance() as u64,
        licence: c"Apache-2.0".as_ptr().expose_provenance() as u64,
    };
    // SAFETY: `BPF_PROG_LOAD` returns a new descriptor, which nothing else owns.
    let loaded = unsafe { OwnedFd::from_raw_fd(bpf(PROG_LOAD, &load)?) };
    let attach = ProgAttachAttr {
        cgroup: cgroup.as_raw_fd(),
        program: loaded.as_raw_fd(),
        attach_type: ATTACH_CGROUP_DEVICE,
        flags: ALLOW_MULTI,
    };
    bpf(PROG_ATTACH, &attach).map(drop)
}
