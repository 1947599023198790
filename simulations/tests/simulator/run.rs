//! Tests `berth-sim run` through its command line: the effects of its options, and the keys of its JSON report.

use std::collections::BTreeSet;
use std::path::Path;

use berth_sim::cli::{Command, SimArgs};
use berth_sim::experiment::{PreparedWorkload, run};
use berth_sim::generate;
use berth_sim::input::InputSource;
use berth_sim::load::{self, ClusterLimits, LoadOptions, TraceFormat};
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

/// Runs `berth-sim run` and returns its report. Arguments with a dot are files in `folder`.
pub(crate) fn run_in(folder: &Path, options: &str) -> Value {
    let options = options.split_whitespace().map(|word| {
        if word.contains('.') {
            folder.join(word).display().to_string()
        } else {
            word.to_owned()
        }
    });
    let json = folder.join("out.json");
    let first = ["berth-sim", "run", "--json"].map(str::to_owned);
    let args = first.into_iter().chain([json.display().to_string()]);
    let parsed = SimArgs::try_parse_from(args.chain(options)).expect("it is a command line");
    let Command::Run(options) = parsed.command else {
        panic!("it runs")
    };
    run::run(&options).expect("it runs");
    let text = std::fs::read(json).expect("it was written");
    serde_json::from_slice(&text).expect("it is JSON")
}

pub(crate) fn job_metric(report: &Value, job: usize, key: &str) -> f64 {
    report["per_job"][job][key].as_f64().expect("a number")
}

/// A long job, and a short one that takes its GPU after 40 minutes.
pub(crate) const EVICTION_JOBS: &str =
    "0,0,u,long,1,20000,completed,20000\n1,2400,u,short,1,60,completed,60\n";

#[test]
fn eviction_costs_restart_and_loses_work_only_without_checkpoints() {
    let run = |options: &str| {
        let options = format!("--policy srtf:preempt=yes --per-job jobs.out {options}");
        report(CLUSTER, EVICTION_JOBS, &options)
    };
    let defaults = run("");
    assert_eq!(job_metric(&defaults, 0, "restarts"), 1.0, "{defaults}");
    assert_eq!(
        job_metric(&defaults, 0, "lost_gpu_s"),
        0.0,
        "it was asked to save"
    );
    assert_eq!(job_metric(&defaults, 0, "restart_gpu_s"), 30.0);
    assert_eq!(job_metric(&defaults, 0, "end_s"), 20_000.0 + 60.0 + 30.0);

    let no_checkpoints = run("--restart-cost 2m --checkpoint-every never --no-guarantees");
    assert_eq!(job_metric(&no_checkpoints, 0, "lost_gpu_s"), 2_400.0);
    assert_eq!(job_metric(&no_checkpoints, 0, "restart_gpu_s"), 120.0);
    assert_eq!(no_checkpoints["lost_gpu_hours"], 2_400.0 / 3_600.0);

    let free = run("--restart-cost 0s --checkpoint-every continuous");
    assert_eq!(job_metric(&free, 0, "end_s"), 20_060.0);
    assert_eq!(free["lost_gpu_hours"], 0.0);
}

#[test]
fn node_failure_loses_work_since_last_checkpoint() {
    let failing =
        CLUSTER.to_owned() + "mean_time_between_failures = \"2h\"\nrepair_time = \"1m\"\n";
    let job = "0,0,u,f,1,100000,completed,0\n";
    let run = |options: &str| report(&failing, job, &format!("--policy fifo {options}"));
    let defaults = run("");
    let restarts = &defaults["restarts_per_job"];
    let lost = &defaults["lost_gpu_hours"];
    let restarts = restarts.as_f64().unwrap();
    let lost = lost.as_f64().unwrap();
    assert!(restarts > 1.0, "{defaults}");
    assert!(lost > 0.0 && lost < 0.5 * restarts, "{defaults}");
    let free = run("--restart-cost 0s --checkpoint-every 0s");
    assert_eq!(free["lost_gpu_hours"], 0.0);
}

#[test]
fn gpu_failure_restarts_job_and_slowdown_delays_it() {
    let job = "0,0,u,f,1,100000,completed,0\n";
    let run = |keys: &str| report(&(CLUSTER.to_owned() + keys), job, "--policy fifo");
    let healthy = run("");
    assert_eq!(healthy["makespan_s"], 100_000.0);
    let slow = run("gpu_mean_time_between_slowdowns = \"2h\"\ngpu_slowdown_time = \"2h\"\n");
    assert!(slow["makespan_s"].as_f64() > Some(110_000.0), "{slow}");
    let broken = run("gpu_mean_time_between_failures = \"5h\"\ngpu_repair_time = \"1h\"\n");
    assert!(broken["restarts_per_job"].as_f64() > Some(0.0), "{broken}");
    assert!(broken["lost_gpu_hours"].as_f64() > Some(0.0), "{broken}");
}

#[test]
fn elastic_jobs_use_free_gpus() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let cluster = CLUSTER.replace("gpus_per_node = 1", "gpus_per_node = 8");
    write(folder.path(), "c.toml", &cluster);
    let jobs = HEADER.replace("expected_s", "expected_s,max_gpus")
        + "0,0,u,f,1,6000,completed,0,8\n1,100000,u,f,1,6000,completed,0,1\n";
    write(folder.path(), "jobs.csv", &jobs);
    let options =
        "--trace jobs.csv --format berth-csv --cluster c.toml --policy fifo --per-job j.out";
    let report = run_in(folder.path(), options);
    let jct_s = job_metric(&report, 0, "jct_s");
    assert!(
        (880.0..920.0).contains(&jct_s),
        "6.7 times as fast on 8: {jct_s}"
    );
    assert_eq!(job_metric(&report, 1, "jct_s"), 6_000.0);
}

fn four_node_cluster() -> String {
    CLUSTER.replace("nodes = 1\n", "nodes = 4\n")
}

/// Returns the completion time of an elastic job with 6,000 s of work, alone on the cluster.
fn elastic_jct_s(cluster: &str, steps: Option<&str>) -> f64 {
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
    job_metric(&run_in(folder.path(), &options), 0, "jct_s")
}

#[test]
fn elastic_speed_follows_family_step_times() {
    let cluster = four_node_cluster();
    let linear = "[usual.a]\ncompute = 0.1\nlocal = 0\nwide = 0\n";
    assert_eq!(
        elastic_jct_s(&cluster, Some(linear)),
        1_500.0,
        "four times as fast"
    );
    let named = format!("{linear}[f.a]\ncompute = 0.1\nlocal = 0\nwide = 0.1\n");
    assert_eq!(
        elastic_jct_s(&cluster, Some(&named)),
        3_000.0,
        "half of a step is waiting"
    );
}

#[test]
fn oversubscribed_uplinks_slow_elastic_jobs() {
    let cluster = four_node_cluster();
    let racks = "[wiring]\nnodes_per_rack = 1\nrack_oversubscription = 3\n";
    let oversubscribed = format!("{racks}{cluster}");
    assert_eq!(elastic_jct_s(&cluster, None), 1_630.5, "3.68 times as fast");
    assert_eq!(
        elastic_jct_s(&oversubscribed, None),
        1_891.5,
        "3.17 times as fast"
    );
    let steps = "[usual.a]\ncompute = 0.1\nlocal = 0\nwide = 0.1\n";
    assert_eq!(
        elastic_jct_s(&oversubscribed, Some(steps)),
        6_000.0,
        "three times as long to wait"
    );
}

#[test]
fn generated_elastic_jobs_load_as_elastic() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let file = folder.path().join("jobs.csv");
    let count_elastic = |share: &str| {
        let args = [
            "berth-sim",
            "generate",
            "--jobs",
            "400",
            "--elastic",
            share,
            "-o",
        ];
        let args = args.map(str::to_owned).into_iter();
        let parsed = SimArgs::try_parse_from(args.chain([file.display().to_string()]));
        let Command::Generate(options) = parsed.expect("it is a command line").command else {
            panic!("it makes jobs")
        };
        generate::run(&options).expect("it can be written");
        let source = InputSource::open(&file).expect("it is there");
        let loaded = load::load(
            TraceFormat::BerthCsv,
            source,
            &LoadOptions::default(),
            &ClusterLimits::unlimited(),
        );
        let jobs = loaded.expect("it is sound").trace.jobs;
        assert_eq!(jobs.len(), 400);
        let groups = jobs.iter().map(|job| &job.spec.groups[0]);
        groups
            .filter(|group| group.max_workers > group.min_workers)
            .count()
    };
    assert_eq!(count_elastic("0"), 0);
    let elastic = count_elastic("0.5");
    assert!((80..320).contains(&elastic), "{elastic} of 400");
}

#[test]
fn jobs_needing_pool_growth_are_noted_without_autoscaler() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let growable = CLUSTER.replace("nodes = 1\n", "nodes = 1\nmax_nodes = 4\n");
    write(folder.path(), "c.toml", &growable);
    let jobs = HEADER.to_owned() + "0,0,u,f,1,60,completed,60\n1,0,u,f,4,60,completed,60\n";
    write(folder.path(), "jobs.csv", &jobs);
    let notes = |policy: &str| {
        let file = |name: &str| folder.path().join(name).display().to_string();
        let args = [
            "berth-sim",
            "run",
            "--format",
            "berth-csv",
            "--policy",
            policy,
        ];
        let files = ["--trace", &file("jobs.csv"), "--cluster", &file("c.toml")];
        let parsed = SimArgs::try_parse_from(args.iter().chain(&files)).expect("it is sound");
        let Command::Run(options) = parsed.command else {
            panic!("it runs")
        };
        let workload = PreparedWorkload::open(&options.workload, policy).expect("it is sound");
        workload.notes.join("\n")
    };
    let notice = notes("fifo");
    assert!(
        notice.starts_with("1 jobs only fit once pools have grown"),
        "{notice}"
    );
    assert_eq!(notes("autoscale+fifo"), "");
}

const COMMON_KEYS: [&str; 22] = [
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

fn common_keys_and<'k>(extra: &[&'k str]) -> BTreeSet<&'k str> {
    COMMON_KEYS.iter().chain(extra).copied().collect()
}

#[test]
fn json_report_has_exactly_the_documented_keys() {
    let plain = report(CLUSTER, EVICTION_JOBS, "--policy fifo");
    assert_eq!(keys(&plain), common_keys_and(&[]));

    let listed = report(CLUSTER, EVICTION_JOBS, "--policy fifo --per-job jobs.out");
    assert_eq!(keys(&listed), common_keys_and(&["per_job"]));
    let row = "job user gpus submit_s start_s end_s jct_s queue_s restarts gpu_s lost_gpu_s \
               restart_gpu_s outcome gpu_models";
    assert_eq!(
        keys(&listed["per_job"][0]),
        row.split_whitespace().collect()
    );

    let priced = CLUSTER.to_owned() + "price_per_hour = 2\n";
    let priced = report(&priced, EVICTION_JOBS, "--policy fifo");
    assert_eq!(
        keys(&priced),
        common_keys_and(&["node_hours", "cost", "pools"])
    );
}

#[test]
fn service_reports_unserved_requests() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    write(folder.path(), "c.toml", CLUSTER);
    // 60 requests of 10 s each in 5 minutes would need two GPUs.
    let rows = (0..60).map(|n| format!("2024-11-15 16:{:02}:{:02},10.0,m\n", n / 12, n % 12 * 5));
    let requests = "gmt_create,exec_time_seconds,checkpoint_model_version_id\n".to_owned();
    write(
        folder.path(),
        "r.csv",
        &(requests + &rows.collect::<String>()),
    );
    let options = "--trace r.csv --format genai --cluster c.toml --policy fifo";
    let report = run_in(folder.path(), options);
    assert_eq!(keys(&report), common_keys_and(&["requests"]));
    let requests = |key: &str| report["requests"][key].as_f64().expect("a number");
    assert!((requests("asked") - 60.0).abs() < 1e-6, "{report}");
    // After a warm-up of 22.7 s, the GPU serves 0.1 of the 0.2 requests per second.
    let unserved = 60.0 - 0.1 * (300.0 - 22.7);
    assert!((requests("unserved") - unserved).abs() < 1e-6, "{report}");
}

#[test]
fn packing_run_reports_allocation_at_each_load() {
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
    assert_eq!(keys(&packed), common_keys_and(&["gpu_allocation_at"]));
    let allocated = packed["gpu_allocation_at"].as_object().expect("an object");
    let loads: BTreeSet<String> = (80..=130).map(|load: u32| load.to_string()).collect();
    assert_eq!(allocated.keys().cloned().collect::<BTreeSet<_>>(), loads);
    assert_eq!(
        (&allocated["80"], &allocated["130"]),
        (&80.0.into(), &100.0.into())
    );
}
