//! Caps tasks' logs by punching out their middle, and reads such logs.
//!
//! Tasks write to their logs directly, so that they depend on no daemon. A hole frees the space but keeps all offsets,
//! so writers and followers go on undisturbed, and the file itself says what was cut.

use std::fs::{File, Permissions};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Once};
use std::time::{Duration, Instant};

use berth_types::TaskKey;
use rustix::fs::{FallocateFlags, Mode, OFlags, SeekFrom, fallocate, seek};

use super::logs::LogWriters;
use crate::layout::DataLayout;
use crate::retention::read_space;

pub(crate) const LOG_FILES: [&str; 2] = ["stdout.log", "stderr.log"];
/// The sticky bit marks a log that was cut. Without it, a hole is zeros that the file system has compressed.
const CUT_MODE: u32 = 0o1000;
/// Logs are looked at this often even if the disk's free space hardly changes.
const SCAN_INTERVAL: Duration = Duration::from_secs(2);
/// Bounds the cost of scans on a node with thousands of tasks.
const PAUSE_PER_TASK: Duration = Duration::from_micros(100);

#[derive(Debug)]
pub(crate) struct LogCapper {
    layout: DataLayout,
    writers: LogWriters,
    /// `disk.max_log`.
    configured: Option<u64>,
    is_strict: AtomicBool,
    cap_bytes: AtomicU64,
}

impl LogCapper {
    /// Has a thread of its own, because a long deletion must not delay it.
    pub(crate) fn start(
        layout: DataLayout,
        writers: LogWriters,
        configured: Option<u64>,
    ) -> io::Result<Arc<Self>> {
        let capper = Arc::new(Self {
            layout,
            writers,
            configured,
            is_strict: AtomicBool::new(false),
            cap_bytes: AtomicU64::new(u64::MAX),
        });
        let watcher = Arc::clone(&capper);
        let thread = std::thread::Builder::new().name("log-cap".to_owned());
        thread.spawn(move || watcher.watch())?;
        Ok(capper)
    }

    pub(crate) fn set_strict(&self, is_strict: bool) {
        self.is_strict.store(is_strict, Ordering::Relaxed);
    }

    fn watch(&self) {
        let mut most_free_bytes = 0;
        let mut next_scan = Instant::now();
        loop {
            let tasks_dir = self.layout.tasks_dir();
            let Ok(space) = read_space(&tasks_dir).or_else(|_| read_space(self.layout.root()))
            else {
                std::thread::sleep(SCAN_INTERVAL);
                continue;
            };
            let cap_bytes = space.log_cap(self.configured, self.is_strict.load(Ordering::Relaxed));
            self.cap_bytes.store(cap_bytes, Ordering::Relaxed);
            most_free_bytes = space.free_bytes.max(most_free_bytes);
            let started = Instant::now();
            if most_free_bytes - space.free_bytes >= cap_bytes / 8 || started >= next_scan {
                self.cut_running(cap_bytes);
                most_free_bytes = space.free_bytes;
                next_scan = started + SCAN_INTERVAL;
            }
            let many_tasks_pause =
                PAUSE_PER_TASK * u32::try_from(self.writers.count()).unwrap_or(u32::MAX);
            std::thread::sleep(Duration::from_millis(space.poll_ms()).max(many_tasks_pause));
        }
    }

    pub(crate) fn cut_running(&self, cap_bytes: u64) {
        for key in self.writers.list() {
            self.cut_task(key, cap_bytes);
        }
    }

    pub(crate) fn cut_ended(&self, key: TaskKey) {
        self.cut_task(key, self.cap_bytes.load(Ordering::Relaxed));
    }

    fn cut_task(&self, key: TaskKey, cap_bytes: u64) {
        static WARNING: Once = Once::new();
        for name in LOG_FILES {
            let log = self.layout.task_dir(key).join(name).symlink_metadata();
            if log.is_ok_and(|log| log.len().min(log.blocks() * 512) > cap_bytes)
                && let Err(error) =
                    open_log(&self.layout, key, name).and_then(|log| cut(&log, cap_bytes))
            {
                WARNING.call_once(
                    || tracing::warn!(job = %key.job, %error, "a task's log cannot be capped"),
                );
            }
        }
    }
}

/// Opens one of a task's default logs for appending, unless the task has replaced it by a link to another file.
pub(crate) fn open_log(layout: &DataLayout, key: TaskKey, name: &str) -> io::Result<File> {
    let dir = layout.task_dir(key);
    let flags = OFlags::WRONLY
        | OFlags::APPEND
        | OFlags::NOFOLLOW
        | OFlags::NONBLOCK
        | OFlags::NOCTTY
        | OFlags::CLOEXEC;
    let log = File::from(rustix::fs::open(dir.join(name), flags, Mode::empty())?);
    let found = log.metadata()?;
    if found.is_file() && found.nlink() == 1 && found.uid() == dir.metadata()?.uid() {
        Ok(log)
    } else {
        Err(io::Error::other("it is not the task's own file"))
    }
}

/// Keeps the first quarter of the cap and the last half, so that the next cut is a quarter away.
fn cut(log: &File, cap_bytes: u64) -> io::Result<()> {
    let found = log.metadata()?;
    // The file system would fill partial blocks with zeros.
    let block = found.blksize().max(4_096);
    let start = (cap_bytes / 4).next_multiple_of(block);
    let end = found.len().saturating_sub(cap_bytes / 2) / block * block;
    if end <= start {
        return Ok(());
    }
    log.set_permissions(Permissions::from_mode(found.mode() | CUT_MODE))?;
    let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    Ok(fallocate(log, flags, start, end - start)?)
}

/// Part of a log, with its offset.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct LogPiece {
    pub(crate) offset: u64,
    pub(crate) data: Vec<u8>,
}

/// Reads up to `max_bytes` at `offset`. Where the log was cut, returns a line that says so instead, whatever its length.
/// That line ends at the offset where the log goes on. Blocks.
pub(crate) fn read_piece(log: &File, offset: u64, max_bytes: u64) -> io::Result<LogPiece> {
    let mut data = vec![0; usize::try_from(max_bytes).unwrap_or(0)];
    let read = log.read_at(&mut data, offset)?;
    data.truncate(read);
    // Checked after the read, which a cut may have overtaken.
    if !data.contains(&0) || log.metadata()?.mode() & CUT_MODE == 0 {
        return Ok(LogPiece { offset, data });
    }
    let intact_bytes = seek(log, SeekFrom::Hole(offset))? - offset;
    if intact_bytes > 0 {
        data.truncate(usize::try_from(intact_bytes).unwrap_or(usize::MAX));
        return Ok(LogPiece { offset, data });
    }
    let resumes = seek(log, SeekFrom::Data(offset))?;
    let notice = |end: u64| {
        format!(
            "\n[berth: {} bytes of this log are omitted here (`disk.max_log`)]\n",
            end - offset
        )
    };
    // A reader that is just behind the cut loses a little more, to make room for the line.
    let resumes = resumes.max(offset + notice(u64::MAX).len() as u64);
    let data = notice(resumes).into_bytes();
    Ok(LogPiece {
        offset: resumes - data.len() as u64,
        data,
    })
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    fn read_from(log: &File, mut offset: u64) -> Vec<u8> {
        let mut text = Vec::new();
        loop {
            let piece = read_piece(log, offset, 5_000).unwrap();
            if piece.data.is_empty() {
                return text;
            }
            assert!(
                piece.offset >= offset,
                "readers drop what lies before their offset"
            );
            offset = piece.offset + piece.data.len() as u64;
            text.extend(piece.data);
        }
    }

    #[test]
    fn cut_log_keeps_its_beginning_and_end_and_counts_the_rest() {
        const CAP: usize = 1 << 20;
        let mut log = tempfile::tempfile().unwrap();
        // With zeros, which must not pass for a cut.
        let written: Vec<u8> = (0..5 * CAP).map(|index| (index % 251) as u8).collect();
        for part in written.chunks(CAP) {
            log.write_all(part).unwrap();
            cut(&log, CAP as u64).unwrap();
        }
        assert!(log.metadata().unwrap().blocks() * 512 <= CAP as u64);

        let tail = written.len() - CAP / 2;
        let notice = |bytes| {
            format!("\n[berth: {bytes} bytes of this log are omitted here (`disk.max_log`)]\n")
        };
        let whole = [
            &written[..CAP / 4],
            notice(tail - CAP / 4).as_bytes(),
            &written[tail..],
        ]
        .concat();
        assert!(read_from(&log, 0) == whole);
        let from_hole = [notice(CAP).as_bytes(), &written[tail..]].concat();
        assert!(read_from(&log, (tail - CAP) as u64) == from_hole);
        assert!(read_from(&log, tail as u64 - 1).ends_with(&written[tail + 100..]));
    }
}
