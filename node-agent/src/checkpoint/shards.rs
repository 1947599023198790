//! Checkpoints whose parts come from several nodes: each node writes down what its tasks have saved, in the directory that all of them
//! share, and the node of the first part looks at the whole. Everything here blocks.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use berth_types::{CheckpointFile, CheckpointRecord};
use serde::{Deserialize, Serialize};

use crate::checkpoint::files::{MANIFEST, MAX_MANIFEST_BYTES, Reported, verify};
use crate::impersonate::read_plain;

/// How long the parts may take to come together. Ranks of one gang save at the same step.
const TOGETHER_WITHIN: Duration = Duration::from_secs(300);
/// First and longest pause between two looks.
const LOOK: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));

/// Which part of how many.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Part {
    pub(crate) shard: u32,
    pub(crate) shards: u32,
}

/// What a node says of a part.
#[derive(Debug, Serialize, Deserialize)]
struct ShardRecord {
    epoch: u32,
    shards: u32,
    save_ms: u64,
    files: Vec<CheckpointFile>,
}

fn record_at(dir: &Path, shard: u32) -> PathBuf {
    dir.join(format!("{MANIFEST}.{shard}"))
}

fn refusal_at(dir: &Path) -> PathBuf {
    dir.join(format!("{MANIFEST}.refused"))
}

/// Adds a part. The node of the first one returns what the whole is worth; the others return once it is looked at, and an error only if
/// it is refused.
///
/// # Errors
/// Why it does not count.
pub(crate) fn join(part: Part, reported: Reported) -> Result<Option<CheckpointRecord>, String> {
    let dir = reported.path.clone();
    let saved = ShardRecord {
        epoch: reported.epoch.0,
        shards: part.shards,
        save_ms: reported.save_ms,
        files: reported.files.clone(),
    };
    let written = serde_json::to_vec(&saved)
        .map_err(std::io::Error::from)
        .and_then(|text| berth_host::replace(&record_at(&dir, part.shard), &text));
    written.map_err(|error| format!("cannot write to {}: {error}", dir.display()))?;
    if part.shard > 0 {
        return await_verdict(&dir, &record_at(&dir, part.shard)).map(|()| None);
    }
    // Of an earlier try at the same step.
    let _ = std::fs::remove_file(refusal_at(&dir));
    let whole = gather(part, reported).and_then(|whole| verify(whole).map_err(|f| f.to_string()));
    if let Err(reason) = &whole {
        // The others say it after their own timeout, if this cannot be written.
        let _ = berth_host::replace(&refusal_at(&dir), reason.as_bytes());
    } else {
        for shard in 0..part.shards {
            let _ = std::fs::remove_file(record_at(&dir, shard));
        }
    }
    whole.map(Some)
}

/// Looks again and again until `found` says something.
fn look<T>(mut found: impl FnMut() -> Option<T>) -> Option<T> {
    let (until, mut pause) = (Instant::now() + TOGETHER_WITHIN, LOOK.0);
    loop {
        if let Some(found) = found() {
            return Some(found);
        }
        if Instant::now() >= until {
            return None;
        }
        std::thread::sleep(pause);
        pause = (pause * 2).min(LOOK.1);
    }
}

/// A refusal that is older than this node's part was of an earlier try.
fn await_verdict(dir: &Path, own: &Path) -> Result<(), String> {
    let written = |path: &Path| path.metadata().and_then(|data| data.modified()).ok();
    let told = written(own);
    let verdict = look(|| {
        let refusal = refusal_at(dir);
        match read_plain(&refusal, MAX_MANIFEST_BYTES) {
            Ok(reason) if written(&refusal) >= told => Some(Err(reason)),
            _ => dir.join(MANIFEST).exists().then_some(Ok(())),
        }
    });
    verdict.unwrap_or_else(|| Err(missing("the node of rank 0 has said nothing of it")))
}

fn missing(what: &str) -> String {
    let seconds = TOGETHER_WITHIN.as_secs();
    format!("{what} for {seconds} s: is its directory one that all nodes of the job share?")
}

/// All parts together.
fn gather(part: Part, mut whole: Reported) -> Result<Reported, String> {
    let dir = whole.path.clone();
    let read = |shard| {
        let text = read_plain(&record_at(&dir, shard), MAX_MANIFEST_BYTES).ok()?;
        let saved: ShardRecord = serde_json::from_str(&text).ok()?;
        (saved.epoch == whole.epoch.0 && saved.shards == part.shards).then_some(saved)
    };
    for shard in 1..part.shards {
        let saved = look(|| read(shard));
        let saved =
            saved.ok_or_else(|| missing(&format!("part {shard} of {} is missing", part.shards)))?;
        whole.save_ms = whole.save_ms.max(saved.save_ms);
        whole.files.extend(saved.files);
    }
    Ok(whole)
}

#[cfg(test)]
mod tests {
    use berth_types::{Epoch, JobId};
    use sha2::{Digest, Sha256};

    use super::*;
    use crate::checkpoint::files::hex;

    fn part(base: &Path, shard: u32, content: &str) -> Reported {
        let path = base.join("step-7");
        let name = format!("shard-{shard}");
        std::fs::create_dir_all(&path).unwrap();
        std::fs::write(path.join(&name), content).unwrap();
        Reported {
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
        }
    }

    #[test]
    fn parts_of_several_nodes_are_one_checkpoint_or_refused_everywhere() {
        let dir = tempfile::tempdir().unwrap();
        let of = |shard| Part { shard, shards: 2 };
        let second = part(dir.path(), 1, "two");
        let elsewhere = std::thread::spawn(move || join(of(1), second));
        let whole = join(of(0), part(dir.path(), 0, "one")).unwrap().unwrap();
        assert_eq!((whole.step, whole.bytes, whole.save_ms), (7, 6, 6));
        assert_eq!(elsewhere.join().unwrap(), Ok(None));

        std::fs::remove_dir_all(dir.path().join("step-7")).unwrap();
        let mut second = part(dir.path(), 1, "two");
        second.files[0].bytes = 9;
        let elsewhere = std::thread::spawn(move || join(of(1), second));
        let refused = join(of(0), part(dir.path(), 0, "one")).unwrap_err();
        assert!(refused.contains("shard-1"), "{refused}");
        assert_eq!(elsewhere.join().unwrap(), Err(refused));
    }
}
