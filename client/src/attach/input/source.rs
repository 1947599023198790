//! Input that can be read from its start again, since each attempt of a job gets all of it.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Seek, Write};
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use berth_proto::step::CHUNK_BYTES;
use berth_proto::v1::Typed;
use tokio::sync::watch;

/// How far a stream is read ahead of what the job has taken: it may never end.
const AHEAD_BYTES: u64 = 8 << 20;
/// Before a stream is read again that is too far ahead, or that does not block and had nothing.
const PAUSE: Duration = Duration::from_millis(10);

/// What there is of the input so far.
#[derive(Clone, Debug, Default)]
struct Extent {
    bytes: u64,
    /// Nothing follows.
    is_whole: bool,
    /// Why the rest will never come.
    error: Option<String>,
}

/// What a job is to read.
#[derive(Debug)]
pub struct Source {
    file: File,
    start: u64,
    extent: watch::Receiver<Extent>,
    /// The most that was asked for.
    read_bytes: Arc<AtomicU64>,
}

impl Source {
    /// From where `file` stands. A regular file is read where it lies, and not used up: in a loop of a shell it is the loop's. Anything
    /// else is copied into a temporary file as the job takes it.
    ///
    /// # Errors
    /// If there is no such temporary file.
    pub fn new(mut file: File) -> io::Result<Self> {
        let found = file.metadata()?;
        // Files of `/proc` and `/sys` tell a length that they do not have.
        let has_length =
            |length: u64| length > 0 && file.read_exact_at(&mut [0], length - 1).is_ok();
        if !(found.is_file() && has_length(found.len())) {
            return Self::of_stream(file);
        }
        let start = file.stream_position()?;
        let (_, extent) = watch::channel(Extent {
            bytes: found.len().saturating_sub(start),
            is_whole: true,
            error: None,
        });
        Ok(Self {
            file,
            start,
            extent,
            read_bytes: Arc::default(),
        })
    }

    fn of_stream(mut stream: impl Read + Send + 'static) -> io::Result<Self> {
        let file = tempfile::tempfile()?;
        let (copy, read_bytes) = (file.try_clone()?, Arc::new(AtomicU64::new(0)));
        let (tell, extent) = watch::channel(Extent::default());
        let read = Arc::clone(&read_bytes);
        // It may wait in a read for ever, and ends with the process.
        std::thread::spawn(move || {
            if let Err(error) = keep(&mut stream, copy, &tell, &read) {
                tell.send_modify(|extent| extent.error = Some(error.to_string()));
            }
        });
        Ok(Self {
            file,
            start: 0,
            extent,
            read_bytes,
        })
    }

    pub(super) fn has_data(&self) -> bool {
        self.extent.borrow().bytes > 0
    }

    /// The piece from `offset` on, once there is one or the end is known.
    pub(super) async fn piece(&self, offset: u64) -> io::Result<Typed> {
        let mut extent = self.extent.clone();
        let known =
            |extent: &Extent| extent.bytes > offset || extent.is_whole || extent.error.is_some();
        let extent = extent
            .wait_for(known)
            .await
            .map_err(io::Error::other)?
            .clone();
        let length = extent.bytes.saturating_sub(offset).min(CHUNK_BYTES as u64);
        if let (0, Some(error)) = (length, extent.error) {
            return Err(io::Error::other(error));
        }
        let mut data = vec![0; usize::try_from(length).unwrap_or(CHUNK_BYTES)];
        self.file.read_exact_at(&mut data, self.start + offset)?;
        self.read_bytes
            .fetch_max(offset + length, Ordering::Relaxed);
        Ok(Typed {
            offset,
            data: data.into(),
            last: extent.is_whole && offset + length == extent.bytes,
        })
    }
}

/// Copies a stream into a file, to its end or until the source is dropped.
fn keep(
    from: &mut impl Read,
    mut to: File,
    extent: &watch::Sender<Extent>,
    read_bytes: &AtomicU64,
) -> io::Result<()> {
    let (mut buffer, mut bytes) = (vec![0; 2 * CHUNK_BYTES], 0);
    while !extent.is_closed() {
        let read = match bytes > read_bytes.load(Ordering::Relaxed) + AHEAD_BYTES {
            true => Err(ErrorKind::WouldBlock.into()),
            false => from.read(&mut buffer),
        };
        match read {
            Ok(0) => break,
            Ok(read) => {
                to.write_all(&buffer[..read])?;
                bytes += read as u64;
                extent.send_modify(|extent| extent.bytes = bytes);
            }
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) if error.kind() == ErrorKind::WouldBlock => std::thread::sleep(PAUSE),
            Err(error) => return Err(error),
        }
    }
    extent.send_modify(|extent| extent.is_whole = true);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn all(source: &Source) -> (Vec<u8>, io::Result<()>) {
        let mut all = Vec::new();
        loop {
            match source.piece(all.len() as u64).await {
                Ok(piece) if piece.last => return ([&all, &piece.data[..]].concat(), Ok(())),
                Ok(piece) => all.extend_from_slice(&piece.data),
                Err(error) => return (all, Err(error)),
            }
        }
    }

    /// Gives its answers in turn, the last one first.
    struct Answers(Vec<io::Result<&'static [u8]>>);

    impl Read for Answers {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            self.0.pop().unwrap_or(Ok(b""))?.read(buffer)
        }
    }

    #[tokio::test]
    async fn a_file_is_read_from_where_it_stands_and_stays_there() {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(b"head\nrest\n").unwrap();
        file.seek(io::SeekFrom::Start(5)).unwrap();
        let source = Source::new(file.try_clone().unwrap()).unwrap();
        assert_eq!(all(&source).await.0, b"rest\n");
        assert_eq!(file.stream_position().unwrap(), 5);
    }

    #[tokio::test]
    async fn a_file_that_tells_no_length_is_read_and_read_again() {
        let source = Source::new(File::open("/proc/version").unwrap()).unwrap();
        for _ in 0..2 {
            assert_eq!(
                all(&source).await.0,
                std::fs::read("/proc/version").unwrap()
            );
        }
    }

    #[tokio::test]
    async fn a_stream_that_fails_has_no_end_and_one_that_does_not_block_has() {
        for (kind, is_whole) in [(ErrorKind::Other, false), (ErrorKind::WouldBlock, true)] {
            let source = Source::of_stream(Answers(vec![Err(kind.into()), Ok(b"half")])).unwrap();
            let (read, end) = all(&source).await;
            assert_eq!((&read[..], end.is_ok()), (&b"half"[..], is_whole));
        }
    }
}
