//! Tests of shards on several nodes, and of transfers to and from a store in a directory.

use std::path::PathBuf;

use berth_agent_protocol::{
    DurableCopy, ResumeSource, ShardHolder, TaskStores, UploadFailure, UploadOrder,
};
use berth_object_store::StoreClient;
use berth_types::{CheckpointShard, StoreAccess, StoreLocation, StoreUrl};

use super::*;

/// Writes step 10 as one shard for each node. Each has a file `part-N`, and all have the same optimiser state.
fn write_shards(dir: &Path, nodes: &[Arc<CheckpointCopier>]) -> Vec<ShardHolder> {
    let mut shards = Vec::new();
    for (index, node) in (0..).zip(nodes) {
        let mut reported = write_checkpoint(&dir.join(format!("disk-{index}")), 1, 10);
        let name = format!("part-{index}");
        std::fs::rename(reported.path.join("weights"), reported.path.join(&name)).unwrap();
        reported.files[0].path = name;
        reported.shard = Some(index);
        shards.push(ShardHolder {
            shard: CheckpointShard {
                index,
                count: nodes.len() as u32,
                record: verify_reported(reported).unwrap(),
            },
            node: format!("n{index}"),
            address: node.address.clone(),
        });
    }
    shards
}

fn target(dir: &Path) -> StoreLocation {
    std::fs::create_dir_all(dir.join("bucket")).unwrap();
    StoreLocation {
        url: StoreUrl::parse(&format!("{}/bucket/step-10", dir.display())).unwrap(),
        access: StoreAccess::site("ada"),
    }
}

fn upload(
    dir: &Path,
    node: &CheckpointCopier,
    shard: &CheckpointShard,
) -> Result<(), UploadFailure> {
    let order = UploadOrder {
        job: JOB,
        shard: shard.clone(),
        target: target(dir),
    };
    node.upload(&order, Box::new(|| Ok(None)), CancellationToken::new())
}

fn commit(dir: &Path, shards: u32) -> DurableCopy {
    let StoreLocation { url, access } = target(dir);
    let store = StoreClient::open(&url, &access.credentials().unwrap()).unwrap();
    let record = store.commit_checkpoint(&url, shards).unwrap();
    DurableCopy { record, access }
}

/// Resumes on the node `n0`. Returns the checkpoint's directory, or `None` if it is damaged.
fn resume_from(
    node: &CheckpointCopier,
    shards: &[ShardHolder],
    durable: Option<&DurableCopy>,
) -> Result<Option<PathBuf>, PrepareError> {
    let record = match shards.first() {
        Some(holder) => CheckpointRecord {
            manifest_sha256: "of all shards".to_owned(),
            ..holder.shard.record.clone()
        },
        None => durable.unwrap().record.clone(),
    };
    let source = ResumeSource {
        epoch: record.epoch,
        step: record.step,
        shards: shards.to_vec(),
        durable: durable.cloned(),
    };
    let launch = LaunchTask {
        key: crate::task::test_key(JOB.0),
        node_names: ["n0".to_owned()].into(),
        resume_from: [record].into(),
        stores: Some(Arc::new(TaskStores {
            resume_sources: vec![source],
            ..TaskStores::default()
        })),
        ..LaunchTask::default()
    };
    let (chosen, damaged) = node.choose_resume_checkpoint(&launch, None)?;
    assert_eq!(chosen.is_some(), damaged.is_empty());
    Ok(chosen.map(|record| record.path.into()))
}

fn assert_whole(dir: &Path) {
    for (name, content) in [
        ("part-0", "w10"),
        ("part-1", "w10"),
        ("shard-1/optimizer", "o"),
    ] {
        assert_eq!(std::fs::read_to_string(dir.join(name)).unwrap(), content);
    }
}

#[test]
fn shards_are_merged_once_per_node() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = start_nodes(dir.path(), ["n0", "n1"]);
    let mut shards = write_shards(dir.path(), &nodes);
    // A node needs no connection for its own shard.
    shards[0].address.clear();
    assert_whole(&resume_from(&nodes[0], &shards, None).unwrap().unwrap());

    std::fs::remove_dir_all(dir.path().join("disk-1")).unwrap();
    let merged = resume_from(&nodes[0], &shards, None).unwrap().unwrap();
    // The task keeps its files when the leader drops the copy.
    nodes[0].store.remove(shards[0].shard.record.key(JOB));
    assert_whole(&merged);

    assert_eq!(resume_from(&nodes[0], &shards, None), Ok(None));
    assert!(!dir.path().join("n0/7").exists(), "a partial copy was kept");
}

#[test]
fn store_replaces_lost_shard() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = start_nodes(dir.path(), ["n0", "n1"]);
    let shards = write_shards(dir.path(), &nodes);
    for (node, holder) in nodes.iter().zip(&shards) {
        upload(dir.path(), node, &holder.shard).unwrap();
    }
    let durable = commit(dir.path(), 2);
    std::fs::remove_dir_all(dir.path().join("disk-1")).unwrap();
    assert_whole(
        &resume_from(&nodes[0], &shards, Some(&durable))
            .unwrap()
            .unwrap(),
    );

    // The next task needs no download.
    std::fs::remove_dir_all(dir.path().join("bucket")).unwrap();
    assert_whole(
        &resume_from(&nodes[0], &[], Some(&durable))
            .unwrap()
            .unwrap(),
    );
}

#[test]
fn refused_key_and_full_disk_are_not_damage() {
    let dir = tempfile::tempdir().unwrap();
    let [node] = start_nodes(dir.path(), ["n0"]);
    let [record] = write_checkpoints(dir.path(), [10]);
    upload(
        dir.path(),
        &node,
        &CheckpointShard {
            index: 0,
            count: 1,
            record,
        },
    )
    .unwrap();
    let durable = commit(dir.path(), 1);

    let mut denied = durable.clone();
    denied.access.deny("the key has expired".to_owned());
    let error = resume_from(&node, &[], Some(&denied)).unwrap_err();
    assert!(matches!(error, PrepareError::StoreOutage { .. }), "{error}");

    let mut huge = durable.clone();
    huge.record.bytes = u64::MAX / 2;
    let error = resume_from(&node, &[], Some(&huge)).unwrap_err();
    assert!(error.to_string().contains("no room"), "{error}");

    std::fs::write(dir.path().join("bucket/step-10/weights"), "w11").unwrap();
    assert_eq!(resume_from(&node, &[], Some(&durable)), Ok(None));
    assert!(is_empty(&dir.path().join("n0")));
}

#[test]
fn copy_is_uploaded_when_original_is_damaged() {
    let dir = tempfile::tempdir().unwrap();
    let [n0, n1] = start_nodes(dir.path(), ["n0", "n1"]);
    let [record] = write_checkpoints(dir.path(), [10]);
    n1.fetch(&order_from("n0", &n0, &record)).unwrap();
    std::fs::write(Path::new(&record.path).join("weights"), "w11").unwrap();
    let whole = CheckpointShard {
        index: 0,
        count: 1,
        record,
    };
    assert!(upload(dir.path(), &n0, &whole).unwrap_err().is_local);
    upload(dir.path(), &n1, &whole).unwrap();
    assert_eq!(
        commit(dir.path(), 1).record.manifest_sha256,
        whole.record.manifest_sha256
    );
}

#[test]
fn merged_copy_stands_in_for_every_shard() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = start_nodes(dir.path(), ["n0", "n1"]);
    let mut shards = write_shards(dir.path(), &nodes);
    let order = CheckpointCopyOrder {
        job: JOB,
        record: shards[0].shard.record.clone(),
        holders: Vec::new(),
        shards: shards.clone(),
    };
    let copy = nodes[1].fetch(&order).unwrap();
    std::fs::remove_dir_all(dir.path().join("disk-0")).unwrap();
    assert_eq!(nodes[1].fetch(&order).as_ref(), Ok(&copy));

    for holder in &mut shards {
        holder.node = "n1".to_owned();
        holder.address.clone_from(&nodes[1].address);
        upload(dir.path(), &nodes[1], &holder.shard).unwrap();
    }
    assert_eq!(
        commit(dir.path(), 2).record.manifest_sha256,
        copy.manifest_sha256
    );
    assert_whole(&resume_from(&nodes[0], &shards, None).unwrap().unwrap());
}
