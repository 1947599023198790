//! Streams task logs to readers in chunks of at most 64 KiB, with credit-based flow control. A reader may follow a log
//! until the task ends.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use berth_proto::v1::{self, LogStream};
use berth_types::TaskKey;
use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::task::AbortHandle;

use crate::attach::legacy_input::LegacyInputEndpoint;
use crate::impersonate::{as_account, open_regular};
use crate::layout::DataLayout;
use crate::task::manifest::TaskManifest;
use crate::task::output;
use crate::task::results;

/// File with the address that accepts a task's standard input. Only tasks started by an older agent have it.
const LEGACY_INPUT_FILE: &str = ".input";
const MAX_CHUNK_BYTES: u64 = 64 << 10;
const MAX_READERS: usize = 256;
/// Minimum and maximum polling interval for a followed file. Polling backs off while there is no output.
const MIN_POLL_MS: u64 = 5;
const MAX_POLL_MS: u64 = 100;

/// The tasks that may still write, shared with the readers.
#[derive(Clone, Debug, Default)]
pub(crate) struct LogWriters(Arc<Mutex<BTreeSet<TaskKey>>>);

impl LogWriters {
    pub(crate) fn set(&self, key: TaskKey, is_writing: bool) {
        let mut tasks = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if is_writing {
            tasks.insert(key);
        } else {
            tasks.remove(&key);
        }
    }

    pub(crate) fn contains(&self, key: TaskKey) -> bool {
        self.0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .contains(&key)
    }
}

/// Serves the log readers of the current stream to a master.
#[derive(Debug)]
pub(crate) struct LogServer {
    layout: DataLayout,
    writers: LogWriters,
    input_address: Arc<LegacyInputEndpoint>,
    readers: BTreeMap<u64, (mpsc::UnboundedSender<u64>, AbortHandle)>,
}

impl LogServer {
    pub(crate) fn new(
        layout: DataLayout,
        writers: LogWriters,
        input_address: LegacyInputEndpoint,
    ) -> Self {
        Self {
            layout,
            writers,
            input_address: Arc::new(input_address),
            readers: BTreeMap::new(),
        }
    }

    pub(crate) fn start_reader(
        &mut self,
        request: v1::ReadLog,
        outbox: mpsc::Sender<v1::AgentMessage>,
    ) {
        let id = request.request_id;
        self.readers.retain(|_, (_, task)| !task.is_finished());
        let refusal = match request.key.map(TaskKey::try_from) {
            _ if self.readers.len() >= MAX_READERS => "too many readers on this node".to_owned(),
            Some(Ok(key)) => {
                let (credit_tx, credit_rx) = mpsc::unbounded_channel();
                let reader = LogReader::new(self, key, &request, outbox, credit_rx);
                let task = tokio::spawn(reader.run());
                self.readers.insert(id, (credit_tx, task.abort_handle()));
                return;
            }
            Some(Err(error)) => error.to_string(),
            None => "no task is named".to_owned(),
        };
        let _ = outbox.try_send(log_message(id, 0, 0, Bytes::new(), Some(refusal)));
    }

    /// Allows `bytes` more to be sent to reader `id`.
    pub(crate) fn add_credit(&mut self, id: u64, bytes: u64) {
        if let Some((credit_tx, _)) = self.readers.get(&id) {
            let _ = credit_tx.send(bytes);
        }
    }

    pub(crate) fn close(&mut self, id: u64) {
        if let Some((_, task)) = self.readers.remove(&id) {
            task.abort();
        }
    }

    /// Aborts all readers, after the stream to the master has closed.
    pub(crate) fn close_all(&mut self) {
        for (_, (_, task)) in std::mem::take(&mut self.readers) {
            task.abort();
        }
    }
}

struct LogFile {
    stream: LogStream,
    path: PathBuf,
    file: Option<Arc<File>>,
    offset: u64,
    tail: Option<u64>,
    /// The byte range that belongs to this task.
    range: Range<u64>,
    /// Why the job's custom output file cannot be read.
    open_error: Option<String>,
}

struct LogReader {
    id: u64,
    key: TaskKey,
    layout: DataLayout,
    wants_results: bool,
    /// Set only if the reader requested the address for standard input.
    input_address: Option<Arc<LegacyInputEndpoint>>,
    writers: LogWriters,
    files: Vec<LogFile>,
    follow: bool,
    credit_bytes: u64,
    credit_rx: mpsc::UnboundedReceiver<u64>,
    outbox: mpsc::Sender<v1::AgentMessage>,
}

struct ReaderGone;

impl LogReader {
    fn new(
        logs: &LogServer,
        key: TaskKey,
        request: &v1::ReadLog,
        outbox: mpsc::Sender<v1::AgentMessage>,
        credit_rx: mpsc::UnboundedReceiver<u64>,
    ) -> Self {
        let task_dir = logs.layout.task_dir(key);
        let requested = LogStream::try_from(request.stream).unwrap_or(LogStream::Unspecified);
        let files = [
            (LogStream::Stdout, "stdout.log"),
            (LogStream::Stderr, "stderr.log"),
            (LogStream::Input, LEGACY_INPUT_FILE),
        ]
        .into_iter()
        .filter(|(stream, _)| match requested {
            LogStream::Unspecified => *stream != LogStream::Input,
            requested => requested == *stream,
        })
        .map(|(stream, name)| LogFile {
            stream,
            path: task_dir.join(name),
            file: None,
            offset: request.offset,
            tail: request.tail_bytes,
            range: 0..0,
            open_error: None,
        })
        .collect();
        Self {
            id: request.request_id,
            key,
            layout: logs.layout.clone(),
            wants_results: requested == LogStream::Results,
            writers: logs.writers.clone(),
            input_address: (requested == LogStream::Input).then(|| Arc::clone(&logs.input_address)),
            files,
            follow: request.follow,
            credit_bytes: request.credit_bytes,
            credit_rx,
            outbox,
        }
    }

    async fn run(mut self) {
        let error = match self.send_all().await {
            Ok(()) => String::new(),
            Err(Some(error)) => error,
            Err(None) => return,
        };
        let end = log_message(self.id, 0, 0, Bytes::new(), Some(error));
        let _ = self.outbox.send(end).await;
    }

    /// Sends all requested data. `Err(None)` means that the reader has disconnected.
    async fn send_all(&mut self) -> Result<(), Option<String>> {
        if self.wants_results {
            return self.send_results().await;
        }
        if let Some(line) = self.input_line().await {
            let line = line.map_err(|error| format!("no port for standard input: {error}"))?;
            let message = log_message(self.id, LogStream::Input as i32, 0, line.into(), None);
            return self.outbox.send(message).await.map_err(|_| None);
        }
        let mut pause_ms = MIN_POLL_MS;
        let mut found = false;
        loop {
            // Check liveness before reading, so that the task's last output is not missed.
            let live = self.writers.contains(self.key);
            let mut sent = false;
            let found_before = found;
            for index in 0..self.files.len() {
                sent |= self.send_file(index).await?;
                found |= self.files[index].file.is_some();
            }
            if let Some(open_error) = self
                .files
                .iter()
                .find_map(|output| output.open_error.clone())
                && !live
            {
                return Err(Some(open_error));
            }
            if !live && !found {
                let dir = self.layout.task_dir(self.key).display().to_string();
                return Err(Some(format!(
                    "no output of this task is left on its node ({dir})"
                )));
            }
            if !self.follow || !live && found_before {
                return Ok(());
            }
            if !live {
                // The task may have started since the liveness check, rather than ended before it.
                continue;
            }
            pause_ms = if sent {
                MIN_POLL_MS
            } else {
                (pause_ms * 5 / 4 + 1).min(MAX_POLL_MS)
            };
            tokio::time::sleep(Duration::from_millis(pause_ms)).await;
        }
    }

    async fn input_line(&self) -> Option<std::io::Result<String>> {
        let address = self.input_address.clone()?;
        let key = self.key;
        let line = crate::blocking::spawn(move || address.endpoint_line(key));
        line.await.ok()?
    }

    async fn send_results(&mut self) -> Result<(), Option<String>> {
        let manifest = TaskManifest::load(&self.layout, self.key).map_err(|e| e.to_string())?;
        let mut chunks = results::stream_archive(manifest);
        let mut offset = 0;
        while let Some(chunk) = chunks.recv().await {
            let mut chunk = chunk.map_err(|e| e.to_string())?;
            while !chunk.is_empty() {
                self.wait_for_credit().await.map_err(|ReaderGone| None)?;
                let bytes = self
                    .credit_bytes
                    .min(MAX_CHUNK_BYTES)
                    .min(chunk.len() as u64);
                let message = log_message(
                    self.id,
                    LogStream::Results as i32,
                    offset,
                    chunk.split_to(bytes as usize),
                    None,
                );
                self.outbox.send(message).await.map_err(|_| None)?;
                self.credit_bytes -= bytes;
                offset += bytes;
            }
        }
        Ok(())
    }

    /// Opens a log file as the task's account, if the file exists yet.
    async fn open(&mut self, index: usize) {
        let output = &mut self.files[index];
        let layout = self.layout.clone();
        let key = self.key;
        let stream = output.stream;
        let default_path = output.path.clone();
        match crate::blocking::spawn(move || open_range(&layout, key, stream, &default_path)).await
        {
            Ok(Ok((file, range))) => {
                output.file = Some(Arc::new(file));
                output.range = range;
                output.open_error = None;
            }
            Ok(Err(open_error)) => output.open_error = open_error,
            Err(_) => {}
        }
    }

    /// Sends one file up to its present end. True if anything was sent.
    async fn send_file(&mut self, index: usize) -> Result<bool, Option<String>> {
        if self.files[index].file.is_none() {
            self.open(index).await;
        }
        let output = &mut self.files[index];
        let (
            Some(file),
            Range {
                start: from,
                end: to,
            },
        ) = (output.file.clone(), output.range.clone())
        else {
            return Ok(false);
        };
        // A custom output file may be on a hung file system.
        let handle = Arc::clone(&file);
        let metadata = crate::blocking::spawn(move || handle.metadata())
            .await
            .map_err(|_| None)?;
        let end = metadata
            .map_err(|e| Some(e.to_string()))?
            .len()
            .min(to)
            .saturating_sub(from);
        if let Some(tail) = output.tail.take() {
            output.offset = output.offset.max(end.saturating_sub(tail));
        }
        let mut sent = false;
        while self.files[index].offset < end {
            let offset = self.files[index].offset;
            let stream = self.files[index].stream;
            self.wait_for_credit().await.map_err(|ReaderGone| None)?;
            let max_bytes = (end - offset).min(MAX_CHUNK_BYTES).min(self.credit_bytes);
            let chunk = read_chunk(Arc::clone(&file), from + offset, max_bytes)
                .await
                .map_err(Some)?;
            let read = chunk.len() as u64;
            if read == 0 {
                break;
            }
            self.credit_bytes -= read;
            self.files[index].offset += read;
            let message = log_message(self.id, stream as i32, offset, chunk, None);
            self.outbox.send(message).await.map_err(|_| None)?;
            sent = true;
        }
        Ok(sent)
    }

    async fn wait_for_credit(&mut self) -> Result<(), ReaderGone> {
        while let Ok(granted) = self.credit_rx.try_recv() {
            self.credit_bytes = self.credit_bytes.saturating_add(granted);
        }
        while self.credit_bytes == 0 {
            let granted = self.credit_rx.recv().await.ok_or(ReaderGone)?;
            self.credit_bytes = self.credit_bytes.saturating_add(granted);
        }
        Ok(())
    }
}

/// Opens a stream's file and returns the task's byte range in it. Errors carry a message only for custom output files.
fn open_range(
    layout: &DataLayout,
    key: TaskKey,
    stream: LogStream,
    default_path: &Path,
) -> Result<(File, Range<u64>), Option<String>> {
    // The manifest is written before the directory is created.
    let manifest = layout
        .task_dir(key)
        .metadata()
        .and_then(|_| TaskManifest::load(layout, key));
    let manifest = manifest.map_err(|_| None)?;
    let open = |path: &Path| as_account(manifest.account(), || open_regular(path)).flatten();
    let (index, path) = match (stream, &manifest.entry.output) {
        // Both streams share one file, which is sent as standard output.
        (LogStream::Stderr, Some([out, error])) if error == out => {
            return open(out.as_ref())
                .map(|file| (file, 0..0))
                .map_err(|_| None);
        }
        (LogStream::Stdout, Some([out, _])) if default_path != out => (0, out),
        (LogStream::Stderr, Some([_, error])) if default_path != error => (1, error),
        _ => {
            return open(default_path)
                .map(|file| (file, 0..u64::MAX))
                .map_err(|_| None);
        }
    };
    let file = open(path.as_ref()).map_err(|error| match error.kind() {
        // Not a regular file (such as /dev/null), so there is nothing to read.
        std::io::ErrorKind::Other => None,
        _ => Some(format!("{path}: {error}")),
    })?;
    if output::emptied_by(&file) != manifest.emptied_by[index] {
        let hint = "`%j` in its name or `append = true` keeps each job's";
        return Err(Some(format!("{path} has been replaced since; {hint}")));
    }
    Ok((
        file,
        manifest.output_from[index]..manifest.output_to[index].unwrap_or(u64::MAX),
    ))
}

/// Reads on a blocking thread, because the disk may be slow.
async fn read_chunk(file: Arc<File>, offset: u64, max_bytes: u64) -> Result<Bytes, String> {
    let reading = crate::blocking::spawn(move || {
        let mut chunk = vec![0; usize::try_from(max_bytes).unwrap_or(0)];
        let read = file.read_at(&mut chunk, offset)?;
        chunk.truncate(read);
        Ok(Bytes::from(chunk))
    });
    match reading.await {
        Ok(Ok(chunk)) => Ok(chunk),
        Ok(Err(error)) => Err(std::io::Error::to_string(&error)),
        Err(error) => Err(error.to_string()),
    }
}

/// Builds a message to the reader. `end` marks the last one, and holds the error or an empty string.
fn log_message(
    id: u64,
    stream: i32,
    offset: u64,
    data: Bytes,
    end: Option<String>,
) -> v1::AgentMessage {
    v1::AgentMessage {
        kind: Some(v1::agent_message::Kind::Log(v1::LogData {
            request_id: id,
            stream,
            offset,
            data,
            eof: end.is_some(),
            error: end.unwrap_or_default(),
        })),
    }
}
