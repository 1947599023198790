//! Tests that every recorded trace loads.

use berth_sim::input::InputSource;
use berth_sim::load::{ClusterLimits, LoadOptions, TraceFormat, load};

use super::traces;

#[test]
fn recorded_traces_load_completely() {
    let traces = traces();
    let cases = [
        (TraceFormat::Helios, "helios-venus-2020/jobs.csv.gz", 99_707),
        (TraceFormat::Philly, "philly-2017/jobs.csv.gz", 70_783),
        (
            TraceFormat::Philly,
            "philly-2017/derived_jobs_ge20min.csv.gz",
            11_242,
        ),
        (
            TraceFormat::PhillyGavel,
            "philly-2017/gavel_msr_seed0/103959.trace.gz",
            0,
        ),
        (
            TraceFormat::Pai,
            "alibaba-pai-2020/jobs_sample.csv.gz",
            42_409,
        ),
        (
            TraceFormat::Dlrm,
            "alibaba-dlrm-2025/instances.csv.gz",
            17_822,
        ),
    ];
    for (format, file, expected) in cases {
        let source = InputSource::open(&traces.join(file)).expect("it is there");
        let loaded = load(
            format,
            source,
            &LoadOptions::default(),
            &ClusterLimits::unlimited(),
        );
        let job_count = loaded.expect(file).trace.jobs.len();
        assert!(
            job_count == expected || (expected == 0 && job_count > 100),
            "{file}: {job_count}"
        );
    }
}
