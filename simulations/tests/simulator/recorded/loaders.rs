//! Tests that every recorded trace loads.

use berth_sim::input::InputSource;
use berth_sim::load::TraceFormat::{self, Dlrm, Helios, Pai, Philly, PhillyGavel};

use super::traces;
use crate::support::load_unlimited;

fn job_count(format: TraceFormat, file: &str) -> usize {
    let source = InputSource::open(&traces().join(file)).expect("the trace exists");
    let loaded = load_unlimited(format, source).expect("the trace is valid");
    loaded.trace.jobs.len()
}

#[test]
fn recorded_traces_load_completely() {
    for (format, file, jobs) in [
        (Helios, "helios-venus-2020/jobs.csv.gz", 99_707),
        (Philly, "philly-2017/jobs.csv.gz", 70_783),
        (Philly, "philly-2017/derived_jobs_ge20min.csv.gz", 11_242),
        (Pai, "alibaba-pai-2020/jobs_sample.csv.gz", 42_409),
        (Dlrm, "alibaba-dlrm-2025/instances.csv.gz", 17_822),
    ] {
        assert_eq!(job_count(format, file), jobs, "{file}");
    }
    let gavel_jobs = job_count(PhillyGavel, "philly-2017/gavel_msr_seed0/103959.trace.gz");
    assert!(gavel_jobs > 100, "{gavel_jobs}");
}
