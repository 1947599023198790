//! Tests loading traces in their publishers' original layouts, and detecting a trace's format. The columns, archives
//! and gaps are authentic; the rows are synthetic.

use berth_sim::input::{InputError, InputSource};
use berth_sim::load::{ClusterLimits, LoadOptions, LoadedTrace, TraceFormat, detect_format, load};
use berth_world::workload_sim::RecordedEnd::{Cancelled, Completed, Failed};
use berth_world::workload_sim::{JobTruth, RecordedEnd};
use clap::ValueEnum;

use crate::support::{
    assert_contains, assert_starts_with, corrupt, gzip, load_unlimited, load_within, memory_source,
    parse_cluster,
};

const HELIOS: &str = "job_id,user,vc,gpu_num,cpu_num,node_num,state,submit_time,start_time,end_time,duration,queue\n\
    71,uAnn,vcA,4,16,1,COMPLETED,2020-06-01 08:00:00,2020-06-01 08:00:10,2020-06-01 08:01:50,100,10\n\
    72,uBob,vcB,0,32,1,COMPLETED,2020-06-01 08:30:00,2020-06-01 08:30:00,2020-06-01 08:30:50,50,0\n\
    73,uBob,vcB,16,64,2,CANCELLED,2020-06-01 09:00:00,2020-06-01 09:00:00,2020-06-01 09:00:50,50,0\n\
    74,uBob,vcB,1,4,1,NODE_FAIL,2020-06-01 10:00:00,2020-06-01 10:00:00,2020-06-01 10:00:07,7,0\n";

const PAI: &str = "j1,worker,2.0,Terminated,1600.0,1900.0,600.0,29.25,50.0,MISC\n\
    j1,ps,1.0,Terminated,1600.0,1900.0,600.0,29.25,,\n\
    j2,tensorflow,1.0,Failed,1000.0,1050.0,600.0,29.25,25.0,T4\n\
    j3,tensorflow,1.0,Running,1700.0,,600.0,29.25,100.0,V100\n\
    j4,tensorflow,3.0,Terminated,2000.0,2010.0,600.0,29.25,150.0,P100\n\
    j5,worker,1.0,Waiting,,,600.0,29.25,100.0,V100\n\
    j6,worker,,Failed,1700.0,1800.0,600.0,29.25,100.0,V100\n\
    j7,worker,1.0,Failed,1700.0,1600.0,600.0,29.25,100.0,V100\n";
const PAI_HEADER: &str =
    "job_name,task_name,inst_num,status,start_time,end_time,plan_cpu,plan_mem,plan_gpu,gpu_type\n";

const PHILLY: &str = r#"[
    {
        "status": "Killed",
        "vc": "aa",
        "jobid": "app_1",
        "attempts": [
            {
                "start_time": "2017-10-07 01:10:00",
                "end_time": "2017-10-07 01:11:00",
                "detail": [{"ip": "m1", "gpus": ["gpu0", "gpu1"]}, {"ip": "m2", "gpus": ["gpu0", "gpu1"]}]
            },
            {"start_time": "None", "end_time": "2017-10-07 01:30:00", "detail": []},
            {
                "start_time": "2017-10-07 02:00:00",
                "end_time": "2017-10-07 02:01:00",
                "detail": [{"ip": "m1", "gpus": ["gpu6", "gpu7"]}]
            }
        ],
        "submitted_time": "2017-10-07 01:00:00",
        "user": "u1"
    },
    {"status": "Failed", "vc": "bb", "jobid": "app_2", "attempts": [], "submitted_time": "2017-10-07 00:00:00", "user": "u2"},
    {"status": "Pass", "vc": "bb", "jobid": "app_3", "submitted_time": "2017-10-07 00:00:00", "user": "u2", "attempts": [
        {"start_time": "2017-10-07 00:00:01", "end_time": null, "detail": [{"ip": "m3", "gpus": ["gpu0"]}]}]},
    {"status": "Pass", "vc": "bb", "jobid": "app_4", "submitted_time": "2017-11-05 01:00:00", "user": "u2", "attempts": [
        {"start_time": "2017-11-05 01:50:00", "end_time": "2017-11-05 01:10:00", "detail": [{"ip": "m3", "gpus": ["gpu0"]}]}]}
]
"#;

const THROUGHPUTS: &str = r#"{
    "p100": {"ResNet-18": {"null": 2.0}},
    "v100": {
        "ResNet-18": {"null": 4.0, "A3C": [3.0, 1.0]},
        "A3C": {"ResNet-18": [1.0, 3.0], "null": 0.0}
    }
}"#;
const GAVEL: &str = "ResNet-18\tcd x\t--steps\t0\t1000\t5\t2\n";

fn read(format: TraceFormat, bytes: impl Into<Vec<u8>>) -> Result<LoadedTrace, InputError> {
    load_unlimited(format, InputSource::from_bytes("x", bytes)?)
}

/// Key, submission time in ms, (workers, milli-GPUs per worker), run time in ms and end state.
type JobRow<'l> = (&'l str, u64, (u32, u32), u64, RecordedEnd);

fn jobs(loaded: &LoadedTrace) -> Vec<JobRow<'_>> {
    let jobs = loaded.trace.jobs.iter().map(|job| {
        let group = &job.spec.groups[0];
        let JobTruth::Rigid(rigid) = job.truth else {
            panic!("{} has no recorded duration", job.key)
        };
        let workers = (group.min_workers, group.resources.milligpu);
        (&*job.key, job.submit_ms, workers, rigid.run_ms, rigid.end)
    });
    jobs.collect()
}

/// Builds a `.tar.gz` with the files under `data/`.
fn archive(files: &[(&str, &str)]) -> Vec<u8> {
    gzip(&uncompressed_archive(files))
}

fn uncompressed_archive(files: &[(&str, &str)]) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    for (name, text) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o644);
        archive
            .append_data(&mut header, format!("data/{name}"), text.as_bytes())
            .expect("memory is writable");
    }
    archive.into_inner().expect("memory is writable")
}

#[test]
fn helios_loads_users_virtual_clusters_and_end_states() {
    let loaded = read(TraceFormat::Helios, HELIOS).unwrap();
    let expected = [
        ("71", 0, (1, 4_000), 100_000, Completed),
        ("73", 3_600_000, (2, 8_000), 50_000, Cancelled),
        ("74", 7_200_000, (1, 1_000), 7_000, Failed),
    ];
    assert_eq!(jobs(&loaded), expected);
    assert_eq!(loaded.began_s, Some(1_590_998_400), "2020-06-01 08:00:00");
    assert_eq!(loaded.skipped, [("a job without GPUs", 1)]);
    let spec = &loaded.trace.jobs[1].spec;
    assert_eq!((spec.user.as_str(), spec.queue.as_str()), ("uBob", "vcB"));
    assert_eq!(spec.name, "73");
}

#[test]
fn helios_job_names_are_read_with_slashes_replaced() {
    let named = HELIOS
        .replace(",queue\n", ",jobname\n")
        .replace(",0\n", ",train/a\n");
    let loaded = read(TraceFormat::Helios, named).unwrap();
    assert_eq!(loaded.trace.jobs[1].spec.name, "train_a");
}

#[test]
fn helios_jobs_stay_in_their_virtual_cluster() {
    let text = "name = \"vcs\"\n[gpu_models.gpu]\n[[pools]]\nname = \"p\"\ngpu = \"gpu\"\nnodes = 2\n\
        gpus_per_node = 8\nlabels = { vc = \"vcA\" }";
    let limits = ClusterLimits::from_cluster(&parse_cluster(text));
    let loaded = load_within(TraceFormat::Helios, memory_source("x", HELIOS), &limits).unwrap();
    let reason = "the cluster has no nodes of its virtual cluster";
    assert_eq!(loaded.skipped, [("a job without GPUs", 1), (reason, 2)]);
    assert_eq!(loaded.trace.jobs.len(), 1);
    let group = &loaded.trace.jobs[0].spec.groups[0];
    assert_eq!(group.node_labels["vc"], "vcA");
}

#[test]
fn pai_keeps_fractional_gpus() {
    let loaded = read(TraceFormat::Pai, PAI).unwrap();
    // `plan_gpu` is in percent of a GPU. Above 100, it is rounded up to whole GPUs.
    let expected = [
        ("j2-tensorflow", 0, (1, 250), 50_000, Failed),
        ("j1-worker", 600_000, (2, 500), 300_000, Completed),
        ("j4-tensorflow", 1_000_000, (3, 2_000), 10_000, Completed),
    ];
    assert_eq!(jobs(&loaded), expected);
    let skipped = [
        ("a task without GPUs", 1),
        ("its end is not known", 1),
        ("it never started", 1),
        ("a task without instances", 1),
        ("it ended before it started", 1),
    ];
    assert_eq!(loaded.skipped, skipped);

    // The same rows with a header, and in an archive.
    let archived = archive(&[("pai_task_table.csv", PAI)]);
    for other in [format!("{PAI_HEADER}{PAI}").into_bytes(), archived] {
        let other = read(TraceFormat::Pai, other).unwrap();
        assert_eq!(other.trace, loaded.trace);
    }
}

#[test]
fn philly_jobs_keep_total_gpu_time_of_attempts() {
    let loaded = read(TraceFormat::Philly, PHILLY).unwrap();
    // A minute on 4 GPUs and another on 2 are 90 s on 4.
    assert_eq!(jobs(&loaded), [("app_1", 0, (1, 4_000), 90_000, Cancelled)]);
    let spec = &loaded.trace.jobs[0].spec;
    assert_eq!((spec.user.as_str(), spec.queue.as_str()), ("u1", "aa"));
    let skipped = [
        ("it never started", 1),
        ("it was not over yet", 1),
        ("it held no GPU for as long as a second", 1),
    ];
    assert_eq!(loaded.skipped, skipped);

    // The same log in an archive, after another file.
    let archived = archive(&[
        ("cluster_machine_list", "m1,8, 24GB\n"),
        ("cluster_job_log", PHILLY),
    ]);
    let other = read(TraceFormat::Philly, archived).unwrap();
    assert_eq!(other.trace, loaded.trace);
}

#[test]
fn philly_log_errors_report_line_and_key() {
    // Text to replace, its replacement, and the start of the expected error.
    let cases = [
        (
            "Killed",
            "Gone",
            "x:2: key `status`: `Gone` is not a status",
        ),
        (
            "2017-10-07 02:01:00",
            "soon",
            "x:2: key `attempts[2].end_time`: `soon` is not a date",
        ),
        (
            "2017-10-07 02:01:00",
            "2017-10-07 00:59:00",
            "x:2: key `attempts[2].end_time`: it lies before the start",
        ),
        (
            "\"2017-10-07 01:00:00\"",
            "null",
            "x:2: key `submitted_time`: missing",
        ),
        (
            "\"u1\"",
            "1",
            "x:20: invalid type: integer `1`, expected a string",
        ),
        ("    },\n", "    ", "x:11: expected `,` or `}`"),
        ("]}]}\n]\n", "]}]}\n", "x:27: the array does not end"),
        ("[\n", "", "x:1: column `timestamp`: this column is missing"),
    ];
    for (from, to, expected) in cases {
        let corrupted = PHILLY.replacen(from, to, 1);
        assert_ne!(corrupted, PHILLY, "{from}");
        let error = read(TraceFormat::Philly, corrupted).expect_err(to);
        assert_starts_with(&error, expected);
        assert_contains(&error, "; hint: ");
    }
}

#[test]
fn truncated_archive_or_missing_member_is_reported() {
    let other = archive(&[("pai_job_table.csv", "a,b\n")]);
    let error = read(TraceFormat::Pai, other).unwrap_err();
    assert_starts_with(&error, "x: the archive has no file pai_task_table.csv");

    let plain = uncompressed_archive(&[("pai_task_table.csv", PAI)]);
    // Cut the archive within the member's 512-byte header, and twice after it.
    for length in [300, 700, 900] {
        let error = read(TraceFormat::Pai, &plain[..length]).unwrap_err();
        assert_contains(&error, "cut short or damaged");
    }
}

#[test]
fn gavel_json_rates_are_solo_v100_rates() {
    let folder = tempfile::tempdir().unwrap();
    let rates = folder.path().join("rates.json");
    let open = |rates_text: &str, trace: &str| {
        std::fs::write(&rates, rates_text).unwrap();
        let options = LoadOptions {
            profiles: Some(rates.clone()),
            ..LoadOptions::default()
        };
        let source = InputSource::from_bytes("11cb48.trace", trace)?;
        let limits = ClusterLimits::unlimited();
        load(TraceFormat::PhillyGavel, source, &options, &limits)
    };
    let loaded = open(THROUGHPUTS, GAVEL).unwrap();
    // 1,000 steps at 4 per second take 250 s.
    let expected = [("11cb48-1", 0, (1, 2_000), 250_000, Completed)];
    assert_eq!(jobs(&loaded), expected);
    // A rate of 0 counts as unknown.
    let error = open(THROUGHPUTS, &GAVEL.replace("ResNet-18", "A3C")).expect_err("no rate");
    assert_contains(&error, "no rate is known for `A3C`");

    for (corrupted, expected) in [
        (
            THROUGHPUTS.replace("4.0", "\"fast\""),
            "rates.json:4: invalid type: string",
        ),
        (
            THROUGHPUTS.replace("v100", "a100"),
            "rates.json: key `v100`: no rates",
        ),
        // Keys with a worker count belong to a different table of Gavel's.
        (
            THROUGHPUTS
                .replace("\"A3C\": {", "\"('A3C', 1)\": {")
                .replace("0.0", "1.0"),
            "rates.json: key `v100`: no rates",
        ),
    ] {
        assert_contains(&open(&corrupted, GAVEL).unwrap_err(), expected);
    }
}

#[test]
fn format_is_detected_from_start_of_file() {
    let pai = archive(&[("pai_task_table.csv", PAI)]);
    let philly = archive(&[("cluster_gpu_util", "time\n"), ("cluster_job_log", PHILLY)]);
    let pai_named = format!("{PAI_HEADER}{PAI}");
    let cases: [(&[u8], TraceFormat); 20] = [
        (HELIOS.as_bytes(), TraceFormat::Helios),
        (
            b"job_id,arrival_s,service_sec,gpu_count\n",
            TraceFormat::Helios,
        ),
        (PAI.as_bytes(), TraceFormat::Pai),
        (pai_named.as_bytes(), TraceFormat::Pai),
        (&pai, TraceFormat::Pai),
        (PHILLY.as_bytes(), TraceFormat::Philly),
        (&philly, TraceFormat::Philly),
        (
            b"timestamp,duration,num_gpus,gpu_time,cluster\n",
            TraceFormat::Philly,
        ),
        (
            b"vc,submitted_time,num_gpus,duration_s\n",
            TraceFormat::Philly,
        ),
        (GAVEL.as_bytes(), TraceFormat::PhillyGavel),
        (
            b"name,time,application,num_replicas,batch_size\n",
            TraceFormat::Sia,
        ),
        (
            b"name,cpu_milli,memory_mib,num_gpu,gpu_milli,gpu_spec\n",
            TraceFormat::Openb,
        ),
        (
            b"instance_sn,role,app_name,cpu_request,gpu_request\n",
            TraceFormat::Dlrm,
        ),
        (
            b"gmt_create,predict_type,exec_time_seconds\n",
            TraceFormat::Genai,
        ),
        (b"; Version: 2.2\n", TraceFormat::Swf),
        (
            b"  1 0 5 60 4 -1 -1 4 120 -1 1 7 -1 -1 2 -1 -1 -1\n",
            TraceFormat::Swf,
        ),
        (
            b"JobID|User|Submit|Start|End|State|AllocTRES\n",
            TraceFormat::Sacct,
        ),
        (
            b"\xef\xbb\xbfjob_id,submit_s,user,family,gpus,run_s,end,expected_s\r\n",
            TraceFormat::BerthCsv,
        ),
        (b"brthbkp1\0\0", TraceFormat::Berth),
        (
            b"\n\nname,time,application,num_replicas,batch_size\n",
            TraceFormat::Sia,
        ),
    ];
    for (bytes, expected) in cases {
        let mut source = memory_source("x", bytes);
        assert_eq!(detect_format(&mut source).ok(), Some(expected));
    }
}

#[test]
fn unknown_format_error_lists_formats() {
    for bytes in ["a,b\n1,2\n", "{}", "[1]", "1 2 3\n"] {
        let error = detect_format(&mut memory_source("x", bytes)).expect_err(bytes);
        assert_starts_with(&error, "x: ");
        for format in TraceFormat::value_variants() {
            assert_contains(&error, &format.name());
        }
    }
}

#[test]
fn format_detection_consumes_no_input() {
    let mut source = memory_source("x", archive(&[("cluster_job_log", PHILLY)]));
    let format = detect_format(&mut source).unwrap();
    let loaded = load_unlimited(format, source).unwrap();
    let expected = read(TraceFormat::Philly, PHILLY).unwrap();
    assert_eq!(loaded.trace, expected.trace);
}

#[test]
fn options_unsupported_by_format_are_rejected() {
    let arrivals = LoadOptions {
        arrivals: Some(("orders.tsv".into(), 1)),
        ..LoadOptions::default()
    };
    let profiles = LoadOptions {
        profiles: Some("rates.csv".into()),
        ..LoadOptions::default()
    };
    let limits = ClusterLimits::unlimited();
    for (options, flag) in [(arrivals, "--arrivals"), (profiles, "--profiles")] {
        let source = memory_source("x", HELIOS);
        let error = load(TraceFormat::Helios, source, &options, &limits).unwrap_err();
        let expected =
            format!("{flag}: workloads of the format helios have none; hint: leave it out");
        assert_starts_with(&error, &expected);
    }
}

proptest::proptest! {
    #[test]
    fn loaders_never_panic(bytes: Vec<u8>, start in 0usize..900, archived: bool) {
        let published = [(TraceFormat::Helios, HELIOS), (TraceFormat::Pai, PAI), (TraceFormat::Philly, PHILLY)];
        for (format, text) in published {
            let original = if archived {
                uncompressed_archive(&[("pai_task_table.csv", PAI), ("cluster_job_log", PHILLY)])
            } else {
                text.as_bytes().to_vec()
            };
            let mutated = corrupt(&original, start, &bytes);
            let _ = detect_format(&mut memory_source("x", mutated.clone()));
            let _ = read(format, mutated);
        }
    }
}
