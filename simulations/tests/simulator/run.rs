//! `berth-sim run` as people call it: what its options do to the figures, and which keys its JSON has.

use std::collections::BTreeSet;
use std::path::Path;

use berth_sim::cli::{Arguments, Command};
use berth_sim::experiment::{Workload, run};
use berth_sim::generate;
use berth_sim::input::Source;
use berth_sim::load::{self, Extras, Format, Limits};
use clap::Parser;
use serde_json::Value;

pub(crate) const CLUSTER: &str = r#"
[gpu_models.a]

[[pools]]
name = "p"
gpu = "a"
nodes = 1
gpus_per_node = 1
"#;

const HEADER: &str = "job_id,submit_s,user,family,gpus,run_s,end,expected_s\n";

/// Runs jobs on a cluster, with further options, and reads the report.
pub(crate) fn report(cluster: &str, jobs: &str, options: &str) -> Value {
    let folder = tempfile::tempdir().expect("a temporary folder");
    write(folder.path(), "c.toml", cluster);
    write(folder.path(), "jobs.csv", &(HEADER.to_owned() + jobs));
    let options = format!("--trace jobs.csv --format berth-csv --cluster c.toml {options}");
    run_in(folder.path(), &options)
}

pub(crate) fn write(folder: &Path, name: &str, text: &str) {
    std::fs::write(folder.join(name), text).expect("it can be written");
}

/// Names with a dot are files of this folder.
pub(crate) fn run_in(folder: &Path, options: &str) -> Value {
    let options = options
        .split_whitespace()
        .map(|word| match word.contains('.') {
            true => folder.join(word).display().to_string(),
            false => word.to_owned(),
        });
    let json = folder.join("out.json");
    let first = ["berth-sim", "run", "--json"].map(str::to_owned);
    let line = first.into_iter().chain([json.display().to_string()]);
    let parsed = Arguments::try_parse_from(line.chain(options)).expect("it is a command line");
    let Command::Run(options) = parsed.command else {
        panic!("it runs")
    };
    run::run(&options).expect("it runs");
    let text = std::fs::read(json).expect("it was written");
    serde_json::from_slice(&text).expect("it is JSON")
}

pub(crate) fn of(report: &Value, job: usize, key: &str) -> f64 {
    report["per_job"][job][key].as_f64().expect("a number")
}

/// A long job, and a short one that takes its GPU after 40 minutes.
pub(crate) const EVICTED: &str =
    "0,0,u,long,1,20000,completed,20000\n1,2400,u,short,1,60,completed,60\n";

#[test]
fn an_eviction_costs_a_restart_and_work_only_if_the_job_never_saves() {
    let run = |options: &str| {
        let options = format!("--policy srtf:preempt=yes --per-job jobs.out {options}");
        report(CLUSTER, EVICTED, &options)
    };
    let usual = run("");
    assert_eq!(of(&usual, 0, "restarts"), 1.0, "{usual}");
    assert_eq!(of(&usual, 0, "lost_gpu_s"), 0.0, "it was asked to save");
    assert_eq!(of(&usual, 0, "restart_gpu_s"), 30.0);
    assert_eq!(of(&usual, 0, "end_s"), 20_000.0 + 60.0 + 30.0);

    let asked = run("--restart-cost 2m --checkpoint-every never --no-guarantees");
    assert_eq!(of(&asked, 0, "lost_gpu_s"), 2_400.0);
    assert_eq!(of(&asked, 0, "restart_gpu_s"), 120.0);
    assert_eq!(asked["lost_gpu_hours"], 2_400.0 / 3_600.0);

    let free = run("--restart-cost 0s --checkpoint-every continuous");
    assert_eq!(of(&free, 0, "end_s"), 20_060.0);
    assert_eq!(free["lost_gpu_hours"], 0.0);
}

#[test]
fn a_lost_node_takes_what_was_not_saved() {
    let fails = CLUSTER.to_owned() + "mean_time_between_failures = \"2h\"\nrepair_time = \"1m\"\n";
    let job = "0,0,u,f,1,100000,completed,0\n";
    let run = |options: &str| report(&fails, job, &format!("--policy fifo {options}"));
    let usual = run("");
    let (restarts, lost) = (&usual["restarts_per_job"], &usual["lost_gpu_hours"]);
    let (restarts, lost) = (restarts.as_f64().unwrap(), lost.as_f64().unwrap());
    assert!(restarts > 1.0, "{usual}");
    assert!(lost > 0.0 && lost < 0.5 * restarts, "{usual}");
    let free = run("--restart-cost 0s --checkpoint-every 0s");
    assert_eq!(free["lost_gpu_hours"], 0.0);
}

#[test]
fn a_gpu_that_breaks_ends_what_runs_on_it_and_a_slow_one_delays_it() {
    let job = "0,0,u,f,1,100000,completed,0\n";
    let run = |keys: &str| report(&(CLUSTER.to_owned() + keys), job, "--policy fifo");
    let sound = run("");
    assert_eq!(sound["makespan_s"], 100_000.0);
    let slow = run("gpu_mean_time_between_slowdowns = \"2h\"\ngpu_slowdown_time = \"2h\"\n");
    assert!(slow["makespan_s"].as_f64() > Some(110_000.0), "{slow}");
    let broken = run("gpu_mean_time_between_failures = \"5h\"\ngpu_repair_time = \"1h\"\n");
    assert!(broken["restarts_per_job"].as_f64() > Some(0.0), "{broken}");
    assert!(broken["lost_gpu_hours"].as_f64() > Some(0.0), "{broken}");
}

#[test]
fn elastic_jobs_use_what_is_free() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let cluster = CLUSTER.replace("gpus_per_node = 1", "gpus_per_node = 8");
    write(folder.path(), "c.toml", &cluster);
    let jobs = HEADER.replace("expected_s", "expected_s,max_gpus")
        + "0,0,u,f,1,6000,completed,0,8\n1,100000,u,f,1,6000,completed,0,1\n";
    write(folder.path(), "jobs.csv", &jobs);
    let options =
        "--trace jobs.csv --format berth-csv --cluster c.toml --policy fifo --per-job j.out";
    let report = run_in(folder.path(), options);
    let took_s = of(&report, 0, "jct_s");
    assert!(
        (880.0..920.0).contains(&took_s),
        "6.7 times as fast on 8: {took_s}"
    );
    assert_eq!(of(&report, 1, "jct_s"), 6_000.0);
}

/// Four nodes of one GPU each.
const FOUR: (&str, &str) = ("nodes = 1\n", "nodes = 4\n");

/// What an elastic job with 6,000 s of work takes on all of the cluster.
fn elastic_s(cluster: &str, steps: Option<&str>) -> f64 {
    let folder = tempfile::tempdir().expect("a temporary folder");
    write(folder.path(), "c.toml", cluster);
    let jobs =
        HEADER.replace("expected_s", "expected_s,max_gpus") + "0,0,u,f,1,6000,completed,0,4\n";
    write(folder.path(), "jobs.csv", &jobs);
    write(folder.path(), "steps.toml", steps.unwrap_or_default());
    let steps = steps.map_or("", |_| "--steps steps.toml");
    let options = format!(
        "--trace jobs.csv --format berth-csv --cluster c.toml --policy fifo --per-job j.out {steps}"
    );
    of(&run_in(folder.path(), &options), 0, "jct_s")
}

#[test]
fn elastic_jobs_go_by_the_steps_of_their_family() {
    let cluster = CLUSTER.replace(FOUR.0, FOUR.1);
    let linear = "[usual.a]\ncompute = 0.1\nlocal = 0\nwide = 0\n";
    assert_eq!(
        elastic_s(&cluster, Some(linear)),
        1_500.0,
        "four times as fast"
    );
    let named = format!("{linear}[f.a]\ncompute = 0.1\nlocal = 0\nwide = 0.1\n");
    assert_eq!(
        elastic_s(&cluster, Some(&named)),
        3_000.0,
        "half of a step is waiting"
    );
}

#[test]
fn elastic_jobs_pay_for_narrow_uplinks() {
    let cluster = CLUSTER.replace(FOUR.0, FOUR.1);
    let racks = "[wiring]\nnodes_per_rack = 1\nrack_oversubscription = 3\n";
    let narrow = format!("{racks}{cluster}");
    assert_eq!(elastic_s(&cluster, None), 1_630.5, "3.68 times as fast");
    assert_eq!(elastic_s(&narrow, None), 1_891.5, "3.17 times as fast");
    let steps = "[usual.a]\ncompute = 0.1\nlocal = 0\nwide = 0.1\n";
    assert_eq!(
        elastic_s(&narrow, Some(steps)),
        6_000.0,
        "three times as long to wait"
    );
}

#[test]
fn what_generate_makes_elastic_is_read_back_so() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let file = folder.path().join("jobs.csv");
    let make = |share: &str| {
        let line = [
            "berth-sim",
            "generate",
            "--jobs",
            "400",
            "--elastic",
            share,
            "-o",
        ];
        let line = line.map(str::to_owned).into_iter();
        let parsed = Arguments::try_parse_from(line.chain([file.display().to_string()]));
        let Command::Generate(options) = parsed.expect("it is a command line").command else {
            panic!("it makes jobs")
        };
        generate::run(&options).expect("it can be written");
        let source = Source::open(&file).expect("it is there");
        let loaded = load::load(
            Format::BerthCsv,
            source,
            &Extras::default(),
            &Limits::none(),
        );
        let jobs = loaded.expect("it is sound").trace.jobs;
        assert_eq!(jobs.len(), 400);
        let groups = jobs.iter().map(|job| &job.spec.groups[0]);
        groups
            .filter(|group| group.max_workers > group.min_workers)
            .count()
    };
    assert_eq!(make("0"), 0);
    let elastic = make("0.5");
    assert!((80..320).contains(&elastic), "{elastic} of 400");
}

#[test]
fn jobs_that_need_a_pool_to_grow_are_told_where_none_does() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let grows = CLUSTER.replace("nodes = 1\n", "nodes = 1\nmax_nodes = 4\n");
    write(folder.path(), "c.toml", &grows);
    let jobs = HEADER.to_owned() + "0,0,u,f,1,60,completed,60\n1,0,u,f,4,60,completed,60\n";
    write(folder.path(), "jobs.csv", &jobs);
    let notes = |policy: &str| {
        let file = |name: &str| folder.path().join(name).display().to_string();
        let line = [
            "berth-sim",
            "run",
            "--format",
            "berth-csv",
            "--policy",
            policy,
        ];
        let files = ["--trace", &file("jobs.csv"), "--cluster", &file("c.toml")];
        let parsed = Arguments::try_parse_from(line.iter().chain(&files)).expect("it is sound");
        let Command::Run(options) = parsed.command else {
            panic!("it runs")
        };
        let workload = Workload::open(&options.workload, policy).expect("it is sound");
        workload.notes.join("\n")
    };
    let told = notes("fifo");
    assert!(
        told.starts_with("1 jobs only fit once pools have grown"),
        "{told}"
    );
    assert_eq!(notes("autoscale+fifo"), "");
}

/// The keys that every run has.
const KEYS: [&str; 22] = [
    "policy",
    "trace",
    "jobs",
    "completed",
    "timed_out",
    "waits",
    "avg_jct_s",
    "p50_jct_s",
    "p90_jct_s",
    "p99_jct_s",
    "avg_queue_s",
    "makespan_s",
    "gpu_hours",
    "gpu_utilisation",
    "restarts_per_job",
    "lost_gpu_hours",
    "fragmentation",
    "decisions",
    "decision_ms_p50",
    "decision_ms_p99",
    "rounds",
    "wall_s",
];

fn keys(value: &Value) -> BTreeSet<&str> {
    let object = value.as_object().expect("an object");
    object.keys().map(String::as_str).collect()
}

fn with<'k>(more: &[&'k str]) -> BTreeSet<&'k str> {
    KEYS.iter().chain(more).copied().collect()
}

#[test]
fn scripts_find_the_keys_that_are_documented_and_no_others() {
    let plain = report(CLUSTER, EVICTED, "--policy fifo");
    assert_eq!(keys(&plain), with(&[]));

    let listed = report(CLUSTER, EVICTED, "--policy fifo --per-job jobs.out");
    assert_eq!(keys(&listed), with(&["per_job"]));
    let row = "job user gpus submit_s start_s end_s jct_s queue_s restarts gpu_s lost_gpu_s \
               restart_gpu_s outcome gpu_models";
    assert_eq!(
        keys(&listed["per_job"][0]),
        row.split_whitespace().collect()
    );

    let priced = CLUSTER.to_owned() + "price_per_hour = 2\n";
    let priced = report(&priced, EVICTED, "--policy fifo");
    assert_eq!(keys(&priced), with(&["node_hours", "cost", "pools"]));
}

#[test]
fn a_service_tells_what_it_could_not_serve() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    write(folder.path(), "c.toml", CLUSTER);
    // A model that needs 10 s for a picture and is asked for 60 of them in 5 minutes needs two GPUs.
    let rows = (0..60).map(|n| format!("2024-11-15 16:{:02}:{:02},10.0,m\n", n / 12, n % 12 * 5));
    let requests = "gmt_create,exec_time_seconds,checkpoint_model_version_id\n".to_owned();
    write(
        folder.path(),
        "r.csv",
        &(requests + &rows.collect::<String>()),
    );
    let options = "--trace r.csv --format genai --cluster c.toml --policy fifo";
    let report = run_in(folder.path(), options);
    assert_eq!(keys(&report), with(&["requests"]));
    let requests = |key: &str| report["requests"][key].as_f64().expect("a number");
    assert!((requests("asked") - 60.0).abs() < 1e-6, "{report}");
    // It serves 0.1 a second of 0.2, once it is warm after 22.7 s.
    let unserved = 60.0 - 0.1 * (300.0 - 22.7);
    assert!((requests("unserved") - unserved).abs() < 1e-6, "{report}");
}

#[test]
fn a_packing_run_tells_how_full_the_cluster_was_at_each_load() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let cluster = CLUSTER.replace("nodes = 1", "nodes = 100");
    write(folder.path(), "c.toml", &cluster);
    let numbers = |count: usize| {
        (0..count)
            .map(|n| n.to_string())
            .collect::<Vec<_>>()
            .join(" ")
    };
    let order = format!(
        "pod_order\t7\t{}\nnode_rank\t7\t{}\n",
        numbers(135),
        numbers(100)
    );
    write(folder.path(), "order.tsv", &order);
    let pods = (0..135).map(|pod| format!("p{pod:03},0,0,1,1000\n"));
    let pods =
        "name,cpu_milli,memory_mib,num_gpu,gpu_milli\n".to_owned() + &pods.collect::<String>();
    write(folder.path(), "pods.csv", &pods);
    let options = "--trace pods.csv --format openb --cluster c.toml --policy fgd \
                   --arrivals order.tsv --arrival-seed 7";
    let packed = run_in(folder.path(), options);
    assert_eq!(keys(&packed), with(&["gpu_allocation_at"]));
    let allocated = packed["gpu_allocation_at"].as_object().expect("an object");
    let loads: BTreeSet<String> = (80..=130).map(|load: u32| load.to_string()).collect();
    assert_eq!(allocated.keys().cloned().collect::<BTreeSet<_>>(), loads);
    assert_eq!(
        (&allocated["80"], &allocated["130"]),
        (&80.0.into(), &100.0.into())
    );
}
