mod durable;

use std::path::Path;

use berth_agent_core::{DamagedCheckpoint, PrepareError};
use berth_agent_protocol::LaunchTask;
use berth_tls::CertAuthority;
use berth_types::{CertIdentity, CheckpointHolder, CheckpointRecord, Epoch, JobId, Rank, TaskKey};

use super::*;
use crate::checkpoint::files::tests::write_checkpoint;
use crate::checkpoint::files::{MANIFEST_FILE, verify_reported};

const JOB: JobId = JobId(7);

/// Starts a node's copier in its own subdirectory of `dir`.
fn start_node(dir: &Path, name: &str, tls: MasterDialler) -> Arc<CheckpointCopier> {
    let config = CopyConfig {
        listen: Some(SocketAddr::from(([127, 0, 0, 1], 0))),
        dir: dir.join(name),
        bandwidth: 1 << 40,
        reserve: 0,
    };
    let data_dir = config.dir.with_extension("agent");
    let (events, _) = EventSender::new();
    let cache = Arc::new(
        CacheStore::load(
            &data_dir,
            0,
            events.clone(),
            crate::retention::RetentionHandle::detached(),
        )
        .unwrap(),
    );
    let layout = DataLayout::new(data_dir);
    CheckpointCopier::start(&config, tls, "127.0.0.1", layout, cache, events).unwrap()
}

fn start_nodes<const N: usize>(dir: &Path, names: [&str; N]) -> [Arc<CheckpointCopier>; N] {
    names.map(|name| start_node(dir, name, MasterDialler::plain()))
}

fn holder(node: &str, copies: &CheckpointCopier, record: &CheckpointRecord) -> CheckpointHolder {
    CheckpointHolder {
        epoch: record.epoch,
        step: record.step,
        node: node.to_owned(),
        address: copies.address.clone(),
    }
}

fn order_from(
    node: &str,
    copies: &CheckpointCopier,
    record: &CheckpointRecord,
) -> CheckpointCopyOrder {
    CheckpointCopyOrder {
        job: JOB,
        record: record.clone(),
        holders: vec![holder(node, copies, record)],
        shards: Vec::new(),
    }
}

/// Chooses the checkpoint that a new attempt resumes from.
fn resume(
    copies: &CheckpointCopier,
    resume_from: &[CheckpointRecord],
    holders: &[CheckpointHolder],
) -> Result<(Option<CheckpointRecord>, Vec<DamagedCheckpoint>), PrepareError> {
    let launch = LaunchTask {
        key: TaskKey {
            job: JOB,
            epoch: Epoch(9),
            rank: Rank(0),
        },
        resume_from: resume_from.into(),
        holders: holders.into(),
        ..LaunchTask::default()
    };
    copies.choose_resume_checkpoint(&launch, None)
}

/// Writes checkpoints for these steps under `dir`, as a job would.
fn write_checkpoints<const N: usize>(dir: &Path, steps: [u64; N]) -> [CheckpointRecord; N] {
    steps.map(|step| verify_reported(write_checkpoint(&dir.join("job"), 1, step)).unwrap())
}

fn steps(damaged: &[DamagedCheckpoint]) -> Vec<u64> {
    damaged.iter().map(|d| d.step).collect()
}

fn is_empty(dir: &Path) -> bool {
    std::fs::read_dir(dir).unwrap().next().is_none()
}

#[test]
fn damaged_checkpoint_falls_back_to_previous_one() {
    let dir = tempfile::tempdir().unwrap();
    let copies = start_node(dir.path(), "n1", MasterDialler::plain());
    let records = write_checkpoints(dir.path(), [30, 20, 10]);
    let choose = || resume(&copies, &records, &[]).unwrap();
    let (chosen, _) = choose();
    assert_eq!(chosen.map(|r| r.step), Some(30));

    // Step 30 has a corrupt file, and step 20 loses its manifest.
    let epoch = dir.path().join("job/epoch-1");
    std::fs::write(epoch.join("step-30/weights"), b"w31").unwrap();
    std::fs::remove_file(epoch.join("step-20").join(MANIFEST_FILE)).unwrap();
    let (chosen, damaged) = choose();
    assert_eq!(chosen.map(|r| r.step), Some(10));
    assert_eq!(steps(&damaged), [30, 20]);
    let first = &damaged[0].reason;
    assert!(first.contains("has SHA-256"), "{first}");

    // Once step 10's manifest is altered too, nothing is left to resume from.
    let manifest = epoch.join("step-10").join(MANIFEST_FILE);
    let text = std::fs::read_to_string(&manifest).unwrap();
    std::fs::write(&manifest, text.replace("\"save_ms\":5", "\"save_ms\":6")).unwrap();
    let (chosen, damaged) = choose();
    assert_eq!((chosen, damaged.len()), (None, 3));
    let last = &damaged[2].reason;
    assert!(last.contains("changed"), "{last}");
}

#[test]
fn copy_survives_loss_of_original() {
    let dir = tempfile::tempdir().unwrap();
    let [n1, n2, n3] = start_nodes(dir.path(), ["n1", "n2", "n3"]);
    let records = write_checkpoints(dir.path(), [10]);
    let record = &records[0];
    n2.fetch(&order_from("n1", &n1, record)).unwrap();
    assert_eq!(n2.store.list(), [record.key(JOB)]);

    std::fs::remove_dir_all(dir.path().join("job")).unwrap();
    let (chosen, damaged) = resume(&n3, &records, &[holder("n2", &n2, record)]).unwrap();
    let chosen = chosen.unwrap();
    assert_eq!((chosen.step, steps(&damaged)), (10, Vec::new()));
    assert!(Path::new(&chosen.path).starts_with(dir.path().canonicalize().unwrap().join("n3")));
    let optimizer = Path::new(&chosen.path).join("shard-1/optimizer");
    assert_eq!(std::fs::read(optimizer).unwrap(), b"o");

    // The local copy now suffices, without any holder.
    let (chosen, _) = resume(&n3, &records, &[]).unwrap();
    assert!(chosen.is_some());

    // Removing the copy leaves no empty directories behind.
    n3.store.remove(record.key(JOB));
    assert!(n3.store.list().is_empty() && is_empty(&dir.path().join("n3")));
}

#[test]
fn damaged_copy_is_rejected_and_next_holder_is_tried() {
    let dir = tempfile::tempdir().unwrap();
    let [n1, n2, n3] = start_nodes(dir.path(), ["n1", "n2", "n3"]);
    let records = write_checkpoints(dir.path(), [20, 10]);
    for record in &records {
        n2.fetch(&order_from("n1", &n1, record)).unwrap();
    }
    let corrupt = |path: &Path| std::fs::write(path.join("weights"), b"w21").unwrap();

    // The original is damaged, the copy is not.
    corrupt(Path::new(&records[0].path));
    let both = [
        holder("n1", &n1, &records[0]),
        holder("n2", &n2, &records[0]),
    ];
    let (chosen, damaged) = resume(&n3, &records, &both).unwrap();
    assert_eq!((chosen.unwrap().step, steps(&damaged)), (20, Vec::new()));

    // Damage both copies as well.
    corrupt(&n2.store.path(records[0].key(JOB)));
    corrupt(&n3.store.path(records[0].key(JOB)));
    let (chosen, damaged) = resume(&n3, &records, &both).unwrap();
    assert_eq!((chosen.unwrap().step, steps(&damaged)), (10, vec![20]));
    let reason = &damaged[0].reason;
    assert!(
        reason.contains("node n2: file `weights` has SHA-256"),
        "{reason}"
    );
    assert!(is_empty(&dir.path().join("n3")), "a damaged copy was kept");
}

#[test]
fn unreachable_holder_does_not_cause_fallback() {
    let dir = tempfile::tempdir().unwrap();
    let [n1, n2] = start_nodes(dir.path(), ["n1", "n2"]);
    let records = write_checkpoints(dir.path(), [20, 10]);
    let mut unreachable = holder("n1", &n1, &records[0]);
    // A port that was free a moment ago.
    let free = TcpListener::bind("127.0.0.1:0")
        .unwrap()
        .local_addr()
        .unwrap();
    unreachable.address = free.to_string();
    std::fs::remove_dir_all(&records[0].path).unwrap();
    let error = resume(&n2, &records, &[unreachable]).unwrap_err();
    assert!(matches!(error, PrepareError::Fetch { step: 20, .. }) && error.is_node_fault());
    assert!(is_empty(&dir.path().join("n2")));

    // A reachable holder that lacks the checkpoint does cause a fallback.
    let (chosen, damaged) = resume(&n2, &records, &[holder("n1", &n1, &records[0])]).unwrap();
    assert_eq!((chosen.unwrap().step, steps(&damaged)), (10, vec![20]));
}

#[test]
fn fetch_requires_manifest_hash() {
    let dir = tempfile::tempdir().unwrap();
    let [n1, n2] = start_nodes(dir.path(), ["n1", "n2"]);
    let [mut record] = write_checkpoints(dir.path(), [10]);
    record.manifest_sha256 = "0".repeat(64);
    let error = n2.fetch(&order_from("n1", &n1, &record)).unwrap_err();
    let expected = "node n1: this node does not have the checkpoint";
    assert_eq!(error, FetchError::Lost(expected.to_owned()));
}

#[test]
fn full_disk_refuses_copy() {
    let dir = tempfile::tempdir().unwrap();
    let [n1, n2] = start_nodes(dir.path(), ["n1", "n2"]);
    let [mut record] = write_checkpoints(dir.path(), [10]);
    record.bytes = u64::MAX / 2;
    let error = n2.fetch(&order_from("n1", &n1, &record)).unwrap_err();
    assert!(
        matches!(&error, FetchError::Transient(reason) if reason.contains("no room")),
        "{error:?}"
    );
}

#[test]
fn unfinished_download_is_deleted_on_open() {
    let dir = tempfile::tempdir().unwrap();
    let open = || CopyDirectory::open(dir.path().join("copies"), 0).unwrap();
    let key = CheckpointKey {
        job: JOB,
        epoch: Epoch(1),
        step: 10,
    };
    let part = open().begin(key).unwrap();
    std::fs::write(part.join("weights"), b"w").unwrap();
    assert!(open().list().is_empty() && !part.exists());
}

#[test]
fn nodes_authenticate_each_other() {
    let dir = tempfile::tempdir().unwrap();
    let now = berth_tls::now_ms();
    let authority = CertAuthority::generate(now).unwrap();
    let dialler_for = |role, name: &str| {
        let tls = dir.path().join(format!("tls-{name}"));
        let identity = CertIdentity::new(role, name.to_owned()).unwrap();
        let signed = authority.issue(&identity, now, 60_000).unwrap();
        berth_tls::save_identity(&tls, &authority, &signed).unwrap();
        MasterDialler::from_dir(&tls).unwrap()
    };
    let n1 = start_node(dir.path(), "n1", dialler_for(AccessRole::Node, "n1"));
    let [record] = write_checkpoints(dir.path(), [10]);
    let order = |holder_name: &str| order_from(holder_name, &n1, &record);
    let n2 = start_node(dir.path(), "n2", dialler_for(AccessRole::Node, "n2"));
    n2.fetch(&order("n1")).unwrap();
    n2.store.remove(record.key(JOB));

    let assert_refused = |copies: &CheckpointCopier, holder_name: &str, expected: &str| {
        let error = copies.fetch(&order(holder_name)).unwrap_err();
        assert!(
            matches!(&error, FetchError::Transient(reason) if reason.contains(expected)),
            "{error:?}"
        );
    };
    // The server must be the node that the order names.
    assert_refused(&n2, "n3", "not node n3");
    // The client must be a node: a user is refused, and so is plaintext. Any error message will do.
    let ada = start_node(dir.path(), "ada", dialler_for(AccessRole::Submitter, "ada"));
    assert_refused(&ada, "n1", "");
    assert_refused(
        &start_node(dir.path(), "plain", MasterDialler::plain()),
        "n1",
        "",
    );

    // A revocation affects only the node that it names, up to the given serial number. These certificates have 0.
    let node = |name| CertIdentity::new(AccessRole::Node, name).unwrap();
    n1.acceptor().revoke([(node("n3"), 9)].into());
    n2.fetch(&order("n1")).unwrap();
    n2.store.remove(record.key(JOB));
    n1.acceptor().revoke([(node("n2"), 0)].into());
    assert_refused(&n2, "n1", "");
}
