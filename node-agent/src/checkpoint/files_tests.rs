use super::*;

fn write_file(dir: &Path, name: &str, content: &[u8]) -> CheckpointFile {
    let path = dir.join(name);
    std::fs::create_dir_all(path.parent().unwrap()).unwrap();
    std::fs::write(path, content).unwrap();
    CheckpointFile {
        path: name.into(),
        bytes: content.len() as u64,
        sha256: hex(&Sha256::digest(content)),
    }
}

/// Writes a checkpoint's files, and returns the report that its task would send.
pub(crate) fn write_checkpoint(base: &Path, epoch: u32, step: u64) -> ReportedCheckpoint {
    let base = base.join(format!("epoch-{epoch}"));
    let path = base.join(format!("step-{step}"));
    std::fs::create_dir_all(&path).unwrap();
    let files = vec![
        write_file(&path, "weights", format!("w{step}").as_bytes()),
        write_file(&path, "shard-1/optimizer", b"o"),
    ];
    ReportedCheckpoint {
        job: JobId(7),
        epoch: Epoch(epoch),
        step,
        base,
        path,
        files,
        save_ms: 5,
        shard: None,
    }
}

#[test]
fn valid_checkpoint_verifies_again_later() {
    let dir = tempfile::tempdir().unwrap();
    let record = verify_reported(write_checkpoint(dir.path(), 1, 100)).unwrap();
    // The files hold "w100" and "o": 5 bytes.
    assert_eq!((record.step, record.bytes), (100, 5));
    verify_recorded(&record).unwrap();
    // The same report again gives the same record.
    let again = verify_reported(write_checkpoint(dir.path(), 1, 100)).unwrap();
    assert_eq!(again, record);
}

#[test]
fn invalid_reports_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    type Corruption = fn(&mut ReportedCheckpoint);
    // Columns: a part of the expected error, and how the report is corrupted.
    let cases: [(&str, Corruption); 9] = [
        ("bytes, not 3", |r| r.files[0].bytes = 3),
        ("has SHA-256", |r| r.files[0].sha256 = "00".into()),
        ("No such file", |r| r.files[0].path = "absent".into()),
        ("is not relative", |r| {
            r.files[0].path = "../step-1/weights".into()
        }),
        ("is not relative", |r| {
            r.files[0].path = "/etc/passwd".into()
        }),
        ("listed twice", |r| r.files.push(r.files[0].clone())),
        ("0 files", |r| r.files.clear()),
        ("is not inside", |r| r.path = r.base.clone()),
        ("is not inside", |r| {
            r.path = r.base.parent().unwrap().join("epoch-2")
        }),
    ];
    std::fs::create_dir_all(dir.path().join("epoch-2")).unwrap();
    for (expected, corrupt) in cases {
        let mut reported = write_checkpoint(dir.path(), 1, 1);
        corrupt(&mut reported);
        let message = verify_reported(reported).unwrap_err().to_string();
        assert!(message.contains(expected), "{expected} not in {message}");
    }
}

#[test]
fn symlink_out_of_checkpoint_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let secret = dir.path().join("secret");
    std::fs::write(&secret, b"s").unwrap();
    let mut linked = write_checkpoint(dir.path(), 1, 2);
    std::os::unix::fs::symlink(&secret, linked.path.join("link")).unwrap();
    linked.files = vec![CheckpointFile {
        path: "link".into(),
        bytes: 1,
        sha256: hex(&Sha256::digest(b"s")),
    }];
    assert!(matches!(
        verify_reported(linked),
        Err(CheckpointError::InvalidPath(_))
    ));
}

#[test]
fn pruning_spans_epochs_and_spares_later_checkpoints() {
    let dir = tempfile::tempdir().unwrap();
    for (epoch, step) in [(1, 10), (1, 20), (2, 15), (2, 25), (2, 35)] {
        let mut reported = write_checkpoint(dir.path(), epoch, step);
        reported.shard = [20, 25].contains(&step).then_some(3);
        verify_reported(reported).unwrap();
    }
    let unverified = write_checkpoint(dir.path(), 1, 5);
    let exists = |epoch: u32, step: u64| {
        dir.path()
            .join(format!("epoch-{epoch}/step-{step}"))
            .exists()
    };
    let base = dir.path().join("epoch-2");
    let step_25 = |job| CheckpointKey {
        job,
        epoch: Epoch(2),
        step: 25,
    };
    let keep_two_up_to_step_25 = |job| {
        prune(&PruneOrder {
            earlier: Vec::new(),
            recorded: step_25(job),
            checkpoint_dir: base.display().to_string(),
            keep: 2,
            pinned: None,
            incomplete: Vec::new(),
        })
    };
    assert_eq!(keep_two_up_to_step_25(JobId(8)), 0, "pruned another job");
    assert_eq!(keep_two_up_to_step_25(JobId(7)), 2);
    assert!(!exists(1, 10) && !exists(1, 20));
    assert!(exists(2, 15) && exists(2, 25) && exists(2, 35));
    assert!(unverified.path.exists());

    discard(&base, step_25(JobId(7)));
    assert!(exists(2, 15) && !exists(2, 25) && exists(2, 35));
}
