//! Traces as their publishers ship them: columns, archives and gaps are theirs, all rows are made up.

use berth_sim::cluster;
use berth_sim::input::{InputError, Source};
use berth_sim::load::{Extras, Format, Limits, Loaded, guess, load};
use berth_world::workload_sim::{End, Truth};
use clap::ValueEnum;
use flate2::Compression;
use flate2::write::GzEncoder;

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

fn read(format: Format, bytes: impl Into<Vec<u8>>) -> Result<Loaded, InputError> {
    let source = Source::memory("x", bytes)?;
    load(format, source, &Extras::default(), &Limits::none())
}

/// Key, submission, workers x thousandths of GPUs, duration and end.
type Job<'l> = (&'l str, u64, (u32, u32), u64, End);

fn jobs(loaded: &Loaded) -> Vec<Job<'_>> {
    let jobs = loaded.trace.jobs.iter().map(|job| {
        let group = &job.spec.groups[0];
        let Truth::Rigid(rigid) = job.truth else {
            panic!("{} has no recorded duration", job.key)
        };
        let workers = (group.min_workers, group.resources.milligpu);
        (
            job.key.as_str(),
            job.submit_ms,
            workers,
            rigid.run_ms,
            rigid.end,
        )
    });
    jobs.collect()
}

/// A compressed archive of files in a folder.
fn archive(files: &[(&str, &str)]) -> Vec<u8> {
    let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::default()));
    for (name, text) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o644);
        archive
            .append_data(&mut header, format!("data/{name}"), text.as_bytes())
            .expect("it is memory");
    }
    let packed = archive.into_inner().and_then(GzEncoder::finish);
    packed.expect("it is memory")
}

#[test]
fn helios_tells_users_virtual_clusters_and_ends() {
    let loaded = read(Format::Helios, HELIOS).expect("it is sound");
    let wanted = [
        ("71", 0, (1, 4_000), 100_000, End::Completed),
        ("73", 3_600_000, (2, 8_000), 50_000, End::Cancelled),
        ("74", 7_200_000, (1, 1_000), 7_000, End::Failed),
    ];
    assert_eq!(jobs(&loaded), wanted);
    assert_eq!(loaded.began_s, Some(1_590_998_400));
    assert_eq!(loaded.skipped, [("a job without GPUs", 1)]);
    let spec = &loaded.trace.jobs[1].spec;
    assert_eq!((spec.user.as_str(), spec.queue.as_str()), ("uBob", "vcB"));
    assert_eq!(spec.name, "73");
    let named = HELIOS
        .replace(",queue\n", ",jobname\n")
        .replace(",0\n", ",train/a\n");
    let loaded = read(Format::Helios, named).expect("it is sound");
    assert_eq!(loaded.trace.jobs[1].spec.name, "train_a");
}

#[test]
fn helios_jobs_stay_in_their_virtual_cluster() {
    let text = "name = \"vcs\"\n[gpu_models.gpu]\n[[pools]]\nname = \"p\"\ngpu = \"gpu\"\nnodes = 2\n\
        gpus_per_node = 8\nlabels = { vc = \"vcA\" }";
    let limits = Limits::of(&cluster::read("c.toml", text).expect("it is sound").cluster);
    let source = Source::memory("x", HELIOS).expect("memory can be read");
    let loaded = load(Format::Helios, source, &Extras::default(), &limits).expect("it is sound");
    let reason = "the cluster has no nodes of its virtual cluster";
    assert_eq!(loaded.skipped, [("a job without GPUs", 1), (reason, 2)]);
    assert_eq!(loaded.trace.jobs.len(), 1);
    let group = &loaded.trace.jobs[0].spec.groups[0];
    assert_eq!(group.node_labels["vc"], "vcA");
}

#[test]
fn pai_keeps_parts_of_a_gpu() {
    let loaded = read(Format::Pai, PAI).expect("it is sound");
    let wanted = [
        ("j2-tensorflow", 0, (1, 250), 50_000, End::Failed),
        ("j1-worker", 600_000, (2, 500), 300_000, End::Completed),
        (
            "j4-tensorflow",
            1_000_000,
            (3, 2_000),
            10_000,
            End::Completed,
        ),
    ];
    assert_eq!(jobs(&loaded), wanted);
    let left_out = [
        ("a task without GPUs", 1),
        ("its end is not known", 1),
        ("it never started", 1),
        ("a task without instances", 1),
        ("it ended before it started", 1),
    ];
    assert_eq!(loaded.skipped, left_out);
    let packed = archive(&[("pai_task_table.csv", PAI)]);
    for other in [format!("{PAI_HEADER}{PAI}").into_bytes(), packed] {
        let other = read(Format::Pai, other).expect("it is sound");
        assert_eq!(other.trace, loaded.trace);
    }
}

#[test]
fn philly_jobs_hold_what_their_attempts_held() {
    let loaded = read(Format::Philly, PHILLY).expect("it is sound");
    // A minute on 4 GPUs and another on 2 are 90 s on 4.
    assert_eq!(
        jobs(&loaded),
        [("app_1", 0, (1, 4_000), 90_000, End::Cancelled)]
    );
    let spec = &loaded.trace.jobs[0].spec;
    assert_eq!((spec.user.as_str(), spec.queue.as_str()), ("u1", "aa"));
    let left_out = [
        ("it never started", 1),
        ("it was not over yet", 1),
        ("it held no GPU for as long as a second", 1),
    ];
    assert_eq!(loaded.skipped, left_out);
    let packed = archive(&[
        ("cluster_machine_list", "m1,8, 24GB\n"),
        ("cluster_job_log", PHILLY),
    ]);
    let other = read(Format::Philly, packed).expect("it is sound");
    assert_eq!(other.trace, loaded.trace);
}

#[test]
fn what_is_wrong_in_a_log_of_philly_is_told_with_line_and_key() {
    let faults = [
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
    for (from, to, wanted) in faults {
        let wrong = PHILLY.replacen(from, to, 1);
        assert_ne!(wrong, PHILLY, "{from}");
        let error = read(Format::Philly, wrong).expect_err(to).to_string();
        assert!(error.starts_with(wanted), "{to}: {error}");
        assert!(error.contains("; hint: "), "{error}");
    }
}

#[test]
fn an_archive_without_the_file_or_cut_short_is_told_as_such() {
    let other = archive(&[("pai_job_table.csv", "a,b\n")]);
    let error = read(Format::Pai, other)
        .expect_err("another table")
        .to_string();
    assert!(
        error.starts_with("x: the archive has no file pai_task_table.csv"),
        "{error}"
    );
    let mut plain = Vec::new();
    let packed = archive(&[("pai_task_table.csv", PAI)]);
    std::io::copy(
        &mut flate2::read::GzDecoder::new(packed.as_slice()),
        &mut plain,
    )
    .expect("it is memory");
    for kept in [300, 700, 900] {
        let error = read(Format::Pai, &plain[..kept])
            .expect_err("it is cut")
            .to_string();
        assert!(error.contains("cut short or damaged"), "{kept}: {error}");
    }
}

#[test]
fn gavels_own_rates_are_those_of_jobs_alone_on_a_v100() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let rates = folder.path().join("rates.json");
    let open = |rates_text: &str, trace: &str| {
        std::fs::write(&rates, rates_text).expect("it can be written");
        let extras = Extras {
            profiles: Some(rates.clone()),
            ..Extras::default()
        };
        let source = Source::memory("11cb48.trace", trace)?;
        load(Format::PhillyGavel, source, &extras, &Limits::none())
    };
    let loaded = open(THROUGHPUTS, GAVEL).expect("it is sound");
    let wanted = [("11cb48-1", 0, (1, 2_000), 250_000, End::Completed)];
    assert_eq!(jobs(&loaded), wanted);
    let error = open(THROUGHPUTS, &GAVEL.replace("ResNet-18", "A3C")).expect_err("no rate");
    assert!(
        error.to_string().contains("no rate is known for `A3C`"),
        "{error}"
    );
    for (wrong, wanted) in [
        (
            THROUGHPUTS.replace("4.0", "\"fast\""),
            "rates.json:4: invalid type: string",
        ),
        (
            THROUGHPUTS.replace("v100", "a100"),
            "rates.json: key `v100`: no rates",
        ),
        (
            THROUGHPUTS
                .replace("\"A3C\": {", "\"('A3C', 1)\": {")
                .replace("0.0", "1.0"),
            "rates.json: key `v100`: no rates",
        ),
    ] {
        let error = open(&wrong, GAVEL).expect_err("it is wrong").to_string();
        assert!(error.contains(wanted), "{error}");
    }
}

#[test]
fn a_format_is_told_by_the_beginning_of_its_file() {
    let pai = archive(&[("pai_task_table.csv", PAI)]);
    let philly = archive(&[("cluster_gpu_util", "time\n"), ("cluster_job_log", PHILLY)]);
    let pai_named = format!("{PAI_HEADER}{PAI}");
    let cases: [(&[u8], Format); 20] = [
        (HELIOS.as_bytes(), Format::Helios),
        (b"job_id,arrival_s,service_sec,gpu_count\n", Format::Helios),
        (PAI.as_bytes(), Format::Pai),
        (pai_named.as_bytes(), Format::Pai),
        (&pai, Format::Pai),
        (PHILLY.as_bytes(), Format::Philly),
        (&philly, Format::Philly),
        (
            b"timestamp,duration,num_gpus,gpu_time,cluster\n",
            Format::Philly,
        ),
        (b"vc,submitted_time,num_gpus,duration_s\n", Format::Philly),
        (GAVEL.as_bytes(), Format::PhillyGavel),
        (
            b"name,time,application,num_replicas,batch_size\n",
            Format::Sia,
        ),
        (
            b"name,cpu_milli,memory_mib,num_gpu,gpu_milli,gpu_spec\n",
            Format::Openb,
        ),
        (
            b"instance_sn,role,app_name,cpu_request,gpu_request\n",
            Format::Dlrm,
        ),
        (
            b"gmt_create,predict_type,exec_time_seconds\n",
            Format::Genai,
        ),
        (b"; Version: 2.2\n", Format::Swf),
        (
            b"  1 0 5 60 4 -1 -1 4 120 -1 1 7 -1 -1 2 -1 -1 -1\n",
            Format::Swf,
        ),
        (
            b"JobID|User|Submit|Start|End|State|AllocTRES\n",
            Format::Sacct,
        ),
        (
            b"\xef\xbb\xbfjob_id,submit_s,user,family,gpus,run_s,end,expected_s\r\n",
            Format::BerthCsv,
        ),
        (b"brthbkp1\0\0", Format::Berth),
        (
            b"\n\nname,time,application,num_replicas,batch_size\n",
            Format::Sia,
        ),
    ];
    for (bytes, wanted) in cases {
        let mut source = Source::memory("x", bytes).expect("memory can be read");
        assert_eq!(guess(&mut source).ok(), Some(wanted));
    }
    for bytes in ["a,b\n1,2\n", "{}", "[1]", "1 2 3\n"] {
        let mut source = Source::memory("x", bytes).expect("memory can be read");
        let error = guess(&mut source).expect_err(bytes).to_string();
        let all = Format::value_variants().iter();
        assert!(
            error.starts_with("x: ") && all.clone().all(|f| error.contains(&f.name())),
            "{error}"
        );
    }
}

#[test]
fn a_guess_leaves_everything_to_be_read() {
    let mut source =
        Source::memory("x", archive(&[("cluster_job_log", PHILLY)])).expect("it is memory");
    let format = guess(&mut source).expect("it is known");
    let loaded = load(format, source, &Extras::default(), &Limits::none()).expect("it is sound");
    assert_eq!(
        loaded.trace,
        read(Format::Philly, PHILLY).expect("it is sound").trace
    );
}

#[test]
fn what_a_format_has_no_use_for_is_refused() {
    let arrivals = Extras {
        arrivals: Some(("orders.tsv".into(), 1)),
        ..Extras::default()
    };
    let profiles = Extras {
        profiles: Some("rates.csv".into()),
        ..Extras::default()
    };
    for (extras, wanted) in [
        (
            arrivals,
            "--arrivals: workloads of the format helios have none; hint: leave it out",
        ),
        (
            profiles,
            "--profiles: workloads of the format helios have none; hint: leave it out",
        ),
    ] {
        let source = Source::memory("x", HELIOS).expect("memory can be read");
        let error = load(Format::Helios, source, &extras, &Limits::none()).expect_err(wanted);
        assert!(error.to_string().starts_with(wanted), "{error}");
    }
}

proptest::proptest! {
    #[test]
    fn no_bytes_make_them_panic(bytes: Vec<u8>, at in 0usize..900, packed: bool) {
        let published = [(Format::Helios, HELIOS), (Format::Pai, PAI), (Format::Philly, PHILLY)];
        for (format, text) in published {
            let mut mixed = match packed {
                true => archive(&[("pai_task_table.csv", PAI), ("cluster_job_log", PHILLY)]),
                false => text.as_bytes().to_vec(),
            };
            if packed {
                let mut plain = Vec::new();
                let mut reader = flate2::read::GzDecoder::new(mixed.as_slice());
                std::io::copy(&mut reader, &mut plain).expect("it is memory");
                mixed = plain;
            }
            let at = at.min(mixed.len());
            let to = (at + bytes.len() / 2).min(mixed.len());
            mixed.splice(at..to, bytes.iter().copied());
            let mut source = Source::memory("x", mixed.clone()).expect("memory can be read");
            let _ = guess(&mut source);
            let _ = read(format, mixed);
        }
    }
}
