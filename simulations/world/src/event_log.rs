//! The event log of a chaos run: a hash of every event, and the most recent lines in readable form.

use std::collections::VecDeque;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use crate::digest::StableHasher;

/// Lines kept for a failure report.
pub const TAIL_LINES: usize = 60;
/// Bounds memory in verbose mode. Far above what a run writes.
const MAX_LINES: usize = 2_000_000;

/// The source of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Actor {
    /// The simulation itself: injected faults and checks.
    World,
    /// A master's host, by number.
    Master(usize),
    /// A machine with an agent, by number.
    Machine(usize),
    /// A client, by number.
    Client(usize),
}

impl fmt::Display for Actor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Actor::World => write!(f, "world    "),
            Actor::Master(n) => write!(f, "master {n:<2}"),
            Actor::Machine(n) => write!(f, "machine {n}"),
            Actor::Client(n) => write!(f, "client {n:<2}"),
        }
    }
}

/// One event, formatted only when it is displayed.
#[derive(Clone, Debug, Hash)]
pub(crate) struct SimLogLine {
    /// Virtual time.
    pub(crate) at_ms: u64,
    pub(crate) actor: Actor,
    /// The message. Each `{}` is replaced by the next of `numbers`.
    pub(crate) template: &'static str,
    /// Padded with zeros. The fixed size saves an allocation for each line.
    pub(crate) numbers: [u64; 4],
    /// Free-form detail. May be empty.
    pub(crate) text: Arc<str>,
}

impl fmt::Display for SimLogLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = self.at_ms / 1000;
        let millis = self.at_ms % 1000;
        write!(f, "{seconds:>6}.{millis:03} {} ", self.actor)?;
        let mut parts = self.template.split("{}");
        write!(f, "{}", parts.next().unwrap_or_default())?;
        for (part, number) in parts.zip(self.numbers) {
            write!(f, "{number}{part}")?;
        }
        if !self.text.is_empty() {
            write!(f, ": {}", self.text)?;
        }
        Ok(())
    }
}

#[derive(Debug)]
pub(crate) struct SimEventLog {
    digest: StableHasher,
    lines: VecDeque<SimLogLine>,
    max_lines: usize,
    /// Shared by all lines without detail, which saves an allocation for each.
    empty_text: Arc<str>,
    event_count: u64,
}

impl SimEventLog {
    /// An empty log; `verbose` keeps every line instead of the newest [`TAIL_LINES`].
    pub(crate) fn new(verbose: bool) -> Self {
        let max_lines = if verbose { MAX_LINES } else { TAIL_LINES };
        Self {
            digest: StableHasher::default(),
            lines: VecDeque::new(),
            max_lines,
            empty_text: Arc::from(""),
            event_count: 0,
        }
    }

    /// Adds an event to the hash only: ticks, heartbeats and the like.
    pub(crate) fn record_hash_only(&mut self, at_ms: u64, actor: Actor, kind: u64, detail: u64) {
        self.event_count += 1;
        self.digest.add_word(at_ms);
        actor.hash(&mut self.digest);
        self.digest.add_word(kind);
        self.digest.add_word(detail);
    }

    pub(crate) fn record(
        &mut self,
        at_ms: u64,
        actor: Actor,
        template: &'static str,
        numbers: [u64; 4],
    ) {
        let text = self.empty_text.clone();
        self.push(SimLogLine {
            at_ms,
            actor,
            template,
            numbers,
            text,
        });
    }

    /// Records a line with free-form detail.
    pub(crate) fn record_text(
        &mut self,
        at_ms: u64,
        actor: Actor,
        template: &'static str,
        numbers: [u64; 4],
        text: &str,
    ) {
        let text = Arc::from(text);
        self.push(SimLogLine {
            at_ms,
            actor,
            template,
            numbers,
            text,
        });
    }

    fn push(&mut self, line: SimLogLine) {
        self.event_count += 1;
        line.at_ms.hash(&mut self.digest);
        line.actor.hash(&mut self.digest);
        self.digest.write(line.template.as_bytes());
        for number in line.numbers {
            self.digest.add_word(number);
        }
        self.digest.write(line.text.as_bytes());
        if self.lines.len() >= self.max_lines {
            self.lines.pop_front();
        }
        self.lines.push_back(line);
    }

    /// Hash over everything so far.
    pub(crate) fn hash(&self) -> u64 {
        self.digest.value()
    }

    pub(crate) fn event_count(&self) -> u64 {
        self.event_count
    }

    /// The lines kept, oldest first, as text.
    pub(crate) fn lines(&self) -> Vec<String> {
        self.lines.iter().map(ToString::to_string).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::{Actor, SimEventLog, TAIL_LINES};

    #[test]
    fn lines_are_formatted_and_old_ones_dropped() {
        let mut log = SimEventLog::new(false);
        let template = "leads term {} of {}";
        for term in 0..100 {
            log.record(1_234 + term, Actor::Master(2), template, [term, 3, 0, 0]);
        }
        assert_eq!(log.lines().len(), TAIL_LINES);
        let last = log.lines().pop().unwrap_or_default();
        assert_eq!(last, "     1.333 master 2  leads term 99 of 3");
    }

    #[test]
    fn hash_covers_numbers_and_text() {
        let hash_with_detail = |detail: u64| {
            let mut log = SimEventLog::new(false);
            log.record_hash_only(1, Actor::World, 2, detail);
            log.hash()
        };
        assert_eq!(hash_with_detail(3), hash_with_detail(3));
        assert_ne!(hash_with_detail(3), hash_with_detail(4));

        let hash_with_text = |text: &str| {
            let mut log = SimEventLog::new(false);
            log.record_text(1, Actor::World, "x", [0; 4], text);
            log.hash()
        };
        assert_ne!(hash_with_text("a"), hash_with_text("b"));
    }
}
