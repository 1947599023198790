//! Every recorded trace is read.

use berth_sim::input::Source;
use berth_sim::load::{Extras, Format, Limits, load};

use super::traces;

#[test]
fn recorded_traces_are_read_whole() {
    let traces = traces();
    let cases = [
        (Format::Helios, "helios-venus-2020/jobs.csv.gz", 99_707),
        (Format::Philly, "philly-2017/jobs.csv.gz", 70_783),
        (
            Format::Philly,
            "philly-2017/derived_jobs_ge20min.csv.gz",
            11_242,
        ),
        (
            Format::PhillyGavel,
            "philly-2017/gavel_msr_seed0/103959.trace.gz",
            0,
        ),
        (Format::Pai, "alibaba-pai-2020/jobs_sample.csv.gz", 42_409),
        (Format::Dlrm, "alibaba-dlrm-2025/instances.csv.gz", 17_822),
    ];
    for (format, file, wanted) in cases {
        let source = Source::open(&traces.join(file)).expect("it is there");
        let loaded = load(format, source, &Extras::default(), &Limits::none());
        let found = loaded.expect(file).trace.jobs.len();
        assert!(
            found == wanted || (wanted == 0 && found > 100),
            "{file}: {found}"
        );
    }
}
