use std::net::SocketAddr;
use std::path::Path;

use berth_tls::Authority;
use berth_types::{CheckpointHolder, Epoch, Identity, JobId, LostNodeRule, Rank, Role, TaskKey};

use super::*;
use crate::checkpoint::files::tests::save;
use crate::checkpoint::files::{MANIFEST, verify};

const JOB: JobId = JobId(7);

/// A node's copies below a directory of its own.
fn node(dir: &Path, name: &str, tls: Dialler) -> Arc<Copies> {
    let keys = CopyKeys {
        listen: Some(SocketAddr::from(([127, 0, 0, 1], 0))),
        dir: dir.join(name),
        bandwidth: 1 << 40,
        reserve: 0,
    };
    let own = keys.dir.with_extension("agent");
    let items = Arc::new(Items::load(&own, 0, EventSender::new().0).unwrap());
    Copies::start(
        &keys,
        tls,
        "127.0.0.1",
        (Layout::new(own), items),
        EventSender::new().0,
    )
    .unwrap()
}

fn holder(node: &str, copies: &Copies, record: &CheckpointRecord) -> CheckpointHolder {
    CheckpointHolder {
        epoch: record.epoch,
        step: record.step,
        node: node.to_owned(),
        address: copies.address.clone(),
    }
}

fn launch(resume_from: &[CheckpointRecord], holders: Vec<CheckpointHolder>) -> LaunchTask {
    LaunchTask {
        key: TaskKey {
            job: JOB,
            epoch: Epoch(9),
            rank: Rank(0),
        },
        job_name: String::new(),
        user: String::new(),
        command: Default::default(),
        env: Default::default(),
        work_dir: String::new(),
        gpus: Vec::new(),
        millicpu: 0,
        mem_bytes: 0,
        world_size: 1,
        local_rank: 0,
        local_world_size: 1,
        node_rank: 0,
        node_names: Default::default(),
        master_addr: String::new(),
        master_port: 0,
        checkpoint_dir: String::new(),
        checkpoint_keep: 3,
        resume_from: resume_from.into(),
        holders: holders.into(),
        restart_count: 0,
        lost_node: LostNodeRule::Restart,
        grace_ms: 0,
        ..LaunchTask::default()
    }
}

/// Checkpoints at these steps, as a job wrote them below `dir`.
fn written<const N: usize>(dir: &Path, steps: [u64; N]) -> [CheckpointRecord; N] {
    steps.map(|step| verify(save(&dir.join("job"), 1, step)).unwrap())
}

fn steps(damaged: &[DamagedCheckpoint]) -> Vec<u64> {
    damaged.iter().map(|d| d.step).collect()
}

/// Nothing of a copy that failed is left.
fn is_empty(dir: &Path) -> bool {
    std::fs::read_dir(dir).unwrap().next().is_none()
}

#[test]
fn a_damaged_newest_falls_back_to_the_one_before() {
    let dir = tempfile::tempdir().unwrap();
    let copies = node(dir.path(), "n1", Dialler::plain());
    let records = written(dir.path(), [30, 20, 10]);
    let choose = || copies.choose(&launch(&records, Vec::new()), None).unwrap();
    assert_eq!(choose().0.map(|r| r.step), Some(30));
    let epoch = dir.path().join("job/epoch-1");
    std::fs::write(epoch.join("step-30/weights"), b"w31").unwrap();
    std::fs::remove_file(epoch.join("step-20").join(MANIFEST)).unwrap();
    let (chosen, damaged) = choose();
    assert_eq!(chosen.map(|r| r.step), Some(10));
    assert_eq!(steps(&damaged), [30, 20]);
    let first = &damaged[0].reason;
    assert!(first.contains("has SHA-256"), "{first}");
    let manifest = epoch.join("step-10").join(MANIFEST);
    let text = std::fs::read_to_string(&manifest).unwrap();
    std::fs::write(&manifest, text.replace("\"save_ms\":5", "\"save_ms\":6")).unwrap();
    let (chosen, damaged) = choose();
    assert_eq!((chosen, damaged.len()), (None, 3));
    let last = &damaged[2].reason;
    assert!(last.contains("changed"), "{last}");
}

#[test]
fn a_copy_outlives_the_disk_that_it_is_from() {
    let dir = tempfile::tempdir().unwrap();
    let [n1, n2, n3] = ["n1", "n2", "n3"].map(|name| node(dir.path(), name, Dialler::plain()));
    let [record] = written(dir.path(), [10]);
    let order = |from: &str, copies: &Copies| CopyOrder {
        job: JOB,
        record: record.clone(),
        holders: vec![holder(from, copies, &record)],
    };
    n2.fetch(&order("n1", &n1), false).unwrap();
    assert_eq!(n2.store.list(), [record.key(JOB)]);
    std::fs::remove_dir_all(dir.path().join("job")).unwrap();
    let from_n2 = order("n2", &n2).holders;
    let (chosen, damaged) = n3
        .choose(&launch(std::slice::from_ref(&record), from_n2), None)
        .unwrap();
    let chosen = chosen.unwrap();
    assert_eq!((chosen.step, steps(&damaged)), (10, Vec::new()));
    assert!(Path::new(&chosen.path).starts_with(dir.path().canonicalize().unwrap().join("n3")));
    let optimizer = Path::new(&chosen.path).join("shard-1/optimizer");
    assert_eq!(std::fs::read(optimizer).unwrap(), b"o");
    // Nobody needs to be asked again.
    assert!(
        n3.choose(&launch(std::slice::from_ref(&record), Vec::new()), None)
            .unwrap()
            .0
            .is_some()
    );
    n3.store.remove(record.key(JOB));
    assert!(n3.store.list().is_empty() && is_empty(&dir.path().join("n3")));
}

#[test]
fn a_damaged_copy_is_refused_and_another_is_taken() {
    let dir = tempfile::tempdir().unwrap();
    let [n1, n2, n3] = ["n1", "n2", "n3"].map(|name| node(dir.path(), name, Dialler::plain()));
    let records = written(dir.path(), [20, 10]);
    let from = |name: &str, copies: &Copies, record| holder(name, copies, record);
    for record in &records {
        let holders = vec![from("n1", &n1, record)];
        let record = record.clone();
        n2.fetch(
            &CopyOrder {
                job: JOB,
                record,
                holders,
            },
            false,
        )
        .unwrap();
    }
    let spoil = |path: &Path| std::fs::write(path.join("weights"), b"w21").unwrap();
    // The original is damaged, the copy is not.
    spoil(Path::new(&records[0].path));
    let both = vec![from("n1", &n1, &records[0]), from("n2", &n2, &records[0])];
    let chosen = n3.choose(&launch(&records, both.clone()), None).unwrap();
    assert_eq!((chosen.0.unwrap().step, steps(&chosen.1)), (20, Vec::new()));
    // Now both are, and so is the one that was fetched.
    spoil(&n2.store.path(records[0].key(JOB)));
    spoil(&n3.store.path(records[0].key(JOB)));
    let (chosen, damaged) = n3.choose(&launch(&records, both), None).unwrap();
    assert_eq!((chosen.unwrap().step, steps(&damaged)), (10, vec![20]));
    let reason = &damaged[0].reason;
    assert!(
        reason.contains("node n2: file `weights` has SHA-256"),
        "{reason}"
    );
    assert!(is_empty(&dir.path().join("n3")), "a damaged copy was kept");
}

#[test]
fn what_cannot_be_fetched_now_is_not_given_up() {
    let dir = tempfile::tempdir().unwrap();
    let [n1, n2] = ["n1", "n2"].map(|name| node(dir.path(), name, Dialler::plain()));
    let records = written(dir.path(), [20, 10]);
    let mut away = holder("n1", &n1, &records[0]);
    // A port that was free a moment ago.
    let free = TcpListener::bind("127.0.0.1:0")
        .unwrap()
        .local_addr()
        .unwrap();
    away.address = free.to_string();
    std::fs::remove_dir_all(&records[0].path).unwrap();
    let fault = n2.choose(&launch(&records, vec![away]), None).unwrap_err();
    assert!(matches!(fault, PrepareFault::Fetch { step: 20, .. }) && fault.node_fault());
    assert!(is_empty(&dir.path().join("n2")));
    // Who answers and has nothing is another matter.
    let holders = vec![holder("n1", &n1, &records[0])];
    let (chosen, damaged) = n2.choose(&launch(&records, holders), None).unwrap();
    assert_eq!((chosen.unwrap().step, steps(&damaged)), (10, vec![20]));
}

#[test]
fn only_who_knows_the_manifest_reads() {
    let dir = tempfile::tempdir().unwrap();
    let [n1, n2] = ["n1", "n2"].map(|name| node(dir.path(), name, Dialler::plain()));
    let [mut record] = written(dir.path(), [10]);
    record.manifest_sha256 = "0".repeat(64);
    let holders = vec![holder("n1", &n1, &record)];
    let order = CopyOrder {
        job: JOB,
        record,
        holders,
    };
    let trouble = n2.fetch(&order, false).unwrap_err();
    let expected = "node n1: this node does not have the checkpoint";
    assert_eq!(trouble, Trouble::Gone(expected.to_owned()));
}

#[test]
fn a_full_disk_takes_no_copy() {
    let dir = tempfile::tempdir().unwrap();
    let [n1, n2] = ["n1", "n2"].map(|name| node(dir.path(), name, Dialler::plain()));
    let [mut record] = written(dir.path(), [10]);
    record.bytes = u64::MAX / 2;
    let holders = vec![holder("n1", &n1, &record)];
    let order = CopyOrder {
        job: JOB,
        record,
        holders,
    };
    let trouble = n2.fetch(&order, false).unwrap_err();
    assert!(
        matches!(&trouble, Trouble::NotNow(why) if why.contains("no room")),
        "{trouble:?}"
    );
}

#[test]
fn what_was_on_its_way_is_deleted_at_the_start() {
    let dir = tempfile::tempdir().unwrap();
    let open = || Store::open(dir.path().join("copies"), 0).unwrap();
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
fn nodes_show_each_other_their_certificates() {
    let dir = tempfile::tempdir().unwrap();
    let now = berth_tls::now_ms();
    let authority = Authority::generate(now).unwrap();
    let certified = |role, name: &str| {
        let tls = dir.path().join(format!("tls-{name}"));
        let identity = Identity::new(role, name.to_owned()).unwrap();
        let signed = authority.issue(&identity, now, 60_000).unwrap();
        berth_tls::save_identity(&tls, &authority, &signed).unwrap();
        Dialler::from_dir(&tls).unwrap()
    };
    let n1 = node(dir.path(), "n1", certified(Role::Node, "n1"));
    let [record] = written(dir.path(), [10]);
    let order = |named: &str| CopyOrder {
        job: JOB,
        record: record.clone(),
        holders: vec![holder(named, &n1, &record)],
    };
    let n2 = node(dir.path(), "n2", certified(Role::Node, "n2"));
    n2.fetch(&order("n1"), false).unwrap();
    n2.store.remove(record.key(JOB));
    let refused = |copies: &Copies, named: &str, expected: &str| {
        let trouble = copies.fetch(&order(named), false).unwrap_err();
        assert!(
            matches!(&trouble, Trouble::NotNow(why) if why.contains(expected)),
            "{trouble:?}"
        );
    };
    refused(&n2, "n3", "not node n3");
    let ada = node(dir.path(), "ada", certified(Role::Submitter, "ada"));
    refused(&ada, "n1", "");
    refused(&node(dir.path(), "plain", Dialler::plain()), "n1", "");
    let node = |name| Identity::new(Role::Node, name).unwrap();
    n1.acceptor().revoke([(node("n3"), 9)].into());
    n2.fetch(&order("n1"), false).unwrap();
    n2.store.remove(record.key(JOB));
    n1.acceptor().revoke([(node("n2"), 0)].into());
    refused(&n2, "n1", "");
}
