//! The standard streams of a step's tasks, at its caller.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, IsTerminal, Read, Write};
use std::path::Path;

use berth_slurm::step::{Output, Task};
use bytes::Bytes;
use tokio::sync::mpsc;

/// Output without a line end is held back up to this.
const MAX_LINE_BYTES: usize = 64 << 10;

/// Where the output of a step's tasks goes.
pub struct Streams {
    /// Standard output and error here, then files.
    sinks: Vec<Box<dyn Write>>,
    /// For output and errors of each rank: its sink, and a line that is not complete.
    by_rank: Vec<[(usize, Vec<u8>); 2]>,
    /// The digits of the last rank, if lines have labels.
    label: Option<usize>,
    keeps_lines: bool,
    failure: Option<io::Error>,
    has_failed: bool,
}

/// A file for output, with its directories.
pub fn create(file: &str, append: bool) -> io::Result<File> {
    Path::new(file)
        .parent()
        .map(std::fs::create_dir_all)
        .transpose()?;
    if !append {
        File::create(file)?;
    }
    File::options().create(true).append(true).open(file)
}

impl Streams {
    /// `label` is the width of ranks before lines. With `keeps_lines`, lines of different tasks are not mixed.
    pub fn open(
        tasks: &[Task],
        label: Option<usize>,
        keeps_lines: bool,
        append: bool,
    ) -> Result<Self, String> {
        let mut sinks: Vec<Box<dyn Write>> = vec![Box::new(io::stdout()), Box::new(io::stderr())];
        let (mut files, mut by_rank) = (BTreeMap::new(), Vec::new());
        for task in tasks {
            let mut own = [(0, Vec::new()), (1, Vec::new())];
            for (stream, (sink, _)) in task.streams[1..].iter().zip(&mut own) {
                let Output::Shared(file) = stream else {
                    continue;
                };
                *sink = *files.entry(file).or_insert(sinks.len());
                if *sink == sinks.len() {
                    sinks.push(Box::new(
                        create(file, append)
                            .map_err(|error| format!("Could not open {file}: {error}"))?,
                    ));
                }
            }
            by_rank.push(own);
        }
        let keeps_lines = keeps_lines || label.is_some();
        Ok(Self {
            sinks,
            by_rank,
            label,
            keeps_lines,
            failure: None,
            has_failed: false,
        })
    }

    /// Writes output of a rank.
    pub fn print(&mut self, rank: usize, is_error: bool, data: &[u8]) {
        let open = &mut self.by_rank[rank][usize::from(is_error)].1;
        let is_end = |byte: &u8| *byte == b'\n' || (*byte == b'\r' && self.label.is_none());
        let end = data
            .iter()
            .rposition(is_end)
            .map(|end| open.len() + end + 1);
        open.extend_from_slice(data);
        let end = match self.keeps_lines && open.len() < MAX_LINE_BYTES {
            true => end.unwrap_or(0),
            false => end.filter(|_| self.keeps_lines).unwrap_or(open.len()),
        };
        self.write(rank, is_error, end);
    }

    /// What a task has left without a line end.
    pub fn finish(&mut self, rank: usize) {
        for is_error in [false, true] {
            self.write(rank, is_error, usize::MAX);
        }
    }

    /// Why output was lost, once.
    pub fn failure(&mut self) -> Option<io::Error> {
        self.failure.take()
    }

    fn write(&mut self, rank: usize, is_error: bool, bytes: usize) {
        let (sink, open) = &mut self.by_rank[rank][usize::from(is_error)];
        let mut text = Vec::from_iter(open.drain(..bytes.min(open.len())));
        if let Some(width) = self.label {
            let start = format!("{rank:>width$}: ");
            let lines = text.split_inclusive(|byte| *byte == b'\n');
            text = lines
                .flat_map(|line| {
                    [
                        start.as_bytes(),
                        line.strip_suffix(b"\n").unwrap_or(line),
                        b"\n",
                    ]
                })
                .flatten()
                .copied()
                .collect();
        }
        let sink = &mut self.sinks[*sink];
        if let Err(error) = sink.write_all(&text).and_then(|()| sink.flush()) {
            // A full disk may have room again later.
            self.failure = Some(error)
                .filter(|_| !self.has_failed)
                .or(self.failure.take());
            self.has_failed = true;
        }
    }
}

/// What is typed or piped here, or a file, in pieces. The last is empty.
pub fn input(from: Option<&Output>) -> Result<mpsc::Receiver<Bytes>, String> {
    let (tell, typed) = mpsc::channel(1);
    let mut source: Box<dyn Read + Send> = match from {
        Some(Output::Shared(file)) => Box::new(
            File::open(file)
                .map_err(|error| format!("Could not open stdin file {file}: {error}"))?,
        ),
        // Reading a terminal from the background would stop this process.
        Some(_)
            if !io::stdin().is_terminal()
                || rustix::termios::tcgetpgrp(io::stdin())
                    .ok()
                    .is_none_or(|group| group == rustix::process::getpgrp()) =>
        {
            Box::new(io::stdin())
        }
        _ => return Ok(typed),
    };
    // It may wait in a read for ever, and ends with the process.
    std::thread::spawn(move || {
        let mut chunk = vec![0; 16 << 10];
        while let Ok(bytes @ 1..) = source.read(&mut chunk) {
            tell.blocking_send(Bytes::copy_from_slice(&chunk[..bytes]))
                .ok()?;
        }
        tell.blocking_send(Bytes::new()).ok()
    });
    Ok(typed)
}
