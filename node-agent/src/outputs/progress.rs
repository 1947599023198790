//! Counts written bytes, from which the leader tells a slow transfer from a stuck one.

use std::io::{self, Write};
use std::sync::atomic::{AtomicU64, Ordering};

use berth_object_store::ObjectWriter;
use berth_object_store::outputs::OutputArchives;
use berth_types::TaskKey;

#[derive(Debug, Default)]
pub(super) struct ByteCounter(AtomicU64);

struct CountingWriter<'a> {
    out: ObjectWriter,
    bytes: u64,
    counter: &'a ByteCounter,
}

impl ByteCounter {
    pub(super) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    pub(super) fn set(&self, bytes: u64) {
        self.0.store(bytes, Ordering::Relaxed);
    }

    /// Stores what `write` produces as a task's archive. If that fails, its bytes no longer count.
    pub(super) fn store(
        &self,
        archives: &OutputArchives,
        node: &str,
        key: TaskKey,
        write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> io::Result<()> {
        let out = archives.store.writer(&archives.url(node, key)?)?;
        let mut writer = CountingWriter {
            out,
            bytes: 0,
            counter: self,
        };
        let mut result = write(&mut writer);
        if result.is_ok() {
            result = writer.out.finish().map(drop).map_err(io::Error::from);
        }
        if result.is_err() {
            self.0.fetch_sub(writer.bytes, Ordering::Relaxed);
        }
        result
    }
}

impl Write for CountingWriter<'_> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let count = self.out.write(data)?;
        self.bytes += count as u64;
        self.counter.0.fetch_add(count as u64, Ordering::Relaxed);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}
