//! Tests each workload loader: its output, its error messages, and that no input makes it panic.

use std::io::Write;
use std::sync::Arc;

use berth_sim::cluster;
use berth_sim::input::{InputError, InputSource};
use berth_sim::load::{ClusterLimits, LoadOptions, LoadedTrace, TraceFormat, load};
use berth_world::workload_sim::{JobTruth, RecordedEnd};
use clap::ValueEnum;
use flate2::Compression;
use flate2::write::GzEncoder;

const HELIOS: &str = "job_id,arrival_s,service_sec,gpu_count\na#0,100.0,50.5,1\nb#1,90.0,7.0,12\n";
const PHILLY: &str = "timestamp,duration,num_gpus,gpu_time,cluster\n\
    2017-10-09 07:01:55,66.0,1,66.0,11cb48\n2017-10-09 06:01:55,10.0,2,20.0,6214e9\n";
const PHILLY_DERIVED: &str =
    "vc,submitted_time,num_gpus,duration_s\n6214e9,2017-08-14 23:27:00,1,3613015\n";
const GAVEL: &str = "ResNet-18\tcd x\t--steps\t0\t1000\t5\t2\n";
const DLRM: &str = "instance_sn,role,app_name,cpu_request,gpu_request,memory_request,creation_time,deletion_time\n\
    i0,HN,app_0,12,1,120.0,,\ni1,CN,app_0,12,0,64.5,100,250\n";
const SWF: &str = "; Version: 2.2\n; UnixStartTime: 1000\n\
    1 0 5 60 4 -1 -1 4 120 -1 1 7 -1 -1 2 -1 -1 -1\n\
    2 10 -1 -1 -1 -1 -1 4 120 -1 5 7 -1 -1 2 -1 -1 -1\n\
    3 20 5 60 8 -1 -1 8 -1 -1 0 8 -1 -1 2 -1 -1 -1\n";
const SACCT: &str = "JobIDRaw|User|Partition|Submit|Start|End|State|Timelimit|AllocTRES\n\
    7|ann|gpu|2026-01-01T00:00:00|2026-01-01T00:01:00|2026-01-01T01:01:00|COMPLETED|02:00:00|cpu=16,gres/gpu=8,mem=64G,node=2\n\
    7.batch|||2026-01-01T00:01:00|2026-01-01T00:01:00|2026-01-01T01:01:00|COMPLETED||cpu=8,node=1\n\
    8|bob|gpu|2026-01-01T00:05:00|Unknown|Unknown|PENDING|UNLIMITED|cpu=1,node=1\n\
    9|bob|gpu|2026-01-01T00:06:00|2026-01-01T00:06:10|2026-01-01T00:06:20|CANCELLED by 5|1-00:00:00|cpu=4,node=1\n";
const BERTH_CSV: &str = "job_id,submit_s,user,family,gpus,run_s,end,expected_s\n\
    1,0.25,user3,family12,4,903.118,completed,3600\n2,9,user3,family12,0.5,1,failed,0\n";
const GENAI: &str = "gmt_create,predict_type,predict_status,exec_time_seconds,groupId,checkpoint_model_version_id\n\
    2024-11-15 16:57:50,TXT_2_IMG,SUCCEED,32.0,G0000,M0000\n2024-11-15 16:58:50,TXT_2_IMG,FAIL,,G0001,M0000\n";

fn read(
    format: TraceFormat,
    name: &str,
    bytes: impl Into<Vec<u8>>,
) -> Result<LoadedTrace, InputError> {
    let source = InputSource::from_bytes(name, bytes).expect("memory can be read");
    load(
        format,
        source,
        &LoadOptions::default(),
        &ClusterLimits::unlimited(),
    )
}

fn gzip(text: &str) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    encoder
        .write_all(text.as_bytes())
        .expect("memory can be written");
    encoder.finish().expect("memory can be written")
}

/// Returns each job's key, submission time, (workers, milli-GPUs per worker) and run time.
fn jobs(loaded: &LoadedTrace) -> Vec<(String, u64, (u32, u32), u64)> {
    let jobs = loaded.trace.jobs.iter().map(|job| {
        let group = &job.spec.groups[0];
        let JobTruth::Rigid(rigid) = job.truth else {
            panic!("{} has no recorded duration", job.key)
        };
        let workers = (group.min_workers, group.resources.milligpu);
        (job.key.clone(), job.submit_ms, workers, rigid.run_ms)
    });
    jobs.collect()
}

fn job(
    key: &str,
    submit_ms: u64,
    workers: (u32, u32),
    run_ms: u64,
) -> (String, u64, (u32, u32), u64) {
    (key.to_owned(), submit_ms, workers, run_ms)
}

#[test]
fn helios_and_pai_are_sorted_and_start_at_zero() {
    for format in [TraceFormat::Helios, TraceFormat::Pai] {
        let loaded = read(format, "x/jobs.csv", HELIOS).expect("it is sound");
        assert_eq!(loaded.trace.name, "x/jobs");
        // 12 GPUs do not divide into nodes of 8, so the largest equal workers have 4.
        let expected = [
            job("b#1", 0, (3, 4_000), 7_000),
            job("a#0", 10_000, (1, 1_000), 50_500),
        ];
        assert_eq!(jobs(&loaded), expected);
    }
}

#[test]
fn compression_is_detected_from_content() {
    let plain = read(TraceFormat::Helios, "jobs.csv", HELIOS).expect("it is sound");
    let compressed = read(TraceFormat::Helios, "jobs.csv", gzip(HELIOS)).expect("it is sound");
    assert_eq!(plain.trace, compressed.trace);
}

#[test]
fn philly_jobs_map_to_virtual_clusters() {
    let loaded = read(TraceFormat::Philly, "jobs.csv", PHILLY).expect("it is sound");
    assert_eq!(loaded.began_s, Some(1_507_528_915));
    let expected = [
        job("6214e9-2", 0, (1, 2_000), 10_000),
        job("11cb48-1", 3_600_000, (1, 1_000), 66_000),
    ];
    assert_eq!(jobs(&loaded), expected);
    assert_eq!(loaded.trace.jobs[0].spec.queue, "6214e9");
    assert!(loaded.trace.jobs[0].spec.groups[0].node_labels.is_empty());
    let loaded = read(TraceFormat::Philly, "jobs.csv", PHILLY_DERIVED).expect("it is sound");
    assert_eq!(jobs(&loaded)[0].3, 3_613_015_000);
    let text = "name = \"vcs\"\n[gpu_models.gpu]\n[[pools]]\nname = \"p\"\ngpu = \"gpu\"\nnodes = 1\n\
        gpus_per_node = 8\nlabels = { vc = \"6214e9\" }";
    let cluster = cluster::read("c.toml", text).expect("it is sound").cluster;
    let limits = ClusterLimits::from_cluster(&cluster);
    let source = InputSource::from_bytes("jobs.csv", PHILLY_DERIVED).expect("memory can be read");
    let loaded = load(
        TraceFormat::Philly,
        source,
        &LoadOptions::default(),
        &limits,
    )
    .expect("it is sound");
    assert_eq!(
        loaded.trace.jobs[0].spec.groups[0].node_labels["vc"],
        "6214e9"
    );
    // Two of three virtual clusters have no nodes, and a job is too large for the third.
    let rows = "11cb48,2017-08-14 23:27:00,1,5\ned69ec,2017-08-14 23:28:00,64,5\n";
    let open = |text: String| {
        let source = InputSource::from_bytes("jobs.csv", text).expect("memory can be read");
        load(
            TraceFormat::Philly,
            source,
            &LoadOptions::default(),
            &limits,
        )
    };
    let loaded = open(format!("{PHILLY_DERIVED}{rows}")).expect("it is sound");
    let reason = "the cluster has no nodes of its virtual cluster";
    assert_eq!(loaded.skipped, [(reason, 2)]);
    assert_eq!((loaded.trace.jobs.len(), loaded.oversized), (1, 0));
    let error = open(PHILLY_DERIVED.replace(",1,", ",64,")).expect_err("64 GPUs");
    assert!(
        error.to_string().contains("is larger than the cluster"),
        "{error}"
    );
}

#[test]
fn gavel_duration_is_steps_over_rate() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let trace = folder.path().join("11cb48.trace");
    std::fs::write(&trace, GAVEL).expect("it can be written");
    let open = || {
        let source = InputSource::open(&trace).expect("it is there");
        load(
            TraceFormat::PhillyGavel,
            source,
            &LoadOptions::default(),
            &ClusterLimits::unlimited(),
        )
    };
    if std::env::var_os("BERTH_TRACES").is_none() {
        let error = open().expect_err("no rates").to_string();
        assert!(error.contains("name it with --profiles"), "{error}");
    }
    let rates = folder.path().join("gavel_v100_steps_per_s.csv");
    std::fs::write(&rates, "job_type,v100_steps_per_s\n\"ResNet-18\",4\n")
        .expect("it can be written");
    assert_eq!(
        jobs(&open().expect("it is sound")),
        [job("11cb48-1", 0, (1, 2_000), 250_000)]
    );
    std::fs::write(&rates, "job_type,v100_steps_per_s\nResNet-50,4\n").expect("it can be written");
    let error = open().expect_err("unknown type").to_string();
    assert!(
        error.contains("11cb48.trace:1: column `job_type`: no rate is known"),
        "{error}"
    );
    assert!(error.contains("the nearest is `ResNet-50`"), "{error}");
}

#[test]
fn dlrm_instances_live_from_creation_to_deletion() {
    let loaded = read(TraceFormat::Dlrm, "instances.csv", DLRM).expect("it is sound");
    let expected = [
        job("i0", 0, (1, 1_000), u64::MAX),
        job("i1", 100_000, (1, 0), 150_000),
    ];
    assert_eq!(jobs(&loaded), expected);
    let resources = &loaded.trace.jobs[1].spec.groups[0].resources;
    assert_eq!(
        (resources.millicpu, resources.mem_bytes),
        (12_000, 129 << 29)
    );
}

#[test]
fn swf_maps_processors_to_gpus_and_skips_jobs_that_never_ran() {
    let loaded = read(TraceFormat::Swf, "log.swf", SWF).expect("it is sound");
    let expected = [
        job("1", 0, (1, 4_000), 60_000),
        job("3", 20_000, (1, 8_000), 60_000),
    ];
    assert_eq!(jobs(&loaded), expected);
    assert_eq!(loaded.began_s, Some(1_000));
    assert_eq!(loaded.skipped, [("it never ran", 1)]);
    let spec = &loaded.trace.jobs[0].spec;
    assert_eq!(
        (spec.time_limit_ms, spec.user.as_str(), spec.queue.as_str()),
        (120_000, "user7", "queue2")
    );
    let JobTruth::Rigid(rigid) = loaded.trace.jobs[1].truth else {
        panic!("it is recorded")
    };
    assert_eq!(rigid.end, RecordedEnd::Failed);
}

#[test]
fn sacct_loads_jobs_and_skips_steps() {
    let loaded = read(TraceFormat::Sacct, "sacct.txt", SACCT).expect("it is sound");
    let expected = [
        job("7", 0, (2, 4_000), 3_600_000),
        job("9", 360_000, (1, 0), 10_000),
    ];
    assert_eq!(jobs(&loaded), expected);
    assert_eq!(
        loaded.skipped,
        [("a step of a job", 1), ("it never started", 1)]
    );
    let spec = &loaded.trace.jobs[0].spec;
    assert_eq!((spec.user.as_str(), spec.time_limit_ms), ("ann", 7_200_000));
    let resources = &spec.groups[0].resources;
    assert_eq!((resources.millicpu, resources.mem_bytes), (8_000, 32 << 30));
}

#[test]
fn berth_csv_keeps_families_and_fractional_gpus() {
    let loaded = read(TraceFormat::BerthCsv, "made.csv", BERTH_CSV).expect("it is sound");
    let expected = [
        job("1", 250, (1, 4_000), 903_118),
        job("2", 9_000, (1, 500), 1_000),
    ];
    assert_eq!(jobs(&loaded), expected);
    assert_eq!(loaded.trace.jobs[1].spec.name, "family12");
}

/// Format, valid text, substring to replace, replacement and expected error prefix.
type ErrorCase = (
    TraceFormat,
    &'static str,
    &'static str,
    &'static str,
    &'static str,
);

const ERROR_CASES: &[ErrorCase] = &[
    (
        TraceFormat::Helios,
        HELIOS,
        "100.0",
        "-100.0",
        "x.csv:2: column `arrival_s`: `-100.0` is negative; hint: seconds",
    ),
    (
        TraceFormat::Helios,
        HELIOS,
        "50.5",
        "long",
        "x.csv:2: column `service_sec`: `long` is not a number",
    ),
    (
        TraceFormat::Helios,
        HELIOS,
        "50.5",
        "",
        "x.csv:2: column `service_sec`: empty",
    ),
    (
        TraceFormat::Helios,
        HELIOS,
        "50.5",
        "inf",
        "x.csv:2: column `service_sec`: `inf` is not a number",
    ),
    (
        TraceFormat::Helios,
        HELIOS,
        "50.5",
        "1e300",
        "x.csv:2: column `service_sec`: `1e300` seconds are over",
    ),
    (
        TraceFormat::Helios,
        HELIOS,
        "b#1",
        "a#0",
        "x.csv:3: column `job_id`: job `a#0` was on line 2 already",
    ),
    (
        TraceFormat::Helios,
        HELIOS,
        ",12",
        ",1.5",
        "x.csv:3: column `gpu_count`: `1.5` is not possible",
    ),
    (
        TraceFormat::Helios,
        HELIOS,
        ",12",
        "",
        "x.csv:3: 3 fields where 4 are expected; hint: the row ends before column `gpu_count`",
    ),
    (
        TraceFormat::Helios,
        HELIOS,
        ",12",
        ",12,9",
        "x.csv:3: 5 fields where 4 are expected",
    ),
    (
        TraceFormat::Helios,
        HELIOS,
        "gpu_count",
        "gpus_count",
        "x.csv:1: column `gpu_count`: this column is missing; hint: rename `gpus_count`",
    ),
    (
        TraceFormat::Pai,
        HELIOS,
        HELIOS,
        "",
        "x.csv:1: the file is empty",
    ),
    (
        TraceFormat::Philly,
        PHILLY,
        "2017-10-09 07:01:55",
        "2017-13-09 07:01:55",
        "x.csv:2: column `timestamp`: `2017-13-09 07:01:55` is not a date",
    ),
    (
        TraceFormat::Philly,
        PHILLY,
        "66.0,1,",
        "-66.0,1,",
        "x.csv:2: column `duration`: `-66.0` is negative",
    ),
    (
        TraceFormat::Dlrm,
        DLRM,
        "100,250",
        "100,50",
        "x.csv:3: column `deletion_time`: `50` is before creation_time",
    ),
    (
        TraceFormat::Dlrm,
        DLRM,
        "i1",
        "i0",
        "x.csv:3: column `instance_sn`: job `i0` was on line 2 already",
    ),
    (
        TraceFormat::Swf,
        SWF,
        "3 20 5 60",
        "3 20 5 -60",
        "x.csv:5: column `run time`: `-60` is negative",
    ),
    (
        TraceFormat::Swf,
        SWF,
        "3 20",
        "3 soon",
        "x.csv:5: column `submit time`: `soon` is not a number",
    ),
    (
        TraceFormat::Swf,
        SWF,
        "3 20 5 60 8",
        "3 20 5 60",
        "x.csv:5: 17 fields where 18 are expected",
    ),
    (
        TraceFormat::Sacct,
        SACCT,
        "T01:01:00|COMPLETED|02",
        "T00:00:30|COMPLETED|02",
        "x.csv:2: column `End`: `2026-01-01T00:00:30` is out of order",
    ),
    (
        TraceFormat::Sacct,
        SACCT,
        "gres/gpu=8",
        "gres/gpu=many",
        "x.csv:2: column `AllocTRES`",
    ),
    (
        TraceFormat::Sacct,
        SACCT,
        "02:00:00",
        "forever",
        "x.csv:2: column `Timelimit`: `forever` is not a duration",
    ),
    (
        TraceFormat::Sacct,
        SACCT,
        "AllocTRES",
        "Alloc",
        "x.csv:1: column `AllocTRES`: this column is missing",
    ),
    (
        TraceFormat::BerthCsv,
        BERTH_CSV,
        "completed",
        "done",
        "x.csv:2: column `end`: `done` is not a final job state",
    ),
    (
        TraceFormat::BerthCsv,
        BERTH_CSV,
        "0.5",
        "1.5",
        "x.csv:3: column `gpus`: `1.5` is not possible",
    ),
    (
        TraceFormat::Genai,
        GENAI,
        "2024-11-15 16:57:50",
        "yesterday",
        "x.csv:2: column `gmt_create`: `yesterday` is not a date",
    ),
];

#[test]
fn errors_report_file_line_and_column() {
    for (format, text, from, to, expected) in ERROR_CASES {
        let corrupted = text.replacen(from, to, 1);
        assert_ne!(&corrupted, text, "{from}");
        // Some formats skip the bad row instead of failing.
        let result = read(*format, "x.csv", corrupted).and_then(|loaded| {
            let first = loaded.bad_rows.first.into_iter().next();
            first.map_or(Ok(()), Err)
        });
        let error = result.expect_err(to).to_string();
        assert!(error.starts_with(expected), "{format:?} {to}: {error}");
        assert!(error.contains("; hint: "), "{error}");
    }
}

#[test]
fn truncated_gzip_is_reported() {
    let rows: String = (0..5_000)
        .map(|n| format!("{n},{n}.5,{},1\n", n * 7_919 % 4_001))
        .collect();
    let compressed = gzip(&format!("job_id,arrival_s,service_sec,gpu_count\n{rows}"));
    assert!(read(TraceFormat::Helios, "x.csv.gz", compressed.clone()).is_ok());
    let error = read(
        TraceFormat::Helios,
        "x.csv.gz",
        &compressed[..compressed.len() / 2],
    )
    .expect_err("it is cut");
    assert!(matches!(error, InputError::Compressed { .. }), "{error:?}");
    let error = error.to_string();
    assert!(
        error.starts_with("x.csv.gz:") && error.contains("cut short or damaged"),
        "{error}"
    );
    let error = read(TraceFormat::Swf, "x.swf.gz", &compressed[..40])
        .expect_err("it is cut")
        .to_string();
    assert!(error.contains("cut short or damaged"), "{error}");
}

#[test]
fn oversized_job_is_rejected_or_skipped() {
    let cluster = cluster::open("sia-het64").expect("it is shipped").cluster;
    let mut limits = ClusterLimits::from_cluster(&cluster);
    let text = HELIOS.replace(",12", ",88");
    let open = |limits: &ClusterLimits| {
        let source = InputSource::from_bytes("x.csv", text.as_bytes()).expect("memory can be read");
        load(TraceFormat::Helios, source, &LoadOptions::default(), limits)
    };
    let error = open(&limits).expect_err("88 GPUs").to_string();
    assert!(
        error.starts_with("x.csv:3: column `gpu_count`: job `b#1` is larger than the cluster: 11 x 8 GPUs where 5 fit"),
        "{error}"
    );
    limits.skip_oversized = true;
    let loaded = open(&limits).expect("it is left out");
    assert_eq!((loaded.trace.jobs.len(), loaded.oversized), (1, 1));
}

proptest::proptest! {
    #[test]
    fn loaders_never_panic(bytes: Vec<u8>, start in 0usize..300, compressed: bool) {
        for (format, text) in [
            (TraceFormat::Helios, HELIOS), (TraceFormat::Philly, PHILLY), (TraceFormat::Philly, PHILLY_DERIVED),
            (TraceFormat::Dlrm, DLRM), (TraceFormat::Swf, SWF), (TraceFormat::Sacct, SACCT),
            (TraceFormat::BerthCsv, BERTH_CSV), (TraceFormat::Genai, GENAI),
        ] {
            let mut mutated = text.as_bytes().to_vec();
            let start = start.min(mutated.len());
            mutated.splice(start..(start + bytes.len() / 2).min(mutated.len()), bytes.iter().copied());
            if compressed {
                mutated = gzip(&String::from_utf8_lossy(&mutated));
                mutated.truncate(mutated.len() - start.min(mutated.len()));
            }
            let _ = read(format, "any", mutated);
        }
        // These two loaders first read another file, which would dominate the test's run time.
        let costly = [TraceFormat::Sia, TraceFormat::PhillyGavel];
        for format in TraceFormat::value_variants().iter().filter(|format| !costly.contains(format)) {
            let _ = read(*format, "any", bytes.clone());
        }
    }

    #[test]
    fn loaded_jobs_are_sorted_and_fit_cluster(times in proptest::collection::vec((0u32..9_000, 1u32..200), 1..40)) {
        let rows: String = (0..).zip(&times).map(|(n, (submit_s, gpus))| format!("{n},{submit_s},5,{gpus}\n")).collect();
        let text = format!("job_id,arrival_s,service_sec,gpu_count\n{rows}");
        let cluster = Arc::new(cluster::open("sia-hom64-t4").expect("it is shipped").cluster);
        let mut limits = ClusterLimits::from_cluster(&cluster);
        limits.skip_oversized = true;
        let source = InputSource::from_bytes("x.csv", text).expect("memory can be read");
        let loaded = load(TraceFormat::Helios, source, &LoadOptions::default(), &limits).expect("it is sound");
        let kept = times.iter().filter(|(_, gpus)| *gpus <= 64).count();
        assert!(loaded.trace.jobs.is_sorted_by_key(|job| job.submit_ms));
        assert_eq!(loaded.trace.jobs.len(), kept);
    }
}
