//! Log files on their way to a reader: chunks of at most 64 KiB, never more than the reader has given credit for,
//! and, if asked, until the task has ended.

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

use crate::attach::legacy_input::InputAddress;
use crate::impersonate::{acting, open_plain};
use crate::layout::Layout;
use crate::task::manifest::TaskManifest;
use crate::task::output;
use crate::task::results;

/// In the directory of a task that an older agent has started: where its input is taken.
const INPUT: &str = ".input";
/// Largest chunk.
const CHUNK_BYTES: u64 = 64 << 10;
/// Readers served at once.
const MOST_READERS: usize = 256;
/// How often a followed file is looked at: often while something comes, then ever more seldom.
const POLL_MS: (u64, u64) = (5, 100);

/// The tasks that may still write, shared with the readers.
#[derive(Clone, Debug, Default)]
pub(crate) struct Writers(Arc<Mutex<BTreeSet<TaskKey>>>);

impl Writers {
    /// This task may write now, or will not any more.
    pub(crate) fn set(&self, key: TaskKey, writes: bool) {
        let mut tasks = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if writes {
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

/// Readers of the current stream to a master.
#[derive(Debug)]
pub(crate) struct Logs {
    layout: Layout,
    writers: Writers,
    input_address: Arc<InputAddress>,
    readers: BTreeMap<u64, (mpsc::UnboundedSender<u64>, AbortHandle)>,
}

impl Logs {
    /// Serves files below this directory.
    pub(crate) fn new(layout: Layout, writers: Writers, input_address: InputAddress) -> Self {
        Self {
            layout,
            writers,
            input_address: Arc::new(input_address),
            readers: BTreeMap::new(),
        }
    }

    /// Begins to serve a reader.
    pub(crate) fn read(&mut self, request: v1::ReadLog, outbox: mpsc::Sender<v1::AgentMessage>) {
        let id = request.request_id;
        self.readers.retain(|_, (_, task)| !task.is_finished());
        let refused = match request.key.map(TaskKey::try_from) {
            _ if self.readers.len() >= MOST_READERS => "too many readers on this node".to_owned(),
            Some(Ok(key)) => {
                let (credits, credit) = mpsc::unbounded_channel();
                let reader = Reader::new(self, key, &request, outbox, credit);
                let task = tokio::spawn(reader.run());
                self.readers.insert(id, (credits, task.abort_handle()));
                return;
            }
            Some(Err(error)) => error.to_string(),
            None => "no task is named".to_owned(),
        };
        let _ = outbox.try_send(data(id, 0, 0, Bytes::new(), Some(refused)));
    }

    /// The reader took so many bytes.
    pub(crate) fn credit(&mut self, id: u64, bytes: u64) {
        if let Some((credits, _)) = self.readers.get(&id) {
            let _ = credits.send(bytes);
        }
    }

    /// The reader is gone.
    pub(crate) fn close(&mut self, id: u64) {
        if let Some((_, task)) = self.readers.remove(&id) {
            task.abort();
        }
    }

    /// The stream is gone, and its readers with it.
    pub(crate) fn close_all(&mut self) {
        for (_, (_, task)) in std::mem::take(&mut self.readers) {
            task.abort();
        }
    }
}

struct Output {
    stream: LogStream,
    path: PathBuf,
    file: Option<Arc<File>>,
    offset: u64,
    tail: Option<u64>,
    /// The task's part of the file.
    part: Range<u64>,
    /// Why a file that the job has named cannot be read.
    fault: Option<String>,
}

struct Reader {
    id: u64,
    key: TaskKey,
    layout: Layout,
    wants_results: bool,
    /// If that is what the reader wants.
    input_address: Option<Arc<InputAddress>>,
    writers: Writers,
    outputs: Vec<Output>,
    follow: bool,
    left: u64,
    credit: mpsc::UnboundedReceiver<u64>,
    outbox: mpsc::Sender<v1::AgentMessage>,
}

/// The reader is gone.
struct Gone;

impl Reader {
    fn new(
        logs: &Logs,
        key: TaskKey,
        request: &v1::ReadLog,
        outbox: mpsc::Sender<v1::AgentMessage>,
        credit: mpsc::UnboundedReceiver<u64>,
    ) -> Self {
        let task_dir = logs.layout.task_dir(key);
        let wanted = LogStream::try_from(request.stream).unwrap_or(LogStream::Unspecified);
        let outputs = [
            (LogStream::Stdout, "stdout.log"),
            (LogStream::Stderr, "stderr.log"),
            (LogStream::Input, INPUT),
        ]
        .into_iter()
        .filter(|(stream, _)| match wanted {
            LogStream::Unspecified => *stream != LogStream::Input,
            wanted => wanted == *stream,
        })
        .map(|(stream, name)| Output {
            stream,
            path: task_dir.join(name),
            file: None,
            offset: request.offset,
            tail: request.tail_bytes,
            part: 0..0,
            fault: None,
        })
        .collect();
        Self {
            id: request.request_id,
            key,
            layout: logs.layout.clone(),
            wants_results: wanted == LogStream::Results,
            writers: logs.writers.clone(),
            input_address: (wanted == LogStream::Input).then(|| Arc::clone(&logs.input_address)),
            outputs,
            follow: request.follow,
            left: request.credit_bytes,
            credit,
            outbox,
        }
    }

    async fn run(mut self) {
        let error = match self.copy().await {
            Ok(()) => String::new(),
            Err(Some(error)) => error,
            Err(None) => return,
        };
        let end = data(self.id, 0, 0, Bytes::new(), Some(error));
        let _ = self.outbox.send(end).await;
    }

    /// Sends everything there is. `Err(None)` if the reader is gone.
    async fn copy(&mut self) -> Result<(), Option<String>> {
        if self.wants_results {
            return self.copy_results().await;
        }
        if let Some(line) = self.input_line().await {
            let line = line.map_err(|error| format!("no port for standard input: {error}"))?;
            let message = data(self.id, LogStream::Input as i32, 0, line.into(), None);
            return self.outbox.send(message).await.map_err(|_| None);
        }
        let mut pause_ms = POLL_MS.0;
        let mut found = false;
        loop {
            // Asked before reading, so that what was written before the end is read.
            let live = self.writers.contains(self.key);
            let (mut sent, had_begun) = (false, found);
            for at in 0..self.outputs.len() {
                sent |= self.copy_output(at).await?;
                found |= self.outputs[at].file.is_some();
            }
            if let Some(fault) = self
                .outputs
                .iter()
                .find_map(|output| output.fault.clone())
                .filter(|_| !live)
            {
                return Err(Some(fault));
            }
            if !live && !found {
                let dir = self.layout.task_dir(self.key).display().to_string();
                return Err(Some(format!(
                    "no output of this task is left on its node ({dir})"
                )));
            }
            if !self.follow || !live && had_begun {
                return Ok(());
            }
            if !live {
                // It may have begun since it was asked for, rather than ended before.
                continue;
            }
            pause_ms = if sent {
                POLL_MS.0
            } else {
                (pause_ms * 5 / 4 + 1).min(POLL_MS.1)
            };
            tokio::time::sleep(Duration::from_millis(pause_ms)).await;
        }
    }

    async fn input_line(&self) -> Option<std::io::Result<String>> {
        let (address, key) = (self.input_address.clone()?, self.key);
        let line = crate::blocking::spawn(move || address.line(key));
        line.await.ok()?
    }

    async fn copy_results(&mut self) -> Result<(), Option<String>> {
        let manifest = TaskManifest::of(&self.layout, self.key).map_err(|e| e.to_string())?;
        let (mut pieces, mut offset) = (results::archive(manifest), 0);
        while let Some(piece) = pieces.recv().await {
            let mut piece = piece.map_err(|e| e.to_string())?;
            while !piece.is_empty() {
                self.wait_for_credit().await.map_err(|Gone| None)?;
                let bytes = self.left.min(CHUNK_BYTES).min(piece.len() as u64);
                let message = data(
                    self.id,
                    LogStream::Results as i32,
                    offset,
                    piece.split_to(bytes as usize),
                    None,
                );
                self.outbox.send(message).await.map_err(|_| None)?;
                self.left -= bytes;
                offset += bytes;
            }
        }
        Ok(())
    }

    /// Opens a file with the rights of the task's account, if it is there by now.
    async fn open(&mut self, at: usize) {
        let output = &mut self.outputs[at];
        let (layout, key, stream, own) = (
            self.layout.clone(),
            self.key,
            output.stream,
            output.path.clone(),
        );
        match crate::blocking::spawn(move || open_part(&layout, key, stream, &own)).await {
            Ok(Ok((file, part))) => {
                (output.file, output.part, output.fault) = (Some(Arc::new(file)), part, None);
            }
            Ok(Err(fault)) => output.fault = fault,
            Err(_) => {}
        }
    }

    /// Sends one file up to its present end. True if anything was sent.
    async fn copy_output(&mut self, at: usize) -> Result<bool, Option<String>> {
        if self.outputs[at].file.is_none() {
            self.open(at).await;
        }
        let output = &mut self.outputs[at];
        let (
            Some(file),
            Range {
                start: from,
                end: to,
            },
        ) = (output.file.clone(), output.part.clone())
        else {
            return Ok(false);
        };
        // The job's own file may lie on a file system that hangs.
        let measured = Arc::clone(&file);
        let found = crate::blocking::spawn(move || measured.metadata())
            .await
            .map_err(|_| None)?;
        let end = found
            .map_err(|e| Some(e.to_string()))?
            .len()
            .min(to)
            .saturating_sub(from);
        if let Some(tail) = output.tail.take() {
            output.offset = output.offset.max(end.saturating_sub(tail));
        }
        let mut sent = false;
        while self.outputs[at].offset < end {
            let (offset, stream) = (self.outputs[at].offset, self.outputs[at].stream);
            self.wait_for_credit().await.map_err(|Gone| None)?;
            let want = (end - offset).min(CHUNK_BYTES).min(self.left);
            let chunk = read_chunk(Arc::clone(&file), from + offset, want)
                .await
                .map_err(Some)?;
            let read = chunk.len() as u64;
            if read == 0 {
                break;
            }
            self.left -= read;
            self.outputs[at].offset += read;
            let message = data(self.id, stream as i32, offset, chunk, None);
            self.outbox.send(message).await.map_err(|_| None)?;
            sent = true;
        }
        Ok(sent)
    }

    async fn wait_for_credit(&mut self) -> Result<(), Gone> {
        while let Ok(more) = self.credit.try_recv() {
            self.left = self.left.saturating_add(more);
        }
        while self.left == 0 {
            let more = self.credit.recv().await.ok_or(Gone)?;
            self.left = self.left.saturating_add(more);
        }
        Ok(())
    }
}

/// A stream's file, and the task's part of it. The error has a text if the job has named the file.
fn open_part(
    layout: &Layout,
    key: TaskKey,
    stream: LogStream,
    own: &Path,
) -> Result<(File, Range<u64>), Option<String>> {
    // The manifest is there before the directory is.
    let manifest = layout
        .task_dir(key)
        .metadata()
        .and_then(|_| TaskManifest::of(layout, key));
    let manifest = manifest.map_err(|_| None)?;
    let open = |path: &Path| acting(manifest.account(), || open_plain(path)).flatten();
    let (at, path) = match (stream, &manifest.entry.output) {
        // Standard output has all of it.
        (LogStream::Stderr, Some([out, error])) if error == out => {
            return open(out.as_ref())
                .map(|file| (file, 0..0))
                .map_err(|_| None);
        }
        (LogStream::Stdout, Some([out, _])) if own != out => (0, out),
        (LogStream::Stderr, Some([_, error])) if own != error => (1, error),
        _ => return open(own).map(|file| (file, 0..u64::MAX)).map_err(|_| None),
    };
    let file = open(path.as_ref()).map_err(|error| match error.kind() {
        // Such as /dev/null, of which nothing is left.
        std::io::ErrorKind::Other => None,
        _ => Some(format!("{path}: {error}")),
    })?;
    if output::emptied_by(&file) != manifest.emptied_by[at] {
        let hint = "`%j` in its name or `append = true` keeps each job's";
        return Err(Some(format!("{path} has been replaced since; {hint}")));
    }
    Ok((
        file,
        manifest.output_from[at]..manifest.output_to[at].unwrap_or(u64::MAX),
    ))
}

/// Reads beside the event loop, because a disk may be slow.
async fn read_chunk(file: Arc<File>, offset: u64, want: u64) -> Result<Bytes, String> {
    let reading = crate::blocking::spawn(move || {
        let mut chunk = vec![0; usize::try_from(want).unwrap_or(0)];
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

/// A message to the reader; `end` is its last, with what went wrong or an empty text.
fn data(id: u64, stream: i32, offset: u64, data: Bytes, end: Option<String>) -> v1::AgentMessage {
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
