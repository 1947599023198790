//! Blocking work that is short as a rule, done in batches beside the event loop.
//!
//! A thread for each piece costs more than the piece: they contend for the same directories, and their results trickle through
//! keeper and masters one by one. So one thread takes all that waits. A piece may hang, though, and more threads come while others
//! are kept waiting.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::daemon::event::{Event, EventSender};

/// How long a piece or its result waits for others.
const MAX_WAIT: Duration = Duration::from_millis(20);
/// Results that go together; the keeper starts on them while the next are made.
const MAX_BATCH: usize = 16;

type Work = Box<dyn FnOnce() -> Event + Send>;

#[derive(Default)]
struct State {
    waiting: VecDeque<Work>,
    done: Vec<Event>,
    threads: usize,
    is_watched: bool,
}

/// Takes pieces of work, and sends their results to the event loop.
#[derive(Clone)]
pub(super) struct Batches {
    state: Arc<Mutex<State>>,
    out: EventSender,
}

impl std::fmt::Debug for Batches {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Batches").finish_non_exhaustive()
    }
}

impl Batches {
    pub(super) fn new(out: EventSender) -> Self {
        let state = Arc::default();
        Self { state, out }
    }

    pub(super) fn push(&self, work: impl FnOnce() -> Event + Send + 'static) {
        let mut state = self.lock();
        state.waiting.push_back(Box::new(work));
        if state.threads == 0 {
            self.add_thread(&mut state);
        }
        if !std::mem::replace(&mut state.is_watched, true) {
            tokio::spawn(self.clone().watch());
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn add_thread(&self, state: &mut State) {
        state.threads += 1;
        let own = self.clone();
        crate::blocking::spawn(move || own.work());
    }

    fn work(&self) {
        let mut state = self.lock();
        while let Some(work) = state.waiting.pop_front() {
            drop(state);
            let result = work();
            state = self.lock();
            state.done.push(result);
            if state.done.len() >= MAX_BATCH {
                self.deliver(&mut state);
            }
        }
        state.threads -= 1;
        self.deliver(&mut state);
    }

    fn deliver(&self, state: &mut State) {
        if !state.done.is_empty() {
            self.out.send(Event::Batch(std::mem::take(&mut state.done)));
        }
    }

    /// Doubles the threads for as long as they do not catch up, and delivers what a thread has finished before it got stuck.
    async fn watch(self) {
        loop {
            tokio::time::sleep(MAX_WAIT).await;
            let mut state = self.lock();
            self.deliver(&mut state);
            if state.waiting.is_empty() {
                state.is_watched = false;
                return;
            }
            for _ in 0..state.waiting.len().min(state.threads) {
                self.add_thread(&mut state);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn pieces_that_hang_hold_up_neither_those_before_nor_those_behind() {
        let (out, mut events) = EventSender::new();
        let batches = Batches::new(out);
        let mut releases = Vec::new();
        for session in 0..40 {
            let (release, released) = std::sync::mpsc::channel::<()>();
            if session % 2 == 1 {
                releases.push(release);
            }
            batches.push(move || {
                let _ = released.recv();
                Event::Gone { session }
            });
        }
        let mut next_20 = async || {
            let mut sessions = Vec::new();
            while sessions.len() < 20 {
                let Some(Event::Batch(batch)) = events.recv().await else {
                    panic!("no batch");
                };
                sessions.extend(batch.iter().filter_map(|event| match event {
                    Event::Gone { session } => Some(*session),
                    _ => None,
                }));
            }
            sessions.sort_unstable();
            sessions
        };
        assert!(next_20().await.into_iter().eq((0..40).step_by(2)));
        drop(releases);
        assert!(next_20().await.into_iter().eq((1..40).step_by(2)));
    }
}
