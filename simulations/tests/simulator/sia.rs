//! Tests loading Sia's workloads and scaling profiles, including error messages.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_planner::goodput::GradientNoise;
use berth_sim::load::ClusterLimits;
use berth_sim::load::sia::{SiaOptions, read};
use berth_sim::load::sia_profiles::{self, Applications, GPU_TYPES};
use berth_world::workload_sim::adaptive::TrainingApplication;

use crate::support::{assert_contains, assert_starts_with, corrupt, memory_source};

const HEADER: &str = "name,time,application,num_replicas,batch_size\n";

fn applications() -> Applications {
    let noise = GradientNoise {
        squared_norm: 1.0,
        variance: 1.0,
    };
    let application = TrainingApplication {
        name: "cifar10".to_owned(),
        epoch_ends: vec![1.0],
        noise: vec![(128, vec![noise]), (4096, vec![noise])],
        slowdown: 1.0,
        ..TrainingApplication::default()
    };
    BTreeMap::from([("cifar10".to_owned(), Arc::new(application))])
}

/// Returns each job's key, and its minimum and maximum worker count.
fn load(rows: &str, options: &SiaOptions) -> Result<Vec<(String, u32, u32)>, String> {
    let source = memory_source("workload.csv", format!("{HEADER}{rows}"));
    let limits = ClusterLimits::unlimited();
    let loaded = read(source, &applications(), &limits, options);
    let trace = loaded.map_err(|error| error.to_string())?.trace;
    let sizes = trace.jobs.iter().map(|job| {
        let group = &job.spec.groups[0];
        (job.key.clone(), group.min_workers, group.max_workers)
    });
    Ok(sizes.collect())
}

/// Builds a minimal profile archive, passing each table through `change`.
fn archive(change: impl Fn(&str, Vec<u8>) -> Vec<u8>) -> Vec<u8> {
    // The validation table must cover at least the ten epochs of the application `ncf`.
    let epochs = "0.5,1.0,2.0\n".repeat(15);
    let tables = [
        (
            "ncf/placements-aws.csv",
            "placement,local_bsz,step_time,sync_time\n1,32,0.2,0.0\n12,32,0.3,0.1\n".to_owned(),
        ),
        (
            "ncf/scalability-aws.csv",
            "num_nodes,num_replicas,local_bsz,step_time,sync_time\n2,4,32,0.4,0.2\n".to_owned(),
        ),
        (
            "ncf/validation-32.csv",
            format!("progress,grad_sqr,grad_var\n{epochs}"),
        ),
    ];
    let mut archive = tar::Builder::new(Vec::new());
    for (name, text) in tables {
        let contents = change(name, text.into_bytes());
        let mut header = tar::Header::new_gnu();
        header.set_size(contents.len() as u64);
        let added = archive.append_data(&mut header, name, contents.as_slice());
        added.expect("memory is writable");
    }
    archive.into_inner().expect("memory is writable")
}

fn read_archive(bytes: &[u8]) -> Result<Applications, String> {
    let folder = tempfile::tempdir().expect("a scratch folder");
    let path = folder.path().join("profiles.tar");
    std::fs::write(&path, bytes).expect("the folder is writable");
    sia_profiles::read(&path, &GPU_TYPES).map_err(|error| error.to_string())
}

#[test]
fn profile_archive_loads() {
    let loaded = read_archive(&archive(|_, table| table)).unwrap();
    let profiles = &loaded["ncf"].profiles;
    assert_eq!(profiles.len(), 1);
    // Sia's files call the T4 nodes `aws`.
    assert_eq!(&*profiles[0].gpu_model, "t4");
}

#[test]
fn non_archive_is_rejected() {
    let error = read_archive(b"a,b\n1,2\n").unwrap_err();
    assert!(error.contains("no tar archive"), "{error}");
}

proptest::proptest! {
    #[test]
    fn profile_reader_never_panics(bytes: Vec<u8>, start in 0usize..120, target in 0usize..3) {
        let names = ["placements", "scalability", "validation"];
        let mutated = archive(|name, table| {
            if name.contains(names[target]) { corrupt(&table, start, &bytes) } else { table }
        });
        let _ = read_archive(&mutated);

        // Corrupt the archive itself. The factor spreads `start` over its greater length.
        let mut corrupted = archive(|_, table| table);
        let start = (start * 37).min(corrupted.len());
        let end = (start + bytes.len()).min(corrupted.len());
        corrupted.splice(start..end, bytes);
        let _ = read_archive(&corrupted);
    }

    #[test]
    fn workload_loader_never_panics(bytes: Vec<u8>, start in 0usize..100) {
        let valid = format!("{HEADER}a,1,cifar10,8,512\n");
        for input in [corrupt(valid.as_bytes(), start, &bytes), bytes] {
            let source = memory_source("workload.csv", input);
            let _ = read(source, &applications(), &ClusterLimits::unlimited(), &SiaOptions::default());
        }
    }
}

#[test]
fn jobs_are_elastic_unless_the_policy_cannot_resize() {
    let row = "cifar10-0,107,cifar10,8,512\n";
    let name = || "cifar10-0".to_owned();
    // The row asks for 8 workers, which only a rigid job keeps.
    assert_eq!(load(row, &SiaOptions::default()), Ok(vec![(name(), 1, 64)]));
    assert_eq!(load(row, &SiaOptions::rigid()), Ok(vec![(name(), 8, 8)]));
}

#[test]
fn errors_report_their_location() {
    for (row, location, hint) in [
        (
            "a,1,cifar11,8,512\n",
            "workload.csv:2: column `application`",
            "the nearest is `cifar10`",
        ),
        (
            "a,1,cifar10,8,5120\n",
            "workload.csv:2: column `batch_size`",
            "from 128 to 4096",
        ),
        (
            "a,-1,cifar10,8,512\n",
            "workload.csv:2: column `time`",
            "0 or more",
        ),
        (
            "a,1,cifar10,8.5,512\n",
            "workload.csv:2: column `num_replicas`",
            "whole number",
        ),
        (
            "a,1,cifar10,8,512\na,2,cifar10,8,512\n",
            "workload.csv:3",
            "drop or rename",
        ),
        ("a,1,cifar10\n", "workload.csv:2", "ends before column"),
    ] {
        let error = load(row, &SiaOptions::default()).expect_err(row);
        assert_starts_with(&error, location);
        assert_contains(&error, hint);
    }
}

#[test]
fn corrupt_archive_error_names_the_file() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("profiles.tar.gz");
    // A truncated gzip stream, plain text, and an empty file.
    for contents in [&b"\x1f\x8b\x08\x00cut"[..], b"no tar at all", b""] {
        std::fs::write(&path, contents).unwrap();
        let error = sia_profiles::read(&path, &GPU_TYPES).unwrap_err();
        assert_contains(&error, "profiles.tar.gz");
    }
}
