//! Measures the latency and CPU cost of making one small entry durable: on the bare disk, on each engine directly, and
//! through the store.
//!
//! ```text
//! cargo run --release -p berth-raft-store --example flush_latency -- [DIRECTORY] [COUNT]
//! ```
#![allow(clippy::print_stdout)]

use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use berth_raft::{HardState, PersistBatch, RaftEntry};
use berth_raft_store::{StoreBackend, StoreOptions, open};
use bytes::Bytes;

const ENTRY_BYTES: usize = 300;
const PAYLOAD: &[u8] = &[7; ENTRY_BYTES];
/// Batches that share one flush in the grouped measurement.
const GROUP_SIZE: u64 = 64;
const WARM_UP_ROUNDS: u64 = 200;

type BenchResult = Result<(), Box<dyn std::error::Error>>;

fn main() -> BenchResult {
    let mut args = std::env::args().skip(1);
    let base = args.next().map_or_else(std::env::temp_dir, PathBuf::from);
    let count: u64 = args.next().map_or(Ok(3_000), |n| n.parse())?;
    let scratch = tempfile::tempdir_in(base)?;
    let dir = scratch.path();
    println!("{count} times {ENTRY_BYTES} bytes in {}", dir.display());
    println!(
        "{:<34} {:>8} {:>8} {:>8} {:>8} {:>10}",
        "", "min ms", "p50", "p90", "p99", "cpu ms/op"
    );
    bench_disk(dir, count)?;
    bench_sled(&dir.join("sled-alone"), count)?;
    bench_redb(&dir.join("redb-alone"), count)?;
    for backend in [StoreBackend::Sled, StoreBackend::Redb] {
        bench_store(&dir.join(backend.name()), backend, count)?;
    }
    Ok(())
}

fn bench_disk(dir: &Path, count: u64) -> BenchResult {
    let mut growing = File::create(dir.join("growing"))?;
    measure("append, fdatasync", count, |_| {
        growing.write_all(PAYLOAD)?;
        Ok(growing.sync_data()?)
    })?;

    let path = dir.join("preallocated");
    let file_bytes = (count + WARM_UP_ROUNDS) as usize * ENTRY_BYTES;
    fs::write(&path, vec![0; file_bytes])?;
    let preallocated = OpenOptions::new().write(true).open(&path)?;
    preallocated.sync_all()?;
    measure("preallocated, fdatasync", count, |i| {
        preallocated.write_all_at(PAYLOAD, i * ENTRY_BYTES as u64)?;
        Ok(preallocated.sync_data()?)
    })
}

fn bench_sled(dir: &Path, count: u64) -> BenchResult {
    let db = sled::Config::new()
        .path(dir)
        .flush_every_ms(None)
        .cache_capacity(16 << 20)
        .open()?;
    let tree = db.open_tree("raft")?;
    let pages = OpenOptions::new().write(true).open(dir.join("db"))?;
    measure("sled flush, fdatasync", count, |i| {
        let mut batch = sled::Batch::default();
        batch.insert(&i.to_be_bytes(), PAYLOAD);
        batch.insert(b"hard state", &i.to_be_bytes());
        tree.apply_batch(batch)?;
        db.flush()?;
        // sled's own flush does not reach the disk, so a fair comparison needs this sync.
        Ok(pages.sync_data()?)
    })
}

fn bench_redb(path: &Path, count: u64) -> BenchResult {
    const TABLE: redb::TableDefinition<'_, u64, &[u8]> = redb::TableDefinition::new("raft");
    let db = redb::Database::create(path)?;
    measure("redb commit", count, |i| {
        let tx = db.begin_write()?;
        tx.open_table(TABLE)?.insert(i + 1, PAYLOAD)?;
        Ok(tx.commit()?)
    })
}

/// Measures single and grouped batches, then the time to close and reopen the store.
fn bench_store(dir: &Path, backend: StoreBackend, count: u64) -> BenchResult {
    let (_, mut log, history) = open(dir, backend, StoreOptions::new(1))?;
    let mut index = 0;
    let mut next_batch = |number: u64| {
        index += 1;
        PersistBatch {
            number,
            entries: vec![RaftEntry::normal(index, 1, Bytes::from_static(PAYLOAD))],
            hard_state: Some(HardState {
                term: 1,
                vote: 1,
                commit: index - 1,
            }),
            must_sync: true,
            ..PersistBatch::default()
        }
    };
    let name = format!("store on {}, one batch", backend.name());
    measure(&name, count, |i| Ok(log.persist(&[next_batch(i)])?))?;
    let name = format!("store on {}, {GROUP_SIZE} batches", backend.name());
    measure(&name, count / 8, |i| {
        let group: Vec<PersistBatch> = (0..GROUP_SIZE).map(|_| next_batch(i)).collect();
        Ok(log.persist(&group)?)
    })?;

    let closing = Instant::now();
    drop((log, history));
    let closed = closing.elapsed();
    let opening = Instant::now();
    let (recovered, ..) = open(dir, backend, StoreOptions::new(1))?;
    println!(
        "{:<34} close {closed:.0?}, open {:.0?} with {} entries, {} KiB on disk",
        "",
        opening.elapsed(),
        recovered.entries.len(),
        disk_bytes(dir)? >> 10
    );
    Ok(())
}

fn disk_bytes(dir: &Path) -> std::io::Result<u64> {
    let mut sum = 0;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        sum += if entry.file_type()?.is_dir() {
            disk_bytes(&entry.path())?
        } else {
            entry.metadata()?.len()
        };
    }
    Ok(sum)
}

/// Times `count` calls of `step` after a warm-up, and prints a table row. `step` receives the number of the call.
fn measure(name: &str, count: u64, mut step: impl FnMut(u64) -> BenchResult) -> BenchResult {
    for i in 0..WARM_UP_ROUNDS {
        step(i)?;
    }
    let cpu_before = cpu_time()?;
    let mut times = Vec::new();
    for i in 0..count {
        let started = Instant::now();
        step(WARM_UP_ROUNDS + i)?;
        times.push(started.elapsed());
    }
    let cpu_ms = (cpu_time()? - cpu_before).as_secs_f64() * 1e3 / count as f64;

    times.sort_unstable();
    let percentile = |percent: usize| times[(times.len() - 1) * percent / 100].as_secs_f64() * 1e3;
    println!(
        "{name:<34} {:>8.3} {:>8.3} {:>8.3} {:>8.3} {cpu_ms:>10.3}",
        percentile(0),
        percentile(50),
        percentile(90),
        percentile(99)
    );
    Ok(())
}

/// CPU time of this process, from its scheduler statistics.
fn cpu_time() -> Result<Duration, Box<dyn std::error::Error>> {
    let mut sum = 0;
    for task in fs::read_dir("/proc/self/task")? {
        let stat = fs::read_to_string(task?.path().join("schedstat"))?;
        // The first field is the thread's time on a CPU, in nanoseconds.
        sum += stat.split(' ').next().unwrap_or("0").parse::<u64>()?;
    }
    Ok(Duration::from_nanos(sum))
}
