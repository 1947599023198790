//! Output of several workers at once, line by line, each with its rank in front.

use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};

use berth_types::{Epoch, JobView};

use crate::logs::{Notice, Sink};

/// Most workers whose output is followed at a time: each is a stream through the masters.
pub const MAX_FOLLOWED: u32 = 128;
/// A longer line is passed on in parts.
const MAX_LINE_BYTES: usize = 64 << 10;

/// How many workers of an attempt have output of their own. Those that share a file have that of the first.
pub fn with_output(job: &JobView, epoch: Epoch) -> u32 {
    let current = job.attempt.iter().filter(|attempt| attempt.epoch == epoch);
    let past = job.past.iter().filter(|past| past.epoch == epoch);
    let mut counts = current
        .map(|a| a.tasks.len())
        .chain(past.map(|p| p.nodes.len()));
    let is_of_rank = |part: &str| {
        part.trim_start_matches(|c: char| c.is_ascii_digit())
            .starts_with('t')
    };
    let is_shared = |file: &str| !file.is_empty() && !file.split('%').skip(1).any(is_of_rank);
    match job
        .spec
        .setup
        .as_ref()
        .is_some_and(|setup| is_shared(&setup.output))
    {
        true => 1,
        false => counts
            .next()
            .map_or(1, |count| u32::try_from(count).unwrap_or(u32::MAX)),
    }
}

/// The output of one worker, on its way to a sink that others write to as well.
pub struct Labelled<'a, S: Sink> {
    sink: &'a Mutex<S>,
    rank: u32,
    /// What has no line end yet, of standard output and of standard error.
    open: [Vec<u8>; 2],
}

impl<'a, S: Sink> Labelled<'a, S> {
    /// For the worker of this rank.
    pub fn new(sink: &'a Mutex<S>, rank: u32) -> Self {
        let open = Default::default();
        Self { sink, rank, open }
    }

    fn sink(&self) -> MutexGuard<'a, S> {
        self.sink.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn pass(&mut self, stderr: bool, bytes: usize) -> io::Result<()> {
        let whole: Vec<u8> = self.open[usize::from(stderr)].drain(..bytes).collect();
        let (label, mut text) = (format!("{}: ", self.rank), Vec::new());
        // A progress bar begins anew after each carriage return.
        for line in whole.split_inclusive(|byte| matches!(byte, b'\n' | b'\r')) {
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

impl<S: Sink> Clone for Labelled<'_, S> {
    fn clone(&self) -> Self {
        Self::new(self.sink, self.rank)
    }
}

impl<S: Sink> Sink for Labelled<'_, S> {
    fn write(&mut self, stderr: bool, data: &[u8]) -> io::Result<()> {
        let open = &mut self.open[usize::from(stderr)];
        open.extend(data);
        let end = open.iter().rposition(|byte| matches!(byte, b'\n' | b'\r'));
        let too_long = Some(open.len()).filter(|bytes| *bytes > MAX_LINE_BYTES);
        match end.map(|end| end + 1).or(too_long) {
            Some(bytes) => self.pass(stderr, bytes),
            None => Ok(()),
        }
    }

    fn notice(&mut self, notice: Notice) {
        // What concerns the whole attempt is said once.
        if self.rank == 0 || !matches!(notice, Notice::NeverStarted(_) | Notice::Paused(_)) {
            self.sink().notice(notice);
        }
    }
}

impl<S: Sink> Drop for Labelled<'_, S> {
    fn drop(&mut self) {
        for stderr in [false, true] {
            let bytes = self.open[usize::from(stderr)].len();
            if bytes > 0 {
                // Whoever has stopped reading does not miss it.
                let _ = self.pass(stderr, bytes);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_of_workers_do_not_mix() {
        let all = Mutex::new(Vec::new());
        let (mut first, mut second) = (Labelled::new(&all, 0), Labelled::new(&all, 1));
        first.write(false, b"a\r\nhal").unwrap();
        second.write(false, b"10%\r20%\rdone\nlast").unwrap();
        first.write(false, b"f\n").unwrap();
        drop((first, second));
        let text = String::from_utf8(all.into_inner().unwrap()).unwrap();
        assert_eq!(text, "0: a\r\n1: 10%\r1: 20%\r1: done\n0: half\n1: last\n");
    }
}
