//! Merges the output of several workers line by line, prefixing each line with its rank.

use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};

use berth_types::{Epoch, JobView};

use crate::logs::{OutputNotice, OutputSink};

/// The maximum number of workers followed at once. Each needs a stream through the masters.
pub const MAX_FOLLOWED: u32 = 128;
/// Longer lines are split.
const MAX_LINE_BYTES: usize = 64 << 10;

/// Counts the workers of an attempt that have separate output. This is 1 if they share a file.
pub fn count_with_output(job: &JobView, epoch: Epoch) -> u32 {
    let current = job.attempt.iter().filter(|attempt| attempt.epoch == epoch);
    let past = job.past.iter().filter(|past| past.epoch == epoch);
    let mut counts = current
        .map(|a| a.tasks.len())
        .chain(past.map(|p| p.nodes.len()));
    let is_rank_placeholder = |part: &str| {
        part.trim_start_matches(|c: char| c.is_ascii_digit())
            .starts_with('t')
    };
    let is_shared =
        |file: &str| !file.is_empty() && !file.split('%').skip(1).any(is_rank_placeholder);
    if job
        .spec
        .setup
        .as_ref()
        .is_some_and(|environment| is_shared(&environment.output))
    {
        1
    } else {
        counts
            .next()
            .map_or(1, |count| u32::try_from(count).unwrap_or(u32::MAX))
    }
}

/// Labels one worker's lines, and writes them to a shared sink.
pub struct LabelledSink<'a, S: OutputSink> {
    sink: &'a Mutex<S>,
    rank: u32,
    /// The unterminated last lines of stdout and stderr.
    pending: [Vec<u8>; 2],
}

impl<'a, S: OutputSink> LabelledSink<'a, S> {
    pub fn new(sink: &'a Mutex<S>, rank: u32) -> Self {
        let pending = Default::default();
        Self {
            sink,
            rank,
            pending,
        }
    }

    fn sink(&self) -> MutexGuard<'a, S> {
        self.sink.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn flush_lines(&mut self, stderr: bool, bytes: usize) -> io::Result<()> {
        let lines: Vec<u8> = self.pending[usize::from(stderr)].drain(..bytes).collect();
        let label = format!("{}: ", self.rank);
        let mut text = Vec::new();
        // A progress bar begins anew after each carriage return.
        for line in lines.split_inclusive(|byte| matches!(byte, b'\n' | b'\r')) {
            if !(line == b"\n" && text.ends_with(b"\r")) {
                text.extend(label.as_bytes());
            }
            text.extend(line);
        }
        if !text.ends_with(b"\n") && !text.ends_with(b"\r") {
            text.push(b'\n');
        }
        self.sink().write(stderr, &text)
    }
}

impl<S: OutputSink> Clone for LabelledSink<'_, S> {
    fn clone(&self) -> Self {
        Self::new(self.sink, self.rank)
    }
}

impl<S: OutputSink> OutputSink for LabelledSink<'_, S> {
    fn write(&mut self, stderr: bool, data: &[u8]) -> io::Result<()> {
        let pending = &mut self.pending[usize::from(stderr)];
        pending.extend(data);
        let end = pending
            .iter()
            .rposition(|byte| matches!(byte, b'\n' | b'\r'));
        let too_long = Some(pending.len()).filter(|bytes| *bytes > MAX_LINE_BYTES);
        match end.map(|end| end + 1).or(too_long) {
            Some(bytes) => self.flush_lines(stderr, bytes),
            None => Ok(()),
        }
    }

    fn notice(&mut self, notice: OutputNotice) {
        // Notices about the whole attempt are passed on only for rank 0.
        if self.rank == 0
            || !matches!(
                notice,
                OutputNotice::NeverStarted(_) | OutputNotice::Paused(_)
            )
        {
            self.sink().notice(notice);
        }
    }
}

impl<S: OutputSink> Drop for LabelledSink<'_, S> {
    fn drop(&mut self) {
        for stderr in [false, true] {
            let bytes = self.pending[usize::from(stderr)].len();
            if bytes > 0 {
                // A write error means that the reader has gone.
                let _ = self.flush_lines(stderr, bytes);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_of_workers_do_not_mix() {
        let output = Mutex::new(Vec::new());
        let mut first = LabelledSink::new(&output, 0);
        let mut second = LabelledSink::new(&output, 1);
        first.write(false, b"a\r\nhal").unwrap();
        second.write(false, b"10%\r20%\rdone\nlast").unwrap();
        first.write(false, b"f\n").unwrap();
        drop((first, second));
        let text = String::from_utf8(output.into_inner().unwrap()).unwrap();
        assert_eq!(text, "0: a\r\n1: 10%\r1: 20%\r1: done\n0: half\n1: last\n");
    }
}
