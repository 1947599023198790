//! The discrete-event queue and its virtual clock.

use std::collections::BTreeMap;

/// Pending events, ordered by virtual time and then by insertion.
#[derive(Debug)]
pub(crate) struct EventQueue<E> {
    /// Keyed by due time and sequence number.
    events: BTreeMap<(u64, u64), E>,
    next_sequence: u64,
    now_ms: u64,
}

impl<E> Default for EventQueue<E> {
    fn default() -> Self {
        Self {
            events: BTreeMap::new(),
            next_sequence: 0,
            now_ms: 0,
        }
    }
}

impl<E> EventQueue<E> {
    /// The current virtual time.
    pub(crate) fn now_ms(&self) -> u64 {
        self.now_ms
    }

    pub(crate) fn schedule_in(&mut self, delay_ms: u64, event: E) {
        self.schedule_at(self.now_ms.saturating_add(delay_ms), event);
    }

    /// Schedules an event. A time in the past means now.
    pub(crate) fn schedule_at(&mut self, at_ms: u64, event: E) {
        let key = (at_ms.max(self.now_ms), self.next_sequence);
        self.next_sequence += 1;
        self.events.insert(key, event);
    }

    /// When the next event is due.
    pub(crate) fn next_ms(&self) -> Option<u64> {
        self.events.first_key_value().map(|((at_ms, _), _)| *at_ms)
    }

    /// Takes the next event if it is due by `until_ms`, and moves the clock to it; else moves the clock to `until_ms`.
    pub(crate) fn pop(&mut self, until_ms: u64) -> Option<E> {
        if self.next_ms().is_none_or(|at_ms| at_ms > until_ms) {
            self.now_ms = self.now_ms.max(until_ms);
            return None;
        }
        let ((at_ms, _), event) = self.events.pop_first()?;
        self.now_ms = at_ms;
        Some(event)
    }
}

#[cfg(test)]
mod tests {
    use super::EventQueue;

    #[test]
    fn events_pop_by_time_then_insertion_order() {
        let mut queue = EventQueue::default();
        queue.schedule_at(5, 'c');
        queue.schedule_at(3, 'a');
        queue.schedule_at(3, 'b');
        assert_eq!(queue.pop(4), Some('a'));
        queue.schedule_at(1, 'x');
        assert_eq!(queue.pop(4), Some('b'));
        assert_eq!(queue.pop(4), Some('x'), "an event in the past happens now");
        assert_eq!((queue.pop(4), queue.now_ms()), (None, 4));
        assert_eq!((queue.pop(9), queue.now_ms()), (Some('c'), 5));
    }
}
