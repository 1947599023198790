//! Ctrl-C handling: the first press requests a stop with partial results, and the second exits.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// 128 plus the number of SIGINT.
pub const EXIT_INTERRUPTED: u8 = 130;

/// Process-wide copy of the flag, for code that has no `InterruptFlag` at hand.
static PRESSED: AtomicBool = AtomicBool::new(false);

/// A progress callback that aborts the run after Ctrl-C.
pub fn until_interrupted<T>(_: T) -> ControlFlow<()> {
    if PRESSED.load(Ordering::Relaxed) {
        ControlFlow::Break(())
    } else {
        ControlFlow::Continue(())
    }
}

/// Records whether Ctrl-C has been pressed.
#[derive(Clone, Debug, Default)]
pub struct InterruptFlag(Arc<AtomicBool>);

impl InterruptFlag {
    /// Installs the signal handler. Call this once per process. If installation fails, Ctrl-C keeps its default
    /// behaviour.
    pub fn install() -> Self {
        let interrupt = Self::default();
        let flag = interrupt.clone();
        let handler = move || {
            PRESSED.store(true, Ordering::Relaxed);
            let is_second_press = flag.0.swap(true, Ordering::Relaxed);
            if is_second_press {
                std::process::exit(EXIT_INTERRUPTED.into());
            }
        };
        // Installing a second handler fails, which only loses the graceful stop.
        let _ = ctrlc::set_handler(handler);
        interrupt
    }

    /// Returns `Break` after Ctrl-C.
    pub fn control_flow(&self) -> ControlFlow<()> {
        if self.is_set() {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    }

    pub fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}
