//! Tests errors for malformed rows and files in every trace format.

use std::collections::HashMap;

use berth_sim::cluster;
use berth_sim::input::InputError;
use berth_sim::load::{ClusterLimits, LoadedTrace, TraceFormat, philly_gavel};

use crate::support::{corrupt, first_error, gzip, load_within, memory_source};

/// Replaces the first `from` in a valid file with `to`.
#[derive(Clone, Copy)]
struct RowCorruption {
    from: &'static str,
    to: &'static str,
    error_prefix: &'static str,
}

const fn replace(
    from: &'static str,
    to: &'static str,
    error_prefix: &'static str,
) -> Option<RowCorruption> {
    Some(RowCorruption {
        from,
        to,
        error_prefix,
    })
}

/// A valid file named `x`, and ways to corrupt it. A corruption is `None` if it does not apply to the format.
struct FormatCase {
    format: TraceFormat,
    text: &'static str,
    /// A misnamed column, or a missing field in a format without a header.
    missing: Option<RowCorruption>,
    /// A negative duration, or an end before its start.
    negative: Option<RowCorruption>,
    /// A repeated job id.
    duplicate: Option<RowCorruption>,
    /// More GPUs than the cluster has.
    oversized: Option<RowCorruption>,
}

const GAVEL: &str = "R\tcd x\t--steps\t0\t1000\t5\t2\nR\tcd x\t--steps\t0\t2000\t6\t1\n";

const PHILLY_LOG: &str = r#"[
    {"status": "Pass", "vc": "aa", "jobid": "app_1", "submitted_time": "2017-10-07 01:00:00", "user": "u1",
     "attempts": [{"start_time": "2017-10-07 01:10:00", "end_time": "2017-10-07 01:20:00",
                   "detail": [{"ip": "m1", "gpus": ["gpu0"]}]}]},
    {"status": "Failed", "vc": "bb", "jobid": "app_2", "submitted_time": "2017-10-07 02:00:00", "user": "u2",
     "attempts": [{"start_time": "2017-10-07 02:00:00", "end_time": "2017-10-07 03:00:00",
                   "detail": [{"ip": "m1", "gpus": ["gpu0", "gpu1"]}]}]}
]"#;

const CASES: &[FormatCase] = &[
    FormatCase {
        format: TraceFormat::Philly,
        text: "timestamp,duration,num_gpus,gpu_time,cluster\n\
            2017-10-09 07:01:55,66.0,1,66.0,11cb48\n2017-10-09 06:01:55,10.0,2,20.0,6214e9\n",
        missing: replace("num_gpus", "gpus", "x:1: column `num_gpus`"),
        negative: replace("10.0,2", "-10.0,2", "x:3: column `duration`"),
        duplicate: None,
        oversized: replace("10.0,2", "10.0,640", "x:3: column `num_gpus`: job "),
    },
    FormatCase {
        format: TraceFormat::Philly,
        text: "vc,submitted_time,num_gpus,duration_s\n6214e9,2017-08-14 23:27:00,1,3613015\n",
        missing: replace("num_gpus", "gpus", "x:1: column `num_gpus`"),
        negative: replace("3613015", "-1", "x:2: column `duration_s`"),
        duplicate: None,
        oversized: replace(",1,3613", ",640,3613", "x:2: column `num_gpus`: job "),
    },
    FormatCase {
        format: TraceFormat::Helios,
        text: "job_id,arrival_s,service_sec,gpu_count\na#0,100.0,50.5,1\nb#1,90.0,7.0,12\n",
        missing: replace("arrival_s", "arrival", "x:1: column `arrival_s`"),
        negative: replace("7.0", "-7.0", "x:3: column `service_sec`"),
        duplicate: replace(
            "b#1",
            "a#0",
            "x:3: column `job_id`: job `a#0` was on line 2 already",
        ),
        oversized: replace(
            ",12",
            ",640",
            "x:3: column `gpu_count`: job `b#1` is larger",
        ),
    },
    FormatCase {
        format: TraceFormat::Pai,
        text: "job_id,arrival_s,service_sec,gpu_count\na#0,100.0,50.5,1\nb#1,90.0,7.0,12\n",
        missing: replace("gpu_count", "gpus", "x:1: column `gpu_count`"),
        negative: replace("7.0", "-7.0", "x:3: column `service_sec`"),
        duplicate: replace(
            "b#1",
            "a#0",
            "x:3: column `job_id`: job `a#0` was on line 2 already",
        ),
        oversized: replace(
            ",12",
            ",640",
            "x:3: column `gpu_count`: job `b#1` is larger",
        ),
    },
    FormatCase {
        format: TraceFormat::Helios,
        text: "job_id,user,vc,gpu_num,cpu_num,node_num,state,submit_time,start_time,end_time,duration,queue\n\
            71,uAnn,vcA,4,16,1,COMPLETED,2020-06-01 08:00:00,2020-06-01 08:00:10,2020-06-01 08:01:50,100,10\n\
            72,uBob,vcB,8,32,1,FAILED,2020-06-01 09:00:00,2020-06-01 09:00:00,2020-06-01 09:00:50,50,0\n",
        missing: replace("gpu_num", "gpus", "x:1: column `gpu_num`"),
        negative: replace(",50,0", ",-50,0", "x:3: column `duration`"),
        duplicate: replace(
            "72,",
            "71,",
            "x:3: column `job_id`: job `71` was on line 2 already",
        ),
        oversized: replace(
            "vcB,8",
            "vcB,640",
            "x:3: column `gpu_num`: job `72` is larger",
        ),
    },
    FormatCase {
        format: TraceFormat::Pai,
        text: "j1,worker,2.0,Terminated,1000.0,1600.0,600.0,29.25,50.0,MISC\n\
            j2,worker,1.0,Failed,900.0,950.0,600.0,29.25,200.0,T4\n",
        missing: replace("200.0,T4", "200.0", "x:2: 9 fields where 10"),
        negative: replace("900.0", "-900.0", "x:2: column `start_time`"),
        duplicate: replace(
            "j2",
            "j1",
            "x:2: column `job_name`: job `j1-worker` was on line 1 already",
        ),
        oversized: replace(
            "2.0",
            "200.0",
            "x:1: column `plan_gpu`: job `j1-worker` is larger",
        ),
    },
    FormatCase {
        format: TraceFormat::Philly,
        text: PHILLY_LOG,
        missing: replace("vc", "cluster", "x:4: missing field `vc`"),
        negative: replace(
            "2017-10-07 03:00:00",
            "-2017-10-07 03:00:00",
            "x:5: key `attempts[0].end_time`",
        ),
        duplicate: replace("app_2", "app_1", "x:5: job `app_1` was on line 2 already"),
        oversized: None,
    },
    FormatCase {
        format: TraceFormat::Openb,
        text: "name,cpu_milli,memory_mib,num_gpu,gpu_milli,gpu_spec,qos,pod_phase,creation_time,deletion_time,scheduled_time\n\
            p2,4000,1024,2,1000,,LS,Failed,10,40,20\np1,1000,0,1,460,,LS,Running,5,25,5\n",
        missing: replace("gpu_milli", "gpu_mil", "x:1: column `gpu_milli`"),
        negative: replace("5,25,5", "5,2,5", "x:3: column `deletion_time`"),
        duplicate: replace(
            "p1,",
            "p2,",
            "x:3: column `name`: pod `p2` was on line 2 already",
        ),
        oversized: replace(
            "1,460",
            "64,1000",
            "x:3: column `num_gpu`: job `p1` is larger",
        ),
    },
    FormatCase {
        format: TraceFormat::Dlrm,
        text: "instance_sn,role,app_name,cpu_request,gpu_request,memory_request,creation_time,deletion_time\n\
            i0,HN,app_0,2,1,12.0,,\ni1,CN,app_0,2,0,6.5,100,250\n",
        missing: replace("gpu_request", "gpus", "x:1: column `gpu_request`"),
        negative: replace("100,250", "100,50", "x:3: column `deletion_time`"),
        duplicate: replace(
            "i1,",
            "i0,",
            "x:3: column `instance_sn`: job `i0` was on line 2 already",
        ),
        oversized: replace(
            "2,1,12.0",
            "2,64,12.0",
            "x:2: column `gpu_request`: job `i0` is larger",
        ),
    },
    FormatCase {
        format: TraceFormat::Genai,
        text: "gmt_create,predict_type,predict_status,exec_time_seconds,groupId,checkpoint_model_version_id\n\
            2024-11-15 16:57:50,TXT_2_IMG,SUCCEED,32.0,G0000,M0000\n",
        missing: replace(
            "exec_time_seconds",
            "seconds",
            "x:1: column `exec_time_seconds`",
        ),
        negative: replace("32.0", "-32.0", "x:2: column `exec_time_seconds`"),
        duplicate: None,
        oversized: None,
    },
    FormatCase {
        format: TraceFormat::Swf,
        text: "; Version: 2.2\n\
            1 0 5 60 4 -1 -1 4 120 -1 1 7 -1 -1 2 -1 -1 -1\n\
            3 20 5 60 8 -1 -1 8 -1 -1 0 8 -1 -1 2 -1 -1 -1\n",
        missing: replace("3 20 5 60 8 -1", "3 20 5 60 8", "x:3: 17 fields where 18"),
        negative: replace("3 20 5 60", "3 20 5 -60", "x:3: column `run time`"),
        duplicate: None,
        oversized: replace(
            "60 8 -1 -1 8",
            "60 640 -1 -1 640",
            "x:3: column `allocated processors`: job `3` is larger",
        ),
    },
    FormatCase {
        format: TraceFormat::Sacct,
        text: "JobIDRaw|User|Partition|Submit|Start|End|State|Timelimit|AllocTRES\n\
            7|ann|gpu|2026-01-01T00:00:00|2026-01-01T00:01:00|2026-01-01T01:01:00|COMPLETED|02:00:00|cpu=1,gres/gpu=8,node=2\n\
            9|bob|gpu|2026-01-01T00:06:00|2026-01-01T00:06:10|2026-01-01T00:06:20|COMPLETED|1-00:00:00|gres/gpu=4,node=1\n",
        missing: replace("State", "States", "x:1: column `State`"),
        negative: replace("00:06:20", "00:06:05", "x:3: column `End`"),
        duplicate: None,
        oversized: replace(
            "gpu=4",
            "gpu=640",
            "x:3: column `AllocTRES`: job `9` is larger",
        ),
    },
    FormatCase {
        format: TraceFormat::BerthCsv,
        text: "job_id,submit_s,user,family,gpus,run_s,end,expected_s\n\
            1,0.25,user3,family12,4,903.118,completed,3600\n2,9,user3,family12,0.5,1,failed,0\n",
        missing: replace("family", "kind", "x:1: column `family`"),
        negative: replace("903.118", "-903.118", "x:2: column `run_s`"),
        duplicate: replace(
            "\n2,",
            "\n1,",
            "x:3: column `job_id`: job `1` was on line 2 already",
        ),
        oversized: replace("12,4,", "12,640,", "x:2: column `gpus`: job `1` is larger"),
    },
    FormatCase {
        format: TraceFormat::PhillyGavel,
        text: GAVEL,
        missing: replace("\t6\t1", "\t6", "x:2: 6 fields where 7"),
        negative: replace("2000", "-2000", "x:2: column `total_steps`"),
        duplicate: None,
        oversized: replace(
            "\t6\t1",
            "\t6\t640",
            "x:2: column `scale_factor`: job `x-2` is larger",
        ),
    },
];

fn read(format: TraceFormat, bytes: impl Into<Vec<u8>>) -> Result<LoadedTrace, InputError> {
    let file = cluster::open("sia-het64").expect("the cluster is built in");
    let limits = ClusterLimits::from_cluster(&file.cluster);
    let source = memory_source("x", bytes);
    match format {
        // Gavel keeps the rates of job types in a separate file.
        TraceFormat::PhillyGavel => {
            let rates = HashMap::from([("R".to_owned(), 4.0)]);
            philly_gavel::read(source, &rates, &limits)
        }
        _ => load_within(format, source, &limits),
    }
}

#[test]
fn row_errors_report_their_location_in_every_format() {
    let mut failures = Vec::new();
    for case in CASES {
        let format = case.format;
        read(format, case.text).unwrap_or_else(|error| panic!("{format:?}: {error}"));
        let corruptions = [case.missing, case.negative, case.duplicate, case.oversized];
        for RowCorruption {
            from,
            to,
            error_prefix,
        } in corruptions.into_iter().flatten()
        {
            let corrupted = case.text.replacen(from, to, 1);
            assert_ne!(corrupted, case.text, "{from}");
            let error = first_error(read(format, corrupted));
            let message = error.map_or("no error".to_owned(), |error| error.to_string());
            if !message.starts_with(error_prefix) || !message.contains("; hint: ") {
                failures.push(format!(
                    "{format:?}, {to}: {message} instead of {error_prefix}"
                ));
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn truncated_file_is_reported_in_every_format() {
    for case in CASES {
        let compressed = gzip(case.text.as_bytes());
        assert!(read(case.format, compressed.clone()).is_ok());
        // Cut off gzip's trailer of 8 bytes, and the end of the data.
        let truncated = &compressed[..compressed.len() - 12];
        let message = read(case.format, truncated).unwrap_err().to_string();
        assert!(
            message.starts_with("x") && message.contains("cut short or damaged"),
            "{:?}: {message}",
            case.format
        );
    }
}

proptest::proptest! {
    #[test]
    fn gavel_loader_never_panics(bytes: Vec<u8>, start in 0usize..80) {
        let _ = read(TraceFormat::PhillyGavel, corrupt(GAVEL.as_bytes(), start, &bytes));
        let _ = read(TraceFormat::PhillyGavel, bytes);
    }
}
