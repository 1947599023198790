//! The server half of the PMIx library that the job's MPI was built with, loaded at run time. Layouts, keys and codes are those of
//! the PMIx Standard's ABI, version 4.
#![allow(unsafe_code)] // the only module of this crate that calls C

use std::ffi::{CStr, CString, OsStr, c_char, c_int, c_void};
use std::ptr::{null, null_mut};
use std::sync::mpsc::Sender;
use std::sync::{Mutex, PoisonError};

const SUCCESS: c_int = 0;
const NOT_SUPPORTED: c_int = -47;
/// Done, and no callback follows.
const DONE: c_int = -157;
const ALL_RANKS: u32 = u32::MAX - 1;
const STRING: u16 = 3;
const UINT32: u16 = 14;

type Released = unsafe extern "C" fn(*mut c_void);
type Fenced = unsafe extern "C" fn(c_int, *const u8, usize, *mut c_void, Released, *mut c_void);
/// A callback that is left out, so that the call blocks.
type Blocks = *const c_void;

/// `pmix_proc_t`
#[repr(C)]
struct Process {
    namespace: [u8; 256],
    rank: u32,
}

/// `pmix_info_t`
#[repr(C)]
struct Info {
    key: [u8; 512],
    flags: u32,
    value: Tagged,
}

/// `pmix_value_t`
#[repr(C)]
struct Tagged {
    kind: u16,
    data: Data,
}

#[repr(C)]
union Data {
    text: *const c_char,
    number: u32,
    largest: [usize; 3],
}

/// What the library is told under a key.
pub enum Value {
    /// `PMIX_STRING`.
    Text(CString),
    /// `PMIX_UINT32`.
    Number(u32),
}

impl Value {
    /// A string value.
    pub fn text(text: impl Into<Vec<u8>>) -> Self {
        Self::Text(CString::new(text).unwrap_or_default())
    }
}

/// What happens to the ranks of this worker.
pub enum Event {
    /// This one has begun to use MPI.
    Connected(u32),
    /// This one has called `MPI_Finalize`.
    Finalized(u32),
    /// One has called `MPI_Abort` with this code.
    Aborted(i32),
    /// All wait for the other workers' ranks, and have this for them.
    Fenced(Vec<u8>, Fence),
    /// Not from the library: this one has ended with this code.
    Exited(u32, u8),
}

/// Ranks that wait.
pub struct Fence(Fenced, usize);

impl Fence {
    /// Lets them go on, with what all workers had.
    pub fn release(self, data: Vec<u8>) {
        unsafe extern "C" fn free(data: *mut c_void) {
            // SAFETY: the box from below, which the library gives back once.
            drop(unsafe { Box::from_raw(data.cast::<Vec<u8>>()) });
        }
        let (bytes, length) = (data.as_ptr(), data.len());
        let kept = Box::into_raw(Box::new(data)).cast();
        // SAFETY: the callback and its argument came together, and any thread may call it, once. The bytes live until `free`.
        unsafe { (self.0)(SUCCESS, bytes, length, self.1 as *mut c_void, free, kept) }
    }
}

/// The library has one server for each process, and its callbacks have no argument of ours.
static EVENTS: Mutex<Option<Sender<Event>>> = Mutex::new(None);

fn tell(event: Event) {
    if let Some(events) = &*EVENTS.lock().unwrap_or_else(PoisonError::into_inner) {
        // Nobody listens once the worker ends.
        let _ = events.send(event);
    }
}

extern "C" fn connected(process: &Process, _: usize, _: usize, _: usize) -> c_int {
    tell(Event::Connected(process.rank));
    DONE
}

extern "C" fn finalized(process: &Process, _: usize, _: usize, _: usize) -> c_int {
    tell(Event::Finalized(process.rank));
    DONE
}

#[allow(clippy::too_many_arguments)] // C's signature
extern "C" fn aborted(
    _process: &Process,
    _object: usize,
    code: c_int,
    _message: usize,
    _processes: usize,
    _count: usize,
    _callback: usize,
    _argument: usize,
) -> c_int {
    tell(Event::Aborted(code));
    SUCCESS
}

#[allow(clippy::too_many_arguments)] // C's signature
unsafe extern "C" fn fenced(
    processes: *const Process,
    count: usize,
    _info: usize,
    _info_count: usize,
    data: *const u8,
    length: usize,
    callback: Fenced,
    argument: usize,
) -> c_int {
    // Only sessions and spawned programs wait for a part of the job.
    // SAFETY: `processes` has `count` elements.
    if count != 1 || unsafe { (*processes).rank } != ALL_RANKS {
        return NOT_SUPPORTED;
    }
    let data = match data.is_null() {
        true => Vec::new(),
        // SAFETY: `data` has `length` bytes during this call.
        false => unsafe { std::slice::from_raw_parts(data, length) }.to_vec(),
    };
    tell(Event::Fenced(data, Fence(callback, argument)));
    SUCCESS
}

/// From now on this process outlives SIGTERM. Programs that it starts later would too.
pub fn ignore_sigterm() {
    const SIGTERM: c_int = 15;
    const IGNORE: usize = 1;
    unsafe extern "C" {
        fn signal(number: c_int, handler: usize) -> usize;
    }
    // SAFETY: the C library's signature, and no handler is run.
    unsafe { signal(SIGTERM, IGNORE) };
}

/// A running server for one job.
pub struct Server {
    /// Never unloaded: its threads run until the process ends.
    library: &'static libloading::Library,
    namespace: [u8; 256],
}

impl Server {
    /// Loads the library and starts its server, which sends to `events`.
    pub fn start(
        library: &OsStr,
        namespace: &str,
        settings: &[(&str, Value)],
        events: Sender<Event>,
    ) -> Result<Self, String> {
        *EVENTS.lock().unwrap_or_else(PoisonError::into_inner) = Some(events);
        // SAFETY: the job names this library, and runs it in its ranks too.
        let library = unsafe { libloading::Library::new(library) }.map_err(|e| e.to_string())?;
        let server = Self {
            library: Box::leak(Box::new(library)),
            namespace: padded(namespace),
        };
        // `pmix_server_module_t`, with room for what later versions add.
        let callbacks = Box::leak(Box::new([null::<c_void>(); 64]));
        callbacks[..4].copy_from_slice(&[
            connected as _,
            finalized as _,
            aborted as _,
            fenced as _,
        ]);
        type Init = unsafe extern "C" fn(*const *const c_void, *const Info, usize) -> c_int;
        let info = infos(settings);
        // SAFETY: the standard's signature. The library copies `info`.
        server.call("PMIx_server_init", |init: Init| unsafe {
            init(callbacks.as_ptr(), info.as_ptr(), info.len())
        })?;
        Ok(server)
    }

    /// Tells it the job, of which `local` ranks run here.
    pub fn register_job(&self, local: u16, job: &[(&str, Value)]) -> Result<(), String> {
        type Register =
            unsafe extern "C" fn(*const u8, c_int, *const Info, usize, Blocks, usize) -> c_int;
        let (namespace, info) = (self.namespace.as_ptr(), infos(job));
        // SAFETY: the standard's signature. The library has copied `info` when it returns.
        self.call("PMIx_server_register_nspace", |register: Register| unsafe {
            register(
                namespace,
                local.into(),
                info.as_ptr(),
                info.len(),
                null(),
                0,
            )
        })
    }

    /// Lets a rank connect. Returns the variables by which it finds the server.
    pub fn register_rank(&self, rank: u32) -> Result<Vec<(String, String)>, String> {
        type Register = unsafe extern "C" fn(&Process, u32, u32, usize, Blocks, usize) -> c_int;
        type Setup = unsafe extern "C" fn(&Process, &mut *mut *mut c_char) -> c_int;
        let namespace = self.namespace;
        let process = Process { namespace, rank };
        let (uid, gid) = (rustix::process::geteuid(), rustix::process::getegid());
        // SAFETY: the standard's signature.
        self.call("PMIx_server_register_client", |register: Register| unsafe {
            register(&process, uid.as_raw(), gid.as_raw(), 0, null(), 0)
        })?;
        let (mut next, mut variables) = (null_mut(), Vec::new());
        // SAFETY: the standard's signature.
        self.call("PMIx_server_setup_fork", |setup: Setup| unsafe {
            setup(&process, &mut next)
        })?;
        // SAFETY: the library has made a list of C strings that ends with a null pointer.
        unsafe {
            while !next.is_null() && !(*next).is_null() {
                if let Some((name, value)) = CStr::from_ptr(*next).to_string_lossy().split_once('=')
                {
                    variables.push((name.to_owned(), value.to_owned()));
                }
                next = next.add(1);
            }
        }
        Ok(variables)
    }

    fn call<F: Copy>(&self, name: &str, call: impl FnOnce(F) -> c_int) -> Result<(), String> {
        // SAFETY: each caller gives `F` the signature of `name`.
        let function = unsafe { self.library.get::<F>(name.as_bytes()) };
        match call(*function.map_err(|e| e.to_string())?) {
            SUCCESS | DONE => Ok(()),
            code => Err(format!("{name} has failed with code {code}")),
        }
    }
}

/// The result points into `values`.
fn infos(values: &[(&str, Value)]) -> Vec<Info> {
    let info = |(key, value): &(&str, Value)| {
        let mut data = Data { largest: [0; 3] };
        let kind = match value {
            Value::Text(text) => {
                data.text = text.as_ptr();
                STRING
            }
            Value::Number(number) => {
                data.number = *number;
                UINT32
            }
        };
        Info {
            key: padded(key),
            flags: 0,
            value: Tagged { kind, data },
        }
    };
    values.iter().map(info).collect()
}

/// A C string in an array.
fn padded<const N: usize>(text: &str) -> [u8; N] {
    let mut array = [0; N];
    let length = text.len().min(N - 1);
    array[..length].copy_from_slice(&text.as_bytes()[..length]);
    array
}
