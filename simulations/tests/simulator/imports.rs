//! Histories as sites export them and people pass them on: `sacct` with any options, saved by any program, and logs in the
//! Standard Workload Format.

use berth_sim::cluster;
use berth_sim::describe::Description;
use berth_sim::input::{InputError, Source};
use berth_sim::load::{Extras, Format, Limits, Loaded, guess, load};
use berth_world::workload_sim::Truth;

const NAMES: &str = "JobIDRaw|JobName|User|Submit|Start|End|Elapsed|State|AllocTRES";
const ROWS: [&str; 3] = [
    "41|bert|ana|2026-01-30T08:00:00|2026-01-30T08:01:00|2026-01-30T09:01:00|01:00:00|COMPLETED|cpu=16,gres/gpu=4,mem=64G,node=1",
    "42|resnet|ben|2026-01-31T08:00:00|2026-01-31T08:00:00|2026-02-01T10:00:00|1-02:00:00|FAILED|cpu=32,gres/gpu=8,mem=1.5T,node=2",
    "43|prep|eve|2026-02-01T12:00:00|2026-02-01T12:00:10|2026-02-01T12:00:40|00:00:30|CANCELLED by 7|cpu=4,mem=8G,node=1",
];

fn open(text: impl Into<Vec<u8>>, limits: &Limits) -> Result<Loaded, InputError> {
    let mut source = Source::memory("jobs.txt", text).expect("memory can be read");
    let format = guess(&mut source)?;
    assert!(matches!(format, Format::Sacct | Format::Swf), "{format:?}");
    load(format, source, &Extras::default(), limits)
}

fn read(text: impl Into<Vec<u8>>) -> Loaded {
    open(text, &Limits::none()).unwrap_or_else(|error| panic!("{error}"))
}

fn refused(text: impl Into<Vec<u8>>) -> String {
    let refused = open(text, &Limits::none()).expect_err("it cannot be read");
    refused.to_string()
}

/// Key, workers, thousandths of a GPU for each, and seconds, of every job.
fn jobs(loaded: &Loaded) -> Vec<(&str, u32, u32, u64)> {
    let jobs = loaded.trace.jobs.iter().map(|job| {
        let Truth::Rigid(rigid) = &job.truth else {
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

const JOBS: [(&str, u32, u32, u64); 3] = [
    ("41", 1, 4_000, 3_600),
    ("42", 2, 4_000, 93_600),
    ("43", 1, 0, 30),
];

fn file(names: &str, rows: &[&str]) -> String {
    let mut lines = vec![names];
    lines.extend(rows);
    lines.join("\n") + "\n"
}

/// One job with these fields behind `7|ana|SUBMIT|START|END`.
fn job(names: &str, fields: &str) -> Loaded {
    let times = "2026-03-03T01:00:00|2026-03-03T01:00:00|2026-03-03T03:00:00";
    read(format!(
        "JobIDRaw|User|Submit|Start|End|{names}\n7|ana|{times}|{fields}\n"
    ))
}

#[test]
fn any_separator_and_any_program_give_the_same_jobs() {
    let plain = file(NAMES, &ROWS);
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
    for (what, bytes) in cases {
        let loaded = read(bytes);
        assert_eq!(jobs(&loaded), JOBS, "{what}");
        assert_eq!(loaded.bad_rows.count, 0, "{what}");
    }
}

#[test]
fn months_in_one_file_are_one_history() {
    // The second month has other columns, and a job that ended in both.
    let january = file(NAMES, &ROWS[..2]);
    let february = "JobIDRaw|User|Submit|Start|End|State|ReqTRES|AllocTRES\n\
        42|ben|2026-01-31T08:00:00|2026-01-31T08:00:00|2026-02-01T10:00:00|FAILED||cpu=32,gres/gpu=8,node=2\n\
        43|eve|2026-02-01T12:00:00|2026-02-01T12:00:10|2026-02-01T12:00:40|COMPLETED||cpu=4,node=1\n";
    let loaded = read(format!("{january}{february}"));
    assert_eq!(jobs(&loaded), JOBS);
    assert_eq!(loaded.skipped, [("a job that was there before", 1)]);
    assert_eq!(loaded.bad_rows.count, 0);
}

#[test]
fn a_job_that_was_queued_again_is_another_run() {
    let text = "JobIDRaw|User|Submit|Start|End|State|AllocTRES\n\
        7|ana|2026-03-03T01:00:00|2026-03-03T01:00:00|2026-03-03T02:00:00|PREEMPTED|gres/gpu=1\n\
        7|ana|2026-03-03T02:00:00|2026-03-03T02:05:00|2026-03-03T02:35:00|NODE_FAIL|gres/gpu=1\n\
        7|ana|2026-03-03T02:35:00|2026-03-03T02:40:00|2026-03-03T02:50:00|COMPLETED|gres/gpu=1\n";
    let wanted = [
        ("7", 1, 1_000, 3_600),
        ("7#2", 1, 1_000, 1_800),
        ("7#3", 1, 1_000, 600),
    ];
    assert_eq!(jobs(&read(text)), wanted);
}

#[test]
fn what_slurm_counted_goes_before_two_clocks() {
    let run_s = |names: &str, fields: &str| {
        let names = format!("State|AllocTRES{names}");
        jobs(&job(&names, &format!("COMPLETED|gres/gpu=1{fields}")))[0].3
    };
    assert_eq!(run_s("", ""), 7_200);
    assert_eq!(run_s("|Elapsed", "|00:30:00"), 1_800);
    assert_eq!(run_s("|ElapsedRaw", "|1800"), 1_800);
    assert_eq!(run_s("|Suspended", "|01:00:00"), 3_600);
}

#[test]
fn clocks_of_sites_are_understood() {
    let seconds = |submit: &str, start: &str, end: &str| {
        let names = "JobIDRaw|User|Submit|Start|End|State|AllocTRES";
        let loaded = read(format!(
            "{names}\n7|ana|{submit}|{start}|{end}|COMPLETED|cpu=1\n"
        ));
        (loaded.began_s, jobs(&loaded)[0].3)
    };
    let plain = seconds(
        "2026-01-31T08:00:00",
        "2026-01-31T08:00:00",
        "2026-01-31T09:00:00",
    );
    assert_eq!(plain, (Some(1_769_846_400), 3_600));
    // The hours of the day stay those of the site.
    let zoned = seconds(
        "2026-01-31T08:00:00+0100",
        "2026-01-31T08:00:00+0100",
        "2026-01-31T09:00:00+0100",
    );
    assert_eq!(zoned, plain);
    // A night on which clocks are put back, with and without zones.
    let autumn = seconds(
        "2025-10-26T02:30:00+0200",
        "2025-10-26T02:50:00+0200",
        "2025-10-26T02:10:00+0100",
    );
    assert_eq!(autumn.1, 1_200);
    let autumn = seconds(
        "2025-10-26T02:30:00",
        "2025-10-26T02:50:00",
        "2025-10-26T02:10:00",
    );
    assert_eq!(autumn.1, 1_200);
    assert_eq!(seconds("1769842800", "1769842800", "1769846400").1, 3_600);
}

#[test]
fn gpus_are_found_wherever_a_version_tells_them() {
    let held = |names: &str, fields: &str| {
        let loaded = job(&format!("State|{names}"), &format!("COMPLETED|{fields}"));
        let (_, workers, milligpu, _) = jobs(&loaded)[0];
        (workers, milligpu)
    };
    assert_eq!(
        held("AllocTRES|AllocGRES", "cpu=16,node=1|gpu:4"),
        (1, 4_000)
    );
    assert_eq!(held("AllocGRES|NNodes", "gpu:a100:8(S:0-1)|2"), (2, 4_000));
    assert_eq!(held("AllocTRES|ReqGRES", "cpu=16,node=2|gpu:4"), (2, 4_000));
    assert_eq!(
        held("ReqTRES|AllocTRES", "cpu=1,gres/gpu=2|cpu=16,node=1"),
        (1, 2_000)
    );
    // A slice is a seventh of a GPU.
    assert_eq!(
        held("AllocTRES", "cpu=1,gres/gpu:a100_1g.5gb=2,gres/gpu=2"),
        (2, 142)
    );
    assert_eq!(
        held("AllocTRES", "cpu=1,gres/gpu:a100_3g.20gb=1,gres/gpu=1"),
        (1, 428)
    );
}

#[test]
fn what_the_figures_leave_open_is_told() {
    let shards = job("State|AllocTRES", "COMPLETED|cpu=1,gres/shard=4");
    let [remark] = shards.remarks.as_slice() else {
        panic!("{:?}", shards.remarks)
    };
    assert!(
        remark.contains("no GPUs: 1") && remark.contains("gres/shard"),
        "{remark}"
    );
    let none = job("State|AllocTRES", "COMPLETED|cpu=1");
    assert!(
        none.remarks.concat().contains("no job has GPUs"),
        "{:?}",
        none.remarks
    );
    assert!(
        job("State|AllocTRES", "COMPLETED|gres/gpu=1")
            .remarks
            .is_empty()
    );
}

#[test]
fn a_history_of_one_moment_has_a_pace() {
    let described = Description::of(&job("State|AllocTRES", "COMPLETED|gres/gpu=1"), None);
    assert_eq!((described.jobs, described.jobs_per_hour), (1, 1.0));
}

#[test]
fn gpu_models_are_those_of_the_cluster() {
    let text = "name = \"mixed\"\n[gpu_models.a100]\n[gpu_models.rtx4090]\n[gpu_models.rtx6000]\n[gpu_models.rtx6000ada]\n\
        [[pools]]\nname = \"a\"\ngpu = \"a100\"\nnodes = 1\ngpus_per_node = 8\n\
        [[pools]]\nname = \"b\"\ngpu = \"rtx4090\"\nnodes = 1\ngpus_per_node = 8\n\
        [[pools]]\nname = \"c\"\ngpu = \"rtx6000\"\nnodes = 1\ngpus_per_node = 8\n\
        [[pools]]\nname = \"d\"\ngpu = \"rtx6000ada\"\nnodes = 1\ngpus_per_node = 8\n";
    let limits = Limits::of(&cluster::read("c.toml", text).expect("it is sound").cluster);
    let cases: [(&str, &[&str]); 7] = [
        ("a100", &["a100"]),
        ("nvidia_a100-sxm4-80gb", &["a100"]),
        ("a100_1g.5gb", &["a100"]),
        ("NVIDIA_GeForce_RTX_4090", &["rtx4090"]),
        ("nvidia_rtx_6000_ada_generation", &["rtx6000ada"]),
        ("quadro_rtx_6000", &["rtx6000"]),
        ("h100", &[]),
    ];
    for (name, wanted) in cases {
        let times = "2026-03-03T01:00:00|2026-03-03T01:00:00|2026-03-03T03:00:00";
        let text = format!(
            "JobIDRaw|Submit|Start|End|State|AllocTRES\n7|{times}|COMPLETED|gres/gpu:{name}=1,gres/gpu=1\n"
        );
        let loaded = open(text, &limits).expect("it is sound");
        assert_eq!(
            loaded.trace.jobs[0].spec.groups[0].resources.gpu_types, wanted,
            "{name}"
        );
    }
}

#[test]
fn a_separator_in_a_text_costs_nothing() {
    let named = ROWS[0].replace("bert", "lr=0.1|wd=0|x");
    assert_eq!(jobs(&read(file(NAMES, &[&named, ROWS[1], ROWS[2]]))), JOBS);
    // Two texts, of which the second holds it.
    let names = format!("{NAMES}|Comment");
    let rows = ROWS.map(|row| format!("{row}|see a|b"));
    let rows: Vec<&str> = rows.iter().map(String::as_str).collect();
    assert_eq!(jobs(&read(file(&names, &rows))), JOBS);
}

#[test]
fn a_text_may_have_several_lines() {
    let named = ROWS[1].replace("resnet", "set -e\n\npython a.py | tee log\n");
    let loaded = read(file(NAMES, &[ROWS[0], &named, ROWS[2]]));
    assert_eq!(jobs(&loaded), JOBS);
    assert_eq!(loaded.bad_rows.count, 0);
}

#[test]
fn a_row_that_cannot_be_read_costs_that_row() {
    let cut = &ROWS[2][..60];
    let loaded = read(file(NAMES, &[ROWS[0], "(2 rows)", ROWS[1], cut]));
    assert_eq!(jobs(&loaded), JOBS[..2]);
    let bad = &loaded.bad_rows;
    let told: Vec<String> = bad.first.iter().map(ToString::to_string).collect();
    assert_eq!(bad.count, 2);
    assert!(
        told[0].starts_with("jobs.txt:3: 1 fields where 9"),
        "{told:?}"
    );
    assert!(
        told[1].starts_with("jobs.txt:5: ") && told[1].contains("before column"),
        "{told:?}"
    );
    // Most of them: that is no history.
    let said = refused(file(NAMES, &[ROWS[0], cut, cut, cut]));
    assert!(
        said.starts_with("jobs.txt:3: ") && said.contains("2 more of 4 jobs"),
        "{said}"
    );
}

#[test]
fn columns_of_fixed_width_are_read_unless_they_are_cut_off() {
    let [day, end] = ["2026-01-31T08:00:00", "2026-01-31T09:00:00"];
    let table = |list: &str| {
        let widths = [12, 9, 19, 19, 19, 10, 24];
        let line = |row: [&str; 7]| {
            let fields = row.iter().zip(widths);
            let fields = fields.map(|(field, width)| format!("{field:>width$}"));
            fields.collect::<Vec<_>>().join(" ")
        };
        let names = [
            "JobIDRaw",
            "User",
            "Submit",
            "Start",
            "End",
            "State",
            "AllocTRES",
        ];
        let lines = [
            line(names),
            widths.map(|width| "-".repeat(width)).join(" "),
            line(["7", "ana", day, day, end, "CANCELLED+", list]),
            line(["7.batch", "", day, day, end, "CANCELLED+", "cpu=4,node=1"]),
        ];
        lines.join("\n")
    };
    let loaded = read(table("cpu=4,gres/gpu=2,node=1"));
    assert_eq!(jobs(&loaded), [("7", 1, 2_000, 3_600)]);
    assert_eq!(loaded.skipped, [("a step of a job", 1)]);
    let said = refused(table("billing=4,cpu=4,gres/gp+"));
    assert!(
        said.contains("cut off") && said.contains("hint: add -P"),
        "{said}"
    );
}

#[test]
fn the_first_line_that_misses_says_what_to_change() {
    for (text, wanted) in [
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
        let said = refused(text);
        assert!(
            said.starts_with("jobs.txt:1: ") && said.contains(wanted),
            "{said}"
        );
    }
}

#[test]
fn frontiers_logs_name_the_gpus_behind_the_usual_fields() {
    let text = "; Version: 2.2\n; UnixStartTime: 1704067200\n\
        1 0 10 3600 2 -1 -1 2 7200 -1 1 3 1 -1 -1 -1 -1 -1 16 -1 frontier:excl:2x112\n\
        2 60 0 1800 112 -1 -1 112 3600 -1 1 4 1 -1 -1 -1 -1 -1 -1 -1 frontier:excl:1x112\n";
    assert_eq!(
        jobs(&read(text)),
        [("1", 2, 8_000, 3_600), ("2", 1, 0, 1_800)]
    );
}

#[test]
fn logs_that_were_put_together_keep_their_clocks() {
    let row = |submit: u32| format!("1 {submit} 0 60 4 -1 -1 4 -1 -1 1 7 -1 -1 -1 -1 -1 -1\n");
    let log = |start: u32| format!("; UnixStartTime: {start}\n{}", row(5));
    let loaded = read(log(2_000_000) + &log(1_000_000));
    let submitted: Vec<u64> = loaded.trace.jobs.iter().map(|job| job.submit_ms).collect();
    assert_eq!(
        (loaded.began_s, submitted),
        (Some(1_000_005), vec![0, 1_000_000_000])
    );
    let loaded = read(format!("{}1 soon 0\n", log(0)));
    assert_eq!((loaded.trace.jobs.len(), loaded.bad_rows.count), (1, 1));
}
