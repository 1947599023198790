//! Merges checkpoints that are sharded across nodes. Each node records its tasks' files in the shared directory, and
//! the node with shard 0 verifies the whole checkpoint. All I/O here is blocking.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use berth_types::{CheckpointFile, CheckpointRecord};
use serde::{Deserialize, Serialize};

use crate::checkpoint::files::{
    MANIFEST_FILE, MAX_MANIFEST_BYTES, ReportedCheckpoint, verify_reported,
};
use crate::impersonate::read_regular;

/// How long to wait for another shard. The ranks of a gang checkpoint at the same step.
const GATHER_TIMEOUT: Duration = Duration::from_secs(300);
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(20);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A shard's index and the total number of shards.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ShardPosition {
    pub(crate) shard: u32,
    pub(crate) shards: u32,
}

/// A node's description of its shard, stored in the checkpoint's directory.
#[derive(Debug, Serialize, Deserialize)]
struct ShardRecord {
    epoch: u32,
    shards: u32,
    save_ms: u64,
    files: Vec<CheckpointFile>,
}

fn record_path(dir: &Path, shard: u32) -> PathBuf {
    dir.join(format!("{MANIFEST_FILE}.{shard}"))
}

fn refusal_path(dir: &Path) -> PathBuf {
    dir.join(format!("{MANIFEST_FILE}.refused"))
}

/// Adds a shard to a checkpoint. For shard 0, gathers the others and returns the verified record. For other shards,
/// waits for that verdict and returns `None`.
///
/// # Errors
/// Returns the reason if the checkpoint is refused or the wait times out.
pub(crate) fn submit_shard(
    position: ShardPosition,
    reported: ReportedCheckpoint,
) -> Result<Option<CheckpointRecord>, String> {
    let dir = reported.path.clone();
    let record = ShardRecord {
        epoch: reported.epoch.0,
        shards: position.shards,
        save_ms: reported.save_ms,
        files: reported.files.clone(),
    };
    let record_file = record_path(&dir, position.shard);
    serde_json::to_vec(&record)
        .map_err(std::io::Error::from)
        .and_then(|text| berth_host::write_atomically(&record_file, &text))
        .map_err(|error| format!("cannot write to {}: {error}", dir.display()))?;
    if position.shard > 0 {
        await_verdict(&dir, &record_file)?;
        return Ok(None);
    }

    // Clear any refusal left by an earlier try at the same step.
    let _ = std::fs::remove_file(refusal_path(&dir));
    let merged = gather(position, reported)
        .and_then(|merged| verify_reported(merged).map_err(|error| error.to_string()));
    if let Err(reason) = &merged {
        // If this write fails, the other nodes time out instead.
        let _ = berth_host::write_atomically(&refusal_path(&dir), reason.as_bytes());
    } else {
        for shard in 0..position.shards {
            let _ = std::fs::remove_file(record_path(&dir, shard));
        }
    }
    merged.map(Some)
}

/// Polls until `probe` returns a value or `GATHER_TIMEOUT` passes.
fn poll_until<T>(mut probe: impl FnMut() -> Option<T>) -> Option<T> {
    let deadline = Instant::now() + GATHER_TIMEOUT;
    let mut pause = MIN_POLL_INTERVAL;
    loop {
        if let Some(value) = probe() {
            return Some(value);
        }
        if Instant::now() >= deadline {
            return None;
        }
        std::thread::sleep(pause);
        pause = (pause * 2).min(MAX_POLL_INTERVAL);
    }
}

/// Waits for the verdict of shard 0's node. A refusal older than `shard_record` belongs to an earlier try, and is
/// ignored.
fn await_verdict(dir: &Path, shard_record: &Path) -> Result<(), String> {
    let mtime = |path: &Path| path.metadata().and_then(|data| data.modified()).ok();
    let submitted_at = mtime(shard_record);
    let refusal = refusal_path(dir);
    let is_current =
        || submitted_at.is_none_or(|submitted| mtime(&refusal).is_some_and(|at| at >= submitted));
    let verdict = poll_until(|| match read_regular(&refusal, MAX_MANIFEST_BYTES) {
        Ok(reason) if is_current() => Some(Err(reason)),
        _ => dir.join(MANIFEST_FILE).exists().then_some(Ok(())),
    });
    verdict.unwrap_or_else(|| Err(timeout_message("the node of rank 0 has not confirmed it")))
}

fn timeout_message(problem: &str) -> String {
    let seconds = GATHER_TIMEOUT.as_secs();
    format!("{problem} for {seconds} s: is its directory one that all nodes of the job share?")
}

/// Waits for all other shards and merges their reports.
fn gather(
    position: ShardPosition,
    mut merged: ReportedCheckpoint,
) -> Result<ReportedCheckpoint, String> {
    let dir = merged.path.clone();
    let read = |shard| {
        let text = read_regular(&record_path(&dir, shard), MAX_MANIFEST_BYTES).ok()?;
        let record: ShardRecord = serde_json::from_str(&text).ok()?;
        (record.epoch == merged.epoch.0 && record.shards == position.shards).then_some(record)
    };
    for shard in 1..position.shards {
        let record = poll_until(|| read(shard)).ok_or_else(|| {
            timeout_message(&format!("part {shard} of {} is missing", position.shards))
        })?;
        merged.save_ms = merged.save_ms.max(record.save_ms);
        merged.files.extend(record.files);
    }
    Ok(merged)
}

#[cfg(test)]
mod tests {
    use berth_types::{Epoch, JobId};
    use sha2::{Digest, Sha256};

    use super::*;
    use crate::checkpoint::files::hex;

    fn write_shard(base: &Path, shard: u32, content: &str) -> ReportedCheckpoint {
        let path = base.join("step-7");
        let name = format!("shard-{shard}");
        std::fs::create_dir_all(&path).unwrap();
        std::fs::write(path.join(&name), content).unwrap();
        ReportedCheckpoint {
            job: JobId(1),
            epoch: Epoch(1),
            step: 7,
            base: base.to_owned(),
            path,
            files: vec![CheckpointFile {
                path: name,
                bytes: content.len() as u64,
                sha256: hex(&Sha256::digest(content)),
            }],
            save_ms: 5 + u64::from(shard),
            shard: None,
        }
    }

    #[test]
    fn shards_merge_or_are_refused_on_all_nodes() {
        let dir = tempfile::tempdir().unwrap();
        let position = |shard| ShardPosition { shard, shards: 2 };
        let second = write_shard(dir.path(), 1, "two");
        let other_node = std::thread::spawn(move || submit_shard(position(1), second));
        let merged = submit_shard(position(0), write_shard(dir.path(), 0, "one"))
            .unwrap()
            .unwrap();
        // Sizes add up (3 + 3 bytes), and the slower shard's save time counts (5 and 6 ms).
        assert_eq!((merged.step, merged.bytes, merged.save_ms), (7, 6, 6));
        assert_eq!(other_node.join().unwrap(), Ok(None));

        // One shard with a wrong size makes both nodes report the same refusal.
        std::fs::remove_dir_all(dir.path().join("step-7")).unwrap();
        let mut second = write_shard(dir.path(), 1, "two");
        second.files[0].bytes = 9;
        let other_node = std::thread::spawn(move || submit_shard(position(1), second));
        let refused = submit_shard(position(0), write_shard(dir.path(), 0, "one")).unwrap_err();
        assert!(refused.contains("shard-1"), "{refused}");
        assert_eq!(other_node.join().unwrap(), Err(refused));
    }
}
