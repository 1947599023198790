//! Fixtures and assertions that several test modules share.

use std::fmt::Display;
use std::io::Write;
use std::path::Path;
use std::sync::Arc;

use berth_sim::cli::{Command, SimArgs};
use berth_sim::cluster;
use berth_sim::experiment::PreparedWorkload;
use berth_sim::input::{InputError, InputSource};
use berth_sim::load::{ClusterLimits, LoadOptions, LoadedTrace, TraceFormat, load};
use berth_types::{GroupSpec, MILLI, WorkerResources};
use berth_world::workload_sim::{self, SimCluster, SimOutcome, SimSettings, ignore_progress};
use clap::Parser;
use flate2::Compression;
use flate2::write::GzEncoder;

/// The header of a trace in Berth's CSV format.
pub(crate) const CSV_HEADER: &str = "job_id,submit_s,user,family,gpus,run_s,end,expected_s\n";

#[track_caller]
pub(crate) fn assert_contains(text: &dyn Display, part: &str) {
    let text = text.to_string();
    assert!(text.contains(part), "expected `{part}` in: {text}");
}

#[track_caller]
pub(crate) fn assert_starts_with(text: &dyn Display, prefix: &str) {
    let text = text.to_string();
    assert!(
        text.starts_with(prefix),
        "expected `{prefix}` at the start of: {text}"
    );
}

pub(crate) fn write(folder: &Path, name: &str, text: &str) {
    std::fs::write(folder.join(name), text).expect("the folder is writable");
}

pub(crate) fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(bytes).expect("memory is writable");
    encoder.finish().expect("memory is writable")
}

/// Inserts `noise` at `start`, in place of half as many bytes.
pub(crate) fn corrupt(original: &[u8], start: usize, noise: &[u8]) -> Vec<u8> {
    let start = start.min(original.len());
    let end = (start + noise.len() / 2).min(original.len());
    [&original[..start], noise, &original[end..]].concat()
}

pub(crate) fn parse_cluster(text: &str) -> SimCluster {
    let file = cluster::read("c.toml", text).expect("the cluster file is valid");
    file.cluster
}

pub(crate) fn memory_source(name: &str, bytes: impl Into<Vec<u8>>) -> InputSource {
    InputSource::from_bytes(name, bytes).expect("memory is readable")
}

/// Loads a trace with default options for a cluster with `limits`.
pub(crate) fn load_within(
    format: TraceFormat,
    source: InputSource,
    limits: &ClusterLimits,
) -> Result<LoadedTrace, InputError> {
    load(format, source, &LoadOptions::default(), limits)
}

pub(crate) fn load_unlimited(
    format: TraceFormat,
    source: InputSource,
) -> Result<LoadedTrace, InputError> {
    load_within(format, source, &ClusterLimits::unlimited())
}

/// Returns the loader's error, or that of the first bad row in a format that skips them.
pub(crate) fn first_error(result: Result<LoadedTrace, InputError>) -> Option<InputError> {
    match result {
        Ok(loaded) => loaded.bad_rows.first.into_iter().next(),
        Err(error) => Some(error),
    }
}

/// A gang of workers with one GPU each.
pub(crate) fn gpu_workers(min_workers: u32, max_workers: u32) -> GroupSpec {
    GroupSpec {
        command: vec!["train".into()],
        min_workers,
        max_workers,
        resources: WorkerResources {
            milligpu: MILLI,
            ..WorkerResources::default()
        },
        ..GroupSpec::default()
    }
}

/// Builds a simulation from a cluster file and the rows that follow [`CSV_HEADER`].
pub(crate) fn csv_setting(cluster: &str, rows: &str) -> SimSettings {
    let cluster = parse_cluster(cluster);
    let limits = ClusterLimits::from_cluster(&cluster);
    let source = memory_source("jobs.csv", format!("{CSV_HEADER}{rows}"));
    let loaded = load_within(TraceFormat::BerthCsv, source, &limits).expect("the trace is valid");
    SimSettings::new(Arc::new(cluster), Arc::new(loaded.trace))
}

/// Opens `jobs.csv` and `c.toml` in `folder` as `berth-sim run` does.
pub(crate) fn open_workload(folder: &Path, policy: &str) -> PreparedWorkload {
    let path = |name: &str| folder.join(name).display().to_string();
    let command = ["berth-sim", "run", "--format=berth-csv", "--policy", policy];
    let files = ["--trace", &path("jobs.csv"), "--cluster", &path("c.toml")];
    let Command::Run(options) = SimArgs::parse_from(command.iter().chain(&files)).command else {
        panic!("expected the `run` command")
    };
    PreparedWorkload::open(&options.workload, policy).expect("the workload is valid")
}

pub(crate) fn simulate(setting: &SimSettings, policy: &str) -> SimOutcome {
    let mut policy = berth_baselines::by_name(policy).expect("the policy exists");
    workload_sim::run(setting, &mut *policy, &mut ignore_progress).expect("the simulation succeeds")
}
