//! Work on several threads that shows how far it is, and ends early on Ctrl-C.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use crate::output::{Bar, Interrupt};

/// How often the one that waits looks at the clock.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// How far a turn is, as far as it tells.
#[derive(Debug, Default)]
pub struct Part(AtomicU32);

impl Part {
    /// Parts that a turn can tell.
    const ALL: f64 = 1_000.0;

    /// So much of it is done.
    pub fn at(&self, done: usize, all: usize) {
        let share = (done as f64 / all.max(1) as f64).min(1.0);
        self.0.store((share * Self::ALL) as u32, Ordering::Relaxed);
    }

    fn share(&self) -> f64 {
        f64::from(self.0.load(Ordering::Relaxed)) / Self::ALL
    }
}

/// What came of the turns `0..turns`, by turn, on so many threads (one per core if 0); the words of a panic where there was
/// one. After Ctrl-C no turn begins, and what is under way is dropped.
pub fn in_parallel<T: Send>(
    threads: usize,
    turns: usize,
    interrupt: &Interrupt,
    bar: &mut Bar,
    work: impl Fn(usize, &Part) -> T + Sync,
) -> BTreeMap<usize, Result<T, String>> {
    let threads = match threads {
        0 => std::thread::available_parallelism().map_or(1, usize::from),
        asked => asked,
    };
    let next = AtomicUsize::new(0);
    let parts: Vec<Part> = (0..turns).map(|_| Part::default()).collect();
    let (results, done) = channel();
    let mut found = BTreeMap::new();
    std::thread::scope(|scope| {
        for _ in 0..threads.clamp(1, turns.max(1)) {
            let (results, next, work, parts) = (results.clone(), &next, &work, &parts);
            scope.spawn(move || {
                loop {
                    let turn = next.fetch_add(1, Ordering::Relaxed);
                    if turn >= turns || interrupt.pressed() {
                        return;
                    }
                    let result = catch_unwind(AssertUnwindSafe(|| work(turn, &parts[turn])));
                    let result = result.map_err(|panic| told(panic.as_ref()));
                    if interrupt.pressed() || results.send((turn, result)).is_err() {
                        return;
                    }
                }
            });
        }
        drop(results);
        loop {
            match done.recv_timeout(LOOK_EVERY) {
                Ok((turn, result)) => {
                    found.insert(turn, result);
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => break,
            }
            let open = (0..)
                .zip(&parts)
                .filter(|(turn, _)| !found.contains_key(turn));
            let under_way: f64 = open.map(|(_, part)| part.share()).sum();
            bar.within(found.len() as f64 + under_way);
        }
    });
    found
}

fn told(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
    format!("panic: {}", text.unwrap_or("no panic message"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_come_by_turn_and_a_panic_is_one_of_them() {
        let mut bar = Bar::new(9, "turns");
        let work = |turn, _: &Part| match turn {
            4 => panic!("four"),
            _ => turn * turn,
        };
        let found = in_parallel(3, 9, &Interrupt::default(), &mut bar, work);
        assert_eq!(found.len(), 9);
        assert_eq!((&found[&3], &found[&8]), (&Ok(9), &Ok(64)));
        assert_eq!(found[&4], Err("panic: four".to_owned()));
    }
}
