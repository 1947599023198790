//! Tests importing job histories: `sacct` exports with any options and encoding, and logs in the Standard Workload
//! Format.

use berth_sim::describe::WorkloadSummary;
use berth_sim::input::InputError;
use berth_sim::load::{ClusterLimits, LoadedTrace, TraceFormat, detect_format};
use berth_world::workload_sim::JobTruth;

use crate::support::{
    assert_contains, assert_starts_with, load_within, memory_source, parse_cluster,
};

const HEADER: &str = "JobIDRaw|JobName|User|Submit|Start|End|Elapsed|State|AllocTRES";
const ROWS: [&str; 3] = [
    "41|bert|ana|2026-01-30T08:00:00|2026-01-30T08:01:00|2026-01-30T09:01:00|01:00:00|COMPLETED|cpu=16,gres/gpu=4,mem=64G,node=1",
    "42|resnet|ben|2026-01-31T08:00:00|2026-01-31T08:00:00|2026-02-01T10:00:00|1-02:00:00|FAILED|cpu=32,gres/gpu=8,mem=1.5T,node=2",
    "43|prep|eve|2026-02-01T12:00:00|2026-02-01T12:00:10|2026-02-01T12:00:40|00:00:30|CANCELLED by 7|cpu=4,mem=8G,node=1",
];

fn open(text: impl Into<Vec<u8>>, limits: &ClusterLimits) -> Result<LoadedTrace, InputError> {
    let mut source = memory_source("jobs.txt", text);
    let format = detect_format(&mut source)?;
    assert!(
        matches!(format, TraceFormat::Sacct | TraceFormat::Swf),
        "{format:?}"
    );
    load_within(format, source, limits)
}

fn read(text: impl Into<Vec<u8>>) -> LoadedTrace {
    open(text, &ClusterLimits::unlimited()).unwrap_or_else(|error| panic!("{error}"))
}

fn read_error(text: impl Into<Vec<u8>>) -> String {
    let error = open(text, &ClusterLimits::unlimited()).expect_err("the input is invalid");
    error.to_string()
}

/// A job's key, worker count, milli-GPUs per worker and run time in seconds.
type JobRow<'l> = (&'l str, u32, u32, u64);

fn jobs(loaded: &LoadedTrace) -> Vec<JobRow<'_>> {
    let jobs = loaded.trace.jobs.iter().map(|job| {
        let JobTruth::Rigid(rigid) = &job.truth else {
            panic!("{} has no recorded duration", job.key)
        };
        let group = &job.spec.groups[0];
        (
            job.key.as_str(),
            group.min_workers,
            group.resources.milligpu,
            rigid.run_ms / 1_000,
        )
    });
    jobs.collect()
}

fn first_run_s(loaded: &LoadedTrace) -> u64 {
    let (.., run_s) = jobs(loaded)[0];
    run_s
}

/// The jobs of [`ROWS`], with one worker per node.
const EXPECTED_JOBS: [JobRow<'static>; 3] = [
    ("41", 1, 4_000, 3_600),
    ("42", 2, 4_000, 93_600),
    ("43", 1, 0, 30),
];

fn file(header: &str, rows: &[&str]) -> String {
    let mut lines = vec![header];
    lines.extend(rows);
    lines.join("\n") + "\n"
}

/// Loads one job that ran for two hours. Its row is `7|ana|SUBMIT|START|END`, followed by `fields`.
fn read_one_job(header: &str, fields: &str) -> LoadedTrace {
    let times = "2026-03-03T01:00:00|2026-03-03T01:00:00|2026-03-03T03:00:00";
    read(format!(
        "JobIDRaw|User|Submit|Start|End|{header}\n7|ana|{times}|{fields}\n"
    ))
}

#[test]
fn separators_quoting_and_encodings_yield_same_jobs() {
    let plain = file(HEADER, &ROWS);
    let quoted = |separator: &str| {
        let field = |field: &str| format!("\"{field}\"");
        let line = |line: &str| {
            line.split('|')
                .map(field)
                .collect::<Vec<_>>()
                .join(separator)
        };
        plain.lines().map(line).collect::<Vec<_>>().join("\n")
    };
    let utf16 = |unit: fn(u16) -> [u8; 2]| -> Vec<u8> {
        let text = format!("\u{feff}{}", plain.replace('\n', "\r\n"));
        text.encode_utf16().flat_map(unit).collect()
    };
    let cases: [(&str, Vec<u8>); 17] = [
        ("bars", plain.clone().into()),
        (
            "bars at the end, as with -p",
            plain.replace('\n', "|\n").into(),
        ),
        ("tabs", plain.replace('|', "\t").into()),
        ("semicolons", plain.replace('|', ";").into()),
        (
            "bare commas, as with --delimiter=,",
            plain.replace('|', ",").into(),
        ),
        ("several characters", plain.replace('|', ";|;").into()),
        ("quotes and commas", quoted(",").into()),
        ("quotes, commas and spaces", quoted(", ").into()),
        ("quotes and bars", quoted("|").into()),
        ("Windows", plain.replace('\n', "\r\n").into()),
        ("old Macs", plain.replace('\n', "\r").into()),
        ("a byte order mark", format!("\u{feff}{plain}").into()),
        ("PowerShell", utf16(u16::to_le_bytes)),
        ("big endian", utf16(u16::to_be_bytes)),
        ("a title", format!("Jobs of January|||\n\n{plain}").into()),
        ("Excel", format!("sep=|\n{plain}|||||||\n").into()),
        (
            "names as words",
            plain
                .replace("JobIDRaw|JobName", "job id raw|Job Name")
                .into(),
        ),
    ];
    for (label, bytes) in cases {
        let loaded = read(bytes);
        assert_eq!(jobs(&loaded), EXPECTED_JOBS, "{label}");
        assert_eq!(loaded.bad_rows.count, 0, "{label}");
    }
}

#[test]
fn concatenated_exports_merge_without_duplicates() {
    // The second export has different columns, and repeats job 42.
    let january = file(HEADER, &ROWS[..2]);
    let february = "JobIDRaw|User|Submit|Start|End|State|ReqTRES|AllocTRES\n\
        42|ben|2026-01-31T08:00:00|2026-01-31T08:00:00|2026-02-01T10:00:00|FAILED||cpu=32,gres/gpu=8,node=2\n\
        43|eve|2026-02-01T12:00:00|2026-02-01T12:00:10|2026-02-01T12:00:40|COMPLETED||cpu=4,node=1\n";
    let loaded = read(format!("{january}{february}"));
    assert_eq!(jobs(&loaded), EXPECTED_JOBS);
    assert_eq!(loaded.skipped, [("a job that was there before", 1)]);
    assert_eq!(loaded.bad_rows.count, 0);
}

#[test]
fn requeued_job_becomes_separate_runs() {
    let text = "JobIDRaw|User|Submit|Start|End|State|AllocTRES\n\
        7|ana|2026-03-03T01:00:00|2026-03-03T01:00:00|2026-03-03T02:00:00|PREEMPTED|gres/gpu=1\n\
        7|ana|2026-03-03T02:00:00|2026-03-03T02:05:00|2026-03-03T02:35:00|NODE_FAIL|gres/gpu=1\n\
        7|ana|2026-03-03T02:35:00|2026-03-03T02:40:00|2026-03-03T02:50:00|COMPLETED|gres/gpu=1\n";
    let expected = [
        ("7", 1, 1_000, 3_600),
        ("7#2", 1, 1_000, 1_800),
        ("7#3", 1, 1_000, 600),
    ];
    assert_eq!(jobs(&read(text)), expected);
}

#[test]
fn elapsed_and_suspended_columns_override_timestamps() {
    let run_s = |header: &str, fields: &str| {
        let header = format!("State|AllocTRES{header}");
        let fields = format!("COMPLETED|gres/gpu=1{fields}");
        first_run_s(&read_one_job(&header, &fields))
    };
    assert_eq!(run_s("", ""), 7_200);
    assert_eq!(run_s("|Elapsed", "|00:30:00"), 1_800);
    assert_eq!(run_s("|ElapsedRaw", "|1800"), 1_800);
    assert_eq!(run_s("|Suspended", "|01:00:00"), 3_600);
}

#[test]
fn timestamps_support_zones_clock_changes_and_unix_time() {
    // `times` is `SUBMIT|START|END`.
    let read_times = |times: &str| {
        let header = "JobIDRaw|User|Submit|Start|End|State|AllocTRES";
        read(format!("{header}\n7|ana|{times}|COMPLETED|cpu=1\n"))
    };
    // Times of day stay local to the site, so both traces begin at 2026-01-31 08:00, read as UTC.
    for times in [
        "2026-01-31T08:00:00|2026-01-31T08:00:00|2026-01-31T09:00:00",
        "2026-01-31T08:00:00+0100|2026-01-31T08:00:00+0100|2026-01-31T09:00:00+0100",
    ] {
        let loaded = read_times(times);
        assert_eq!(loaded.began_s, Some(1_769_846_400), "{times}");
        assert_eq!(first_run_s(&loaded), 3_600, "{times}");
    }
    // The job runs for 20 minutes, during which the clocks go back an hour.
    for times in [
        "2025-10-26T02:30:00+0200|2025-10-26T02:50:00+0200|2025-10-26T02:10:00+0100",
        "2025-10-26T02:30:00|2025-10-26T02:50:00|2025-10-26T02:10:00",
    ] {
        assert_eq!(first_run_s(&read_times(times)), 1_200, "{times}");
    }
    let unix = read_times("1769842800|1769842800|1769846400");
    assert_eq!(first_run_s(&unix), 3_600);
}

#[test]
fn gpus_are_read_from_tres_and_gres_columns() {
    let allocation = |header: &str, fields: &str| {
        let loaded = read_one_job(&format!("State|{header}"), &format!("COMPLETED|{fields}"));
        let (_, workers, milligpu, _) = jobs(&loaded)[0];
        (workers, milligpu)
    };
    assert_eq!(
        allocation("AllocTRES|AllocGRES", "cpu=16,node=1|gpu:4"),
        (1, 4_000)
    );
    assert_eq!(
        allocation("AllocGRES|NNodes", "gpu:a100:8(S:0-1)|2"),
        (2, 4_000)
    );
    // Unlike `AllocGRES`, `ReqGRES` counts per node.
    assert_eq!(
        allocation("AllocTRES|ReqGRES", "cpu=16,node=2|gpu:4"),
        (2, 4_000)
    );
    assert_eq!(
        allocation("ReqTRES|AllocTRES", "cpu=1,gres/gpu=2|cpu=16,node=1"),
        (1, 2_000)
    );
    // A MIG slice is a seventh of a GPU: 1g is 142 thousandths, and 3g is 428.
    assert_eq!(
        allocation("AllocTRES", "cpu=1,gres/gpu:a100_1g.5gb=2,gres/gpu=2"),
        (2, 142)
    );
    assert_eq!(
        allocation("AllocTRES", "cpu=1,gres/gpu:a100_3g.20gb=1,gres/gpu=1"),
        (1, 428)
    );
}

#[test]
fn missing_gpu_counts_produce_remarks() {
    let remarks =
        |tres: &str| read_one_job("State|AllocTRES", &format!("COMPLETED|{tres}")).remarks;
    let shards = remarks("cpu=1,gres/shard=4");
    assert_eq!(shards.len(), 1, "{shards:?}");
    assert_contains(&shards[0], "no GPUs: 1");
    assert_contains(&shards[0], "gres/shard");
    assert_contains(&remarks("cpu=1").concat(), "no job has GPUs");
    assert!(remarks("gres/gpu=1").is_empty());
}

#[test]
fn single_job_trace_has_finite_arrival_rate() {
    let loaded = read_one_job("State|AllocTRES", "COMPLETED|gres/gpu=1");
    let summary = WorkloadSummary::new(&loaded, None);
    assert_eq!((summary.jobs, summary.jobs_per_hour), (1, 1.0));
}

#[test]
fn gpu_models_map_to_cluster_models() {
    let text = "name = \"mixed\"\n[gpu_models.a100]\n[gpu_models.rtx4090]\n[gpu_models.rtx6000]\n[gpu_models.rtx6000ada]\n\
        [[pools]]\nname = \"a\"\ngpu = \"a100\"\nnodes = 1\ngpus_per_node = 8\n\
        [[pools]]\nname = \"b\"\ngpu = \"rtx4090\"\nnodes = 1\ngpus_per_node = 8\n\
        [[pools]]\nname = \"c\"\ngpu = \"rtx6000\"\nnodes = 1\ngpus_per_node = 8\n\
        [[pools]]\nname = \"d\"\ngpu = \"rtx6000ada\"\nnodes = 1\ngpus_per_node = 8\n";
    let limits = ClusterLimits::from_cluster(&parse_cluster(text));
    let cases: [(&str, &[&str]); 7] = [
        ("a100", &["a100"]),
        ("nvidia_a100-sxm4-80gb", &["a100"]),
        ("a100_1g.5gb", &["a100"]),
        ("NVIDIA_GeForce_RTX_4090", &["rtx4090"]),
        ("nvidia_rtx_6000_ada_generation", &["rtx6000ada"]),
        ("quadro_rtx_6000", &["rtx6000"]),
        ("h100", &[]),
    ];
    for (name, expected) in cases {
        let times = "2026-03-03T01:00:00|2026-03-03T01:00:00|2026-03-03T03:00:00";
        let text = format!(
            "JobIDRaw|Submit|Start|End|State|AllocTRES\n7|{times}|COMPLETED|gres/gpu:{name}=1,gres/gpu=1\n"
        );
        let loaded = open(text, &limits).unwrap();
        assert_eq!(
            loaded.trace.jobs[0].spec.groups[0].resources.gpu_types, expected,
            "{name}"
        );
    }
}

#[test]
fn text_field_may_contain_separator() {
    let named = ROWS[0].replace("bert", "lr=0.1|wd=0|x");
    assert_eq!(
        jobs(&read(file(HEADER, &[&named, ROWS[1], ROWS[2]]))),
        EXPECTED_JOBS
    );
    // Two text columns, with the separator in the second.
    let header = format!("{HEADER}|Comment");
    let rows = ROWS.map(|row| format!("{row}|see a|b"));
    let rows: Vec<&str> = rows.iter().map(String::as_str).collect();
    assert_eq!(jobs(&read(file(&header, &rows))), EXPECTED_JOBS);
}

#[test]
fn text_field_may_span_lines() {
    let named = ROWS[1].replace("resnet", "set -e\n\npython a.py | tee log\n");
    let loaded = read(file(HEADER, &[ROWS[0], &named, ROWS[2]]));
    assert_eq!(jobs(&loaded), EXPECTED_JOBS);
    assert_eq!(loaded.bad_rows.count, 0);
}

#[test]
fn malformed_rows_are_skipped_unless_most_are_malformed() {
    let truncated = &ROWS[2][..60];
    let loaded = read(file(HEADER, &[ROWS[0], "(2 rows)", ROWS[1], truncated]));
    assert_eq!(jobs(&loaded), EXPECTED_JOBS[..2]);
    let bad = &loaded.bad_rows;
    assert_eq!(bad.count, 2);
    assert_starts_with(&bad.first[0], "jobs.txt:3: 1 fields where 9");
    assert_starts_with(&bad.first[1], "jobs.txt:5: ");
    assert_contains(&bad.first[1], "before column");

    // A file with mostly malformed rows is rejected.
    let error = read_error(file(HEADER, &[ROWS[0], truncated, truncated, truncated]));
    assert_starts_with(&error, "jobs.txt:3: ");
    assert_contains(&error, "2 more of 4 jobs");
}

#[test]
fn fixed_width_columns_are_read_unless_truncated() {
    let day = "2026-01-31T08:00:00";
    let end = "2026-01-31T09:00:00";
    let table = |list: &str| {
        let widths = [12, 9, 19, 19, 19, 10, 24];
        let line = |row: [&str; 7]| {
            let fields = row.iter().zip(widths);
            let fields = fields.map(|(field, width)| format!("{field:>width$}"));
            fields.collect::<Vec<_>>().join(" ")
        };
        let header = [
            "JobIDRaw",
            "User",
            "Submit",
            "Start",
            "End",
            "State",
            "AllocTRES",
        ];
        let lines = [
            line(header),
            widths.map(|width| "-".repeat(width)).join(" "),
            line(["7", "ana", day, day, end, "CANCELLED+", list]),
            line(["7.batch", "", day, day, end, "CANCELLED+", "cpu=4,node=1"]),
        ];
        lines.join("\n")
    };
    let loaded = read(table("cpu=4,gres/gpu=2,node=1"));
    assert_eq!(jobs(&loaded), [("7", 1, 2_000, 3_600)]);
    assert_eq!(loaded.skipped, [("a step of a job", 1)]);
    let error = read_error(table("billing=4,cpu=4,gres/gp+"));
    assert_contains(&error, "cut off");
    assert_contains(&error, "hint: add -P");
}

#[test]
fn unusable_header_suggests_sacct_options() {
    for (text, expected) in [
        (file(ROWS[0], &ROWS[1..]), "hint: leave -n (--noheader) out"),
        (
            "{\n  \"jobs\": [\n    {\"job_id\": 1}\n  ]\n}\n".into(),
            "use -P instead of --json",
        ),
        (
            "       JobID    JobName  Partition    Account  AllocCPUS      State ExitCode \n"
                .into(),
            "hint: add Submit,Start,End,AllocTRES to -o of sacct",
        ),
    ] {
        let error = read_error(text);
        assert_starts_with(&error, "jobs.txt:1: ");
        assert_contains(&error, expected);
    }
}

#[test]
fn frontier_logs_take_gpus_from_extra_field() {
    let text = "; Version: 2.2\n; UnixStartTime: 1704067200\n\
        1 0 10 3600 2 -1 -1 2 7200 -1 1 3 1 -1 -1 -1 -1 -1 16 -1 frontier:excl:2x112\n\
        2 60 0 1800 112 -1 -1 112 3600 -1 1 4 1 -1 -1 -1 -1 -1 -1 -1 frontier:excl:1x112\n";
    // The nineteenth field is 16 for the first job, and -1 for the second.
    assert_eq!(
        jobs(&read(text)),
        [("1", 2, 8_000, 3_600), ("2", 1, 0, 1_800)]
    );
}

/// A log with one job, submitted 5 s after `start_s`.
fn swf_log(start_s: u32) -> String {
    format!("; UnixStartTime: {start_s}\n1 5 0 60 4 -1 -1 4 -1 -1 1 7 -1 -1 -1 -1 -1 -1\n")
}

#[test]
fn concatenated_swf_logs_keep_their_start_times() {
    let loaded = read(swf_log(2_000_000) + &swf_log(1_000_000));
    let submitted: Vec<u64> = loaded.trace.jobs.iter().map(|job| job.submit_ms).collect();
    assert_eq!(loaded.began_s, Some(1_000_005));
    assert_eq!(submitted, [0, 1_000_000_000]);
}

#[test]
fn malformed_swf_line_is_skipped() {
    let loaded = read(format!("{}1 soon 0\n", swf_log(0)));
    assert_eq!((loaded.trace.jobs.len(), loaded.bad_rows.count), (1, 1));
}
