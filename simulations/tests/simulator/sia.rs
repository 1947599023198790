//! Sia's workloads: what they become, and what is told of one that is wrong.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_planner::goodput::GradientNoise;
use berth_sim::input::Source;
use berth_sim::load::Limits;
use berth_sim::load::sia::{Reading, read};
use berth_sim::load::sia_profiles::{self, Applications, GPU_TYPES};
use berth_world::workload_sim::adaptive::Application;

fn applications() -> Applications {
    let noise = GradientNoise {
        squared_norm: 1.0,
        variance: 1.0,
    };
    let application = Application {
        name: "cifar10".to_owned(),
        epochs: vec![1.0],
        noise: vec![(128, vec![noise]), (4096, vec![noise])],
        slowdown: 1.0,
        ..Application::default()
    };
    BTreeMap::from([("cifar10".to_owned(), Arc::new(application))])
}

fn load(rows: &str, reading: &Reading) -> Result<Vec<(String, u32, u32)>, String> {
    let text = format!("name,time,application,num_replicas,batch_size\n{rows}");
    let source = Source::memory("workload.csv", text).expect("memory can be read");
    let loaded = read(source, &applications(), &Limits::none(), reading);
    let trace = loaded.map_err(|error| error.to_string())?.trace;
    let sizes = trace.jobs.iter().map(|job| {
        let group = &job.spec.groups[0];
        (job.key.clone(), group.min_workers, group.max_workers)
    });
    Ok(sizes.collect())
}

/// An archive with the smallest application that is read, and one of its tables changed.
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
fn an_archive_of_profiles_is_read() {
    let read = read_archive(&archive(|_, table| table)).expect("it is whole");
    let models: Vec<&str> = read["ncf"].profiles.iter().map(|p| &*p.gpu_model).collect();
    assert_eq!(models, ["t4"]);
}

#[test]
fn a_file_that_is_no_archive_of_profiles_is_told_as_such() {
    let error = read_archive(b"a,b\n1,2\n").expect_err("it is a table");
    assert!(error.contains("no tar archive"), "{error}");
}

proptest::proptest! {
    #[test]
    fn no_bytes_make_the_reader_of_profiles_panic(bytes: Vec<u8>, at in 0usize..120, which in 0usize..3) {
        let names = ["placements", "scalability", "validation"];
        let mixed = archive(|name, mut table| {
            if name.contains(names[which]) {
                let at = at.min(table.len());
                let to = (at + bytes.len() / 2).min(table.len());
                table.splice(at..to, bytes.iter().copied());
            }
            table
        });
        let _ = read_archive(&mixed);
        let mut torn = archive(|_, table| table);
        let at = (at * 37).min(torn.len());
        let to = (at + bytes.len()).min(torn.len());
        torn.splice(at..to, bytes);
        let _ = read_archive(&torn);
    }

    #[test]
    fn no_bytes_make_the_loader_panic(bytes: Vec<u8>, at in 0usize..100) {
        let mut mixed = b"name,time,application,num_replicas,batch_size\na,1,cifar10,8,512\n".to_vec();
        let at = at.min(mixed.len());
        let to = (at + bytes.len() / 2).min(mixed.len());
        mixed.splice(at..to, bytes.iter().copied());
        for bytes in [mixed, bytes] {
            let source = Source::memory("workload.csv", bytes).expect("memory can be read");
            let _ = read(source, &applications(), &Limits::none(), &Reading::default());
        }
    }
}

#[test]
fn jobs_are_elastic_unless_the_policy_cannot_resize() {
    let row = "cifar10-0,107,cifar10,8,512\n";
    let name = || "cifar10-0".to_owned();
    assert_eq!(load(row, &Reading::default()), Ok(vec![(name(), 1, 64)]));
    assert_eq!(load(row, &Reading::as_asked()), Ok(vec![(name(), 8, 8)]));
}

#[test]
fn what_is_wrong_is_told_with_its_place() {
    for (row, place, hint) in [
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
        let error = load(row, &Reading::default()).expect_err(row);
        assert!(error.starts_with(place) && error.contains(hint), "{error}");
    }
}

#[test]
fn a_damaged_archive_is_an_error_and_no_panic() {
    let folder = tempfile::tempdir().expect("a scratch folder");
    let path = folder.path().join("profiles.tar.gz");
    for contents in [&b"\x1f\x8b\x08\x00cut"[..], b"no tar at all", b""] {
        std::fs::write(&path, contents).expect("it can be written");
        let error = sia_profiles::read(&path, &GPU_TYPES).expect_err("nothing in it");
        assert!(error.to_string().contains("profiles.tar.gz"), "{error}");
    }
}
