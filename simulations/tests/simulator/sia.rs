//! Tests loading Sia's workloads and scaling profiles, including error messages.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_planner::goodput::GradientNoise;
use berth_sim::input::InputSource;
use berth_sim::load::ClusterLimits;
use berth_sim::load::sia::{SiaOptions, read};
use berth_sim::load::sia_profiles::{self, Applications, GPU_TYPES};
use berth_world::workload_sim::adaptive::TrainingApplication;

fn applications() -> Applications {
    let noise = GradientNoise {
        squared_norm: 1.0,
        variance: 1.0,
    };
    let application = TrainingApplication {
        name: "cifar10".to_owned(),
        epochs: vec![1.0],
        noise: vec![(128, vec![noise]), (4096, vec![noise])],
        slowdown: 1.0,
        ..TrainingApplication::default()
    };
    BTreeMap::from([("cifar10".to_owned(), Arc::new(application))])
}

fn load(rows: &str, options: &SiaOptions) -> Result<Vec<(String, u32, u32)>, String> {
    let text = format!("name,time,application,num_replicas,batch_size\n{rows}");
    let source = InputSource::from_bytes("workload.csv", text).expect("memory can be read");
    let loaded = read(
        source,
        &applications(),
        &ClusterLimits::unlimited(),
        options,
    );
    let trace = loaded.map_err(|error| error.to_string())?.trace;
    let sizes = trace.jobs.iter().map(|job| {
        let group = &job.spec.groups[0];
        (job.key.clone(), group.min_workers, group.max_workers)
    });
    Ok(sizes.collect())
}

/// Builds a minimal profile archive, passing each table through `change`.
fn archive(change: impl Fn(&str, Vec<u8>) -> Vec<u8>) -> Vec<u8> {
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
        added.expect("it is memory");
    }
    archive.into_inner().expect("it is memory")
}

fn read_archive(bytes: &[u8]) -> Result<Applications, String> {
    let folder = tempfile::tempdir().expect("a scratch folder");
    let path = folder.path().join("profiles.tar");
    std::fs::write(&path, bytes).expect("it can be written");
    sia_profiles::read(&path, &GPU_TYPES).map_err(|error| error.to_string())
}

#[test]
fn profile_archive_loads() {
    let loaded = read_archive(&archive(|_, table| table)).expect("it is whole");
    let models: Vec<&str> = loaded["ncf"]
        .profiles
        .iter()
        .map(|p| &*p.gpu_model)
        .collect();
    assert_eq!(models, ["t4"]);
}

#[test]
fn non_archive_is_rejected() {
    let error = read_archive(b"a,b\n1,2\n").expect_err("it is a table");
    assert!(error.contains("no tar archive"), "{error}");
}

proptest::proptest! {
    #[test]
    fn profile_reader_never_panics(bytes: Vec<u8>, start in 0usize..120, target in 0usize..3) {
        let names = ["placements", "scalability", "validation"];
        let mutated = archive(|name, mut table| {
            if name.contains(names[target]) {
                let start = start.min(table.len());
                let end = (start + bytes.len() / 2).min(table.len());
                table.splice(start..end, bytes.iter().copied());
            }
            table
        });
        let _ = read_archive(&mutated);
        let mut corrupted = archive(|_, table| table);
        let start = (start * 37).min(corrupted.len());
        let end = (start + bytes.len()).min(corrupted.len());
        corrupted.splice(start..end, bytes);
        let _ = read_archive(&corrupted);
    }

    #[test]
    fn workload_loader_never_panics(bytes: Vec<u8>, start in 0usize..100) {
        let mut mutated = b"name,time,application,num_replicas,batch_size\na,1,cifar10,8,512\n".to_vec();
        let start = start.min(mutated.len());
        let end = (start + bytes.len() / 2).min(mutated.len());
        mutated.splice(start..end, bytes.iter().copied());
        for bytes in [mutated, bytes] {
            let source = InputSource::from_bytes("workload.csv", bytes).expect("memory can be read");
            let _ = read(source, &applications(), &ClusterLimits::unlimited(), &SiaOptions::default());
        }
    }
}

#[test]
fn jobs_are_elastic_unless_the_policy_cannot_resize() {
    let row = "cifar10-0,107,cifar10,8,512\n";
    let name = || "cifar10-0".to_owned();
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
        assert!(
            error.starts_with(location) && error.contains(hint),
            "{error}"
        );
    }
}

#[test]
fn corrupt_archive_error_names_the_file() {
    let folder = tempfile::tempdir().expect("a scratch folder");
    let path = folder.path().join("profiles.tar.gz");
    for contents in [&b"\x1f\x8b\x08\x00cut"[..], b"no tar at all", b""] {
        std::fs::write(&path, contents).expect("it can be written");
        let error = sia_profiles::read(&path, &GPU_TYPES).expect_err("nothing in it");
        assert!(error.to_string().contains("profiles.tar.gz"), "{error}");
    }
}
