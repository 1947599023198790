//! The caller's side of the standard streams of a step's tasks.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, IsTerminal, Read, Write};
use std::path::Path;

use berth_slurm::step::{StepTask, StreamTarget};
use bytes::Bytes;
use tokio::sync::mpsc;

/// The maximum size of a buffered incomplete line.
const MAX_LINE_BYTES: usize = 64 << 10;

/// Routes the output of a step's tasks to the caller's streams or to files.
pub struct OutputStreams {
    /// The caller's standard output and standard error, followed by files.
    sinks: Vec<Box<dyn Write>>,
    /// The sink index and the buffered incomplete line, for each rank's standard output and standard error.
    by_rank: Vec<[(usize, Vec<u8>); 2]>,
    /// The width of the rank prefix, or `None` if lines are not labelled.
    label_width: Option<usize>,
    line_buffered: bool,
    write_error: Option<io::Error>,
    has_failed: bool,
}

/// Opens an output file, creating its parent directories.
pub fn create_output_file(file: &str, append: bool) -> io::Result<File> {
    Path::new(file)
        .parent()
        .map(std::fs::create_dir_all)
        .transpose()?;
    if !append {
        File::create(file)?;
    }
    File::options().create(true).append(true).open(file)
}

impl OutputStreams {
    /// Opens the tasks' output files. With `line_buffered` or labels, lines of different tasks are not mixed.
    pub fn open(
        tasks: &[StepTask],
        label_width: Option<usize>,
        line_buffered: bool,
        append: bool,
    ) -> Result<Self, String> {
        let mut sinks: Vec<Box<dyn Write>> = vec![Box::new(io::stdout()), Box::new(io::stderr())];
        let mut files = BTreeMap::new();
        let mut by_rank = Vec::new();
        for task in tasks {
            let mut outputs = [(0, Vec::new()), (1, Vec::new())];
            for (stream, (sink, _)) in task.streams[1..].iter().zip(&mut outputs) {
                let StreamTarget::SharedFile(file) = stream else {
                    continue;
                };
                *sink = *files.entry(file).or_insert(sinks.len());
                if *sink == sinks.len() {
                    sinks.push(Box::new(
                        create_output_file(file, append)
                            .map_err(|error| format!("Could not open {file}: {error}"))?,
                    ));
                }
            }
            by_rank.push(outputs);
        }
        let line_buffered = line_buffered || label_width.is_some();
        Ok(Self {
            sinks,
            by_rank,
            label_width,
            line_buffered,
            write_error: None,
            has_failed: false,
        })
    }

    pub fn print(&mut self, rank: usize, is_stderr: bool, data: &[u8]) {
        let buffer = &mut self.by_rank[rank][usize::from(is_stderr)].1;
        let is_line_end =
            |byte: &u8| *byte == b'\n' || (*byte == b'\r' && self.label_width.is_none());
        let end = data
            .iter()
            .rposition(is_line_end)
            .map(|end| buffer.len() + end + 1);
        buffer.extend_from_slice(data);
        let end = if self.line_buffered && buffer.len() < MAX_LINE_BYTES {
            end.unwrap_or(0)
        } else {
            end.filter(|_| self.line_buffered).unwrap_or(buffer.len())
        };
        self.write(rank, is_stderr, end);
    }

    /// Flushes a task's incomplete last lines.
    pub fn finish(&mut self, rank: usize) {
        for is_stderr in [false, true] {
            self.write(rank, is_stderr, usize::MAX);
        }
    }

    /// Takes the first write error. Later errors are not reported.
    pub fn take_error(&mut self) -> Option<io::Error> {
        self.write_error.take()
    }

    fn write(&mut self, rank: usize, is_stderr: bool, bytes: usize) {
        let (sink, buffer) = &mut self.by_rank[rank][usize::from(is_stderr)];
        let mut text: Vec<_> = buffer.drain(..bytes.min(buffer.len())).collect();
        if let Some(width) = self.label_width {
            let prefix = format!("{rank:>width$}: ");
            let lines = text.split_inclusive(|byte| *byte == b'\n');
            text = lines
                .flat_map(|line| {
                    [
                        prefix.as_bytes(),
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
            // Keep writing after an error: space on a full disk may be freed later.
            self.write_error = Some(error)
                .filter(|_| !self.has_failed)
                .or(self.write_error.take());
            self.has_failed = true;
        }
    }
}

/// Streams the caller's standard input, or a file, in chunks. An empty chunk marks the end.
pub fn spawn_input_reader(from: Option<&StreamTarget>) -> Result<mpsc::Receiver<Bytes>, String> {
    let (sender, receiver) = mpsc::channel(1);
    let mut source: Box<dyn Read + Send> = match from {
        Some(StreamTarget::SharedFile(file)) => Box::new(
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
        _ => return Ok(receiver),
    };
    // The thread is detached, because it may block in a read for ever.
    std::thread::spawn(move || {
        let mut chunk = vec![0; 16 << 10];
        while let Ok(bytes @ 1..) = source.read(&mut chunk) {
            sender
                .blocking_send(Bytes::copy_from_slice(&chunk[..bytes]))
                .ok()?;
        }
        sender.blocking_send(Bytes::new()).ok()
    });
    Ok(receiver)
}
