//! The contents of a simulated object store. A checkpoint is several objects, so nothing about it is atomic.

use std::collections::{BTreeMap, BTreeSet};

use berth_types::{CheckpointKey, CheckpointRecord, StoreUrl};

/// The objects of each shard, in the order of their upload: two files, and the shard's manifest.
pub(crate) const OBJECTS_PER_SHARD: u32 = 3;
pub(crate) const SHARD_BYTES: u64 = 1_000;

#[derive(Debug, Default)]
pub(crate) struct SimBucket {
    steps: BTreeMap<StoreUrl, StoredStep>,
}

#[derive(Debug)]
struct StoredStep {
    key: CheckpointKey,
    /// Numbered through all shards.
    objects: BTreeSet<u32>,
    /// The number of shards in the merged manifest, if there is one.
    committed_shards: Option<u32>,
}

impl SimBucket {
    fn step(&mut self, url: &StoreUrl, key: CheckpointKey) -> &mut StoredStep {
        self.steps.entry(url.clone()).or_insert(StoredStep {
            key,
            objects: BTreeSet::new(),
            committed_shards: None,
        })
    }

    pub(crate) fn put_object(
        &mut self,
        url: &StoreUrl,
        key: CheckpointKey,
        shard: u32,
        object: u32,
    ) {
        self.step(url, key)
            .objects
            .insert(shard * OBJECTS_PER_SHARD + object);
    }

    /// Writes the merged manifest, unless there is one.
    pub(crate) fn put_manifest(&mut self, url: &StoreUrl, key: CheckpointKey, shards: u32) {
        self.step(url, key).committed_shards.get_or_insert(shards);
    }

    pub(crate) fn has_shards(&self, url: &StoreUrl, shards: u32) -> bool {
        self.steps.get(url).is_some_and(|step| {
            (0..shards * OBJECTS_PER_SHARD).all(|object| step.objects.contains(&object))
        })
    }

    /// True if the checkpoint at the record's URL is committed and lacks no object.
    pub(crate) fn is_whole(&self, record: &CheckpointRecord) -> bool {
        let Ok(url) = StoreUrl::parse(&record.path) else {
            return false;
        };
        let shards = self.steps.get(&url).and_then(|step| step.committed_shards);
        shards.is_some_and(|shards| self.has_shards(&url, shards))
    }

    /// What the merged manifest says, whether or not the files are there.
    pub(crate) fn record(&self, url: &StoreUrl) -> Option<CheckpointRecord> {
        let stored = self.steps.get(url)?;
        let CheckpointKey { job, epoch, step } = stored.key;
        Some(CheckpointRecord {
            epoch,
            step,
            path: url.to_string(),
            bytes: SHARD_BYTES * u64::from(stored.committed_shards?),
            manifest_sha256: format!("{job}-{epoch}-{step}"),
            save_ms: 10,
        })
    }

    /// The steps in a job's directory, committed or not.
    pub(crate) fn list(&self, job_dir: &StoreUrl) -> BTreeMap<CheckpointKey, StoreUrl> {
        self.steps
            .iter()
            .filter(|(url, _)| job_dir.contains(url))
            .map(|(url, step)| (step.key, url.clone()))
            .collect()
    }

    /// Deletes the merged manifest, or else all other objects. Returns true if nothing is left.
    pub(crate) fn delete_next(&mut self, url: &StoreUrl) -> bool {
        if let Some(step) = self.steps.get_mut(url)
            && step.committed_shards.take().is_some()
        {
            return false;
        }
        self.steps.remove(url);
        true
    }
}
