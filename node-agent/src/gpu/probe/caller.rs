//! Wraps driver calls so that the heartbeat can report which call a thread is in, and for how long.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use nvml_wrapper::error::NvmlError;
use nvml_wrapper::{Device, Nvml};

use super::lock;
use crate::gpu::protocol::PendingCall;

/// One thread's current driver call and its start time.
#[derive(Debug)]
pub(super) struct CallTracker {
    /// The driver index of the GPU that the thread reads; `None` if it serves no single GPU.
    index: Option<u16>,
    call: Mutex<Option<(&'static str, Instant)>>,
}

impl CallTracker {
    pub(super) fn new(index: Option<u16>) -> Self {
        Self {
            index,
            call: Mutex::new(None),
        }
    }

    /// Runs `call`, recording it as pending until it returns.
    pub(super) fn track<T>(&self, name: &'static str, call: impl FnOnce() -> T) -> T {
        *lock(&self.call) = Some((name, Instant::now()));
        let result = call();
        *lock(&self.call) = None;
        result
    }

    pub(super) fn open_device(&self, nvml: &'static Nvml, index: u16) -> Option<Device<'static>> {
        let open = || nvml.device_by_index(index.into());
        self.track("nvmlDeviceGetHandleByIndex", open).ok()
    }

    pub(super) fn pending_call(&self) -> Option<PendingCall> {
        let (call, since) = (*lock(&self.call))?;
        Some(PendingCall {
            index: self.index,
            call: call.into(),
            for_ms: u64::try_from(since.elapsed().as_millis()).unwrap_or(u64::MAX),
        })
    }
}

/// Why a GPU cannot be read at all.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum GpuUnavailable {
    /// The GPU fell off the bus, or is not listed.
    Lost,
    ResetRequired,
    /// The GPU returns only errors.
    Failing,
}

/// Makes the NVML calls for one GPU, and caches which are unsupported so that they are not repeated.
#[derive(Debug)]
pub(super) struct NvmlCaller {
    tracker: Arc<CallTracker>,
    unsupported: BTreeSet<&'static str>,
}

impl NvmlCaller {
    pub(super) fn new(tracker: Arc<CallTracker>) -> Self {
        Self {
            tracker,
            unsupported: BTreeSet::new(),
        }
    }

    /// A caller for the same thread that does not inherit the set of unsupported calls.
    pub(super) fn with_empty_cache(&self) -> Self {
        Self::new(Arc::clone(&self.tracker))
    }

    /// Returns the call's value, or `None` if it is unavailable. `name` must identify both the function and its
    /// arguments.
    ///
    /// # Errors
    /// Fails only if the whole GPU is unavailable.
    pub(super) fn call<T>(
        &mut self,
        name: &'static str,
        call: impl FnOnce() -> Result<T, NvmlError>,
    ) -> Result<Option<T>, GpuUnavailable> {
        if self.unsupported.contains(name) {
            return Ok(None);
        }
        match self.tracker.track(name, call) {
            Ok(value) => Ok(Some(value)),
            Err(NvmlError::GpuLost) => Err(GpuUnavailable::Lost),
            Err(NvmlError::ResetRequired) => Err(GpuUnavailable::ResetRequired),
            Err(
                NvmlError::NotSupported
                | NvmlError::FailedToLoadSymbol(_)
                | NvmlError::FunctionNotFound
                | NvmlError::NoPermission,
            ) => {
                self.unsupported.insert(name);
                Ok(None)
            }
            // Other errors may be transient, so they are not cached.
            Err(_) => Ok(None),
        }
    }

    /// Tracks the call, but returns NVML's result unchanged and bypasses the cache, for callers that interpret the
    /// error themselves.
    pub(super) fn call_raw<T>(
        &mut self,
        name: &'static str,
        call: impl FnOnce() -> Result<T, NvmlError>,
    ) -> Result<T, NvmlError> {
        self.tracker.track(name, call)
    }
}
