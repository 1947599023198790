//! Tests clusters with many users: loading and reporting, backfill over whole runs, the choice of GPU models, and fair
//! share under overload.

use std::collections::BTreeMap;

use berth_scaling::random::ScalingRng;
use serde_json::Value;

use crate::run::{CLUSTER, job_metric, report, run_in};
use crate::support::{CSV_HEADER, write};

const COMMON_OPTIONS: &str = "--per-job jobs.out --checkpoint-every never";

fn cluster(nodes: u32, gpus_per_node: u32) -> String {
    CLUSTER
        .replace("nodes = 1", &format!("nodes = {nodes}"))
        .replace("per_node = 1", &format!("per_node = {gpus_per_node}"))
}

fn run_files(files: &[(&str, &str)], options: &str) -> Value {
    let folder = tempfile::tempdir().expect("a temporary folder");
    for (name, text) in files {
        write(folder.path(), name, text);
    }
    let options = format!("--trace jobs.csv --cluster c.toml {COMMON_OPTIONS} {options}");
    run_in(folder.path(), &options)
}

/// Runs a trace that has its own header. `policy` may be followed by further options.
fn run_trace(cluster: &str, trace: &str, policy: &str) -> Value {
    let files = [("c.toml", cluster), ("jobs.csv", trace)];
    run_files(&files, &format!("--policy {policy}"))
}

/// On two GPUs, bo's gang waits for ann's job, and cy's short job could run meanwhile. Optional cells may be empty.
const JOBS_WITH_LIMITS: &str = "\
job_id,submit_s,user,family,gpus,run_s,end,expected_s,time_limit_s,wait_s,max_gpus
1,0,ann,a,1,1000,completed,,990,0,
2,10,bo,b,2,100,completed,,,3000,
3,20,cy,c,1,5,completed,,60,,
";

#[test]
fn time_limits_in_trace_allow_backfill() {
    for (options, wait_s) in [
        ("fifo", 0.0),
        ("easy --no-guarantees", 0.0),
        ("fifo --time-limits expected", 0.0),
        // cy's job waits from 20 s until the gang ends at 1,100 s.
        ("fifo --time-limits none", 1_080.0),
    ] {
        let run = run_trace(&cluster(2, 1), JOBS_WITH_LIMITS, options);
        assert_eq!(job_metric(&run, 2, "queue_s"), wait_s, "{options}");
    }
}

#[test]
fn report_has_recorded_and_simulated_waits() {
    let run = run_trace(&cluster(2, 1), JOBS_WITH_LIMITS, "fifo");
    // The first job ends in the grace period after its time limit.
    assert_eq!(job_metric(&run, 0, "end_s"), 1_000.0);
    // The trace records waits of 0 and 3,000 s.
    assert_eq!(run["recorded_waits"]["mean_s"], 1_500.0);
    // bo's gang waits for 990 s and runs for 100 s, so it takes 10.9 times its run time.
    assert_eq!(run["waits"]["by_width"]["2"]["mean_s"], 990.0);
    assert_eq!(run["waits"]["by_user"]["bo"]["bounded_slowdown"], 10.9);
    assert_eq!(run["waits"]["by_user"]["cy"]["bounded_slowdown"], 1.0);
}

#[test]
fn users_are_assigned_jobs_in_bursts() {
    let jobs = String::from_iter((0..400).map(|id| format!("{id},{id},u,f,1,1,completed,0\n")));
    let options = format!("--policy fifo --users 5 {COMMON_OPTIONS}");
    let run = report(CLUSTER, &jobs, &options);
    let changes =
        (1..400).filter(|index| run["per_job"][index]["user"] != run["per_job"][index - 1]["user"]);
    // Bursts of eight jobs on average make about 50 bursts, and some follow one of the same user.
    assert!((25..60).contains(&changes.count()));
    assert_eq!(run["waits"]["by_user"].as_object().unwrap().len(), 5);
}

#[test]
fn easy_plus_plus_backfills_by_the_last_two_runtimes_and_multifactor_prefers_the_light_user() {
    // Job 4 claims 9,000 s, although cy's earlier jobs took 10 s. Plain `easy` believes it, so the job waits from 500 s
    // until ann's gang ends at 1,120 s.
    let jobs = "0,0,cy,c,1,10,completed,9000\n\
        1,0,cy,c,1,10,completed,9000\n\
        2,20,ann,a,1,1000,completed,1000\n\
        3,30,ann,b,2,100,completed,100\n\
        4,500,cy,c,1,10,completed,9000\n";
    for (policy, wait_s) in [("easy", 620.0), ("easy++", 0.0), ("multifactor", 0.0)] {
        let options = format!("--policy {policy} --no-guarantees {COMMON_OPTIONS}");
        let run = report(&cluster(2, 1), jobs, &options);
        assert_eq!(job_metric(&run, 4, "queue_s"), wait_s, "{policy}");
    }
}

#[test]
fn gang_behind_sweep_starts_before_max_delay() {
    // The sweep runs without a time limit, and then with one.
    for limit_s in [0, 3_600] {
        let mut jobs = CSV_HEADER.replace("expected_s", "expected_s,time_limit_s");
        jobs += "600,5000,bo,gang,16,900,completed,,\n";
        for id in 1..600 {
            let run_s = 500 + id * 37 % 200;
            jobs += &format!("{id},0,ann,sweep,1,{run_s},completed,,{limit_s}\n");
        }
        let run = run_trace(&cluster(2, 8), &jobs, "learned");
        // The report lists jobs in order of submission, so the gang is last.
        let gang_index = 599;
        let gang_wait_s = job_metric(&run, gang_index, "queue_s");
        let longest_run_s = 700.0;
        assert!(
            gang_wait_s < 3.0 * longest_run_s,
            "{}",
            run["per_job"][gang_index]
        );
    }
}

#[test]
fn trace_saved_by_a_spreadsheet_gives_the_same_waits() {
    let clean = format!("{CSV_HEADER}1,0,ann,a,1,100,completed,\n2,10,bo,b,1,5,completed,\n");
    for jobs in [
        clean.replace(',', ";"),
        clean.replace(',', "\t"),
        clean.replace('\n', "\r"),
        clean.replace('\n', "\n  \n,,,,,,,\n"),
        clean.replace("gpus", "GPUs"),
    ] {
        let run = run_trace(&cluster(1, 1), &jobs, "fifo");
        // The second job waits from 10 s until the first ends at 100 s.
        assert_eq!(job_metric(&run, 1, "queue_s"), 90.0, "{jobs:?}");
    }
}

const TWO_MODELS: &str = r#"
gpu_models = { k80 = { speed = 0.25 }, v100 = {} }
pools = [
    { name = "slow", gpu = "k80", nodes = 1, gpus_per_node = 8 },
    { name = "fast", gpu = "v100", nodes = 2, gpus_per_node = 8 },
]
"#;

#[test]
fn long_gang_waits_for_fast_model_even_when_overdue() {
    let jobs = "0,0,ann,a,8,20000,completed,20000\n\
        1,10,bo,gang,16,80000,completed,80000\n\
        2,20,cy,c,1,60,completed,60\n\
        3,9000,cy,c,1,60,completed,60\n";
    let options = format!("--policy learned --check {COMMON_OPTIONS}");
    let run = report(TWO_MODELS, jobs, &options);
    assert_eq!(run["per_job"][1]["gpu_models"], "v100");
    // The gang starts when job 0 frees the second fast node. The small jobs start on arrival.
    assert_eq!(
        [1, 2, 3].map(|job| job_metric(&run, job, "start_s")),
        [20_000.0, 20.0, 9_000.0]
    );
}

#[test]
fn slow_model_is_probed_by_one_short_job_and_no_long_job() {
    // A probe runs a job on a model where its family's speed is unknown, which is too costly for a long job.
    for (run_s, probes) in [(200, 1), (20_000, 0)] {
        let family =
            (1..30).map(|id| format!("{id},{},bo,f,1,{run_s},completed,{run_s}\n", 5 * id * run_s));
        // ann's job keeps a third of the cluster busy, since a nearly idle cluster does not probe.
        let jobs = "0,0,ann,a,8,4000000,completed,0\n".to_owned() + &String::from_iter(family);
        let options = format!("--policy learned:weights=no {COMMON_OPTIONS}");
        let run = report(TWO_MODELS, &jobs, &options);
        let on_slow_model = (1..30).filter(|job| run["per_job"][job]["gpu_models"] == "k80");
        assert_eq!(on_slow_model.count(), probes);
    }
}

/// Returns each user's GPU time relative to an equal share, in a month in which all demand twice their share.
fn shares_under_overload(policy: &str, site: &str) -> BTreeMap<String, f64> {
    const MONTH_S: f64 = 30.0 * 86_400.0;
    // An equal share is a sixth of 64 GPUs.
    const DEMAND_GPUS_PER_USER: f64 = 21.0;
    // User, GPUs, mean run time, and the ratio of stated to true run time.
    let users = [
        ("brief", 2, 5_000.0, 1.0),
        ("long", 1, 80_000.0, 1.0),
        ("wide", 16, 20_000.0, 1.0),
        ("silent", 4, 20_000.0, 0.0),
        ("honest", 4, 20_000.0, 1.0),
        ("understating", 4, 20_000.0, 0.003),
    ];
    let mut rng = ScalingRng::new(1, 0);
    let mut jobs = CSV_HEADER.to_owned();
    for (user, gpus, mean_s, estimate_factor) in users {
        let mut at_s = 0.0;
        while at_s < MONTH_S {
            let run_s = mean_s * (0.2 + 1.6 * rng.uniform());
            jobs += &format!(
                "{user}{at_s:.0},{at_s:.0},{user},f,{gpus},{run_s:.0},completed,{:.0}\n",
                run_s * estimate_factor
            );
            at_s += f64::from(gpus) * run_s / DEMAND_GPUS_PER_USER;
        }
    }

    let cluster = format!("site = 'site.toml'\n{}", cluster(8, 8));
    let run = run_files(
        &[
            ("c.toml", &cluster),
            ("site.toml", site),
            ("jobs.csv", &jobs),
        ],
        &format!("--policy {policy}"),
    );

    let mut shares = BTreeMap::<String, f64>::new();
    for (index, job) in run["per_job"].as_array().expect("rows").iter().enumerate() {
        let allocated_s = job_metric(&run, index, "end_s").min(MONTH_S)
            - job_metric(&run, index, "start_s").min(MONTH_S);
        let user = job["user"].as_str().expect("a user name").to_owned();
        *shares.entry(user).or_default() += allocated_s * job_metric(&run, index, "gpus");
    }
    let equal = shares.values().sum::<f64>() / users.len() as f64;
    shares.values_mut().for_each(|share| *share /= equal);
    shares
}

mod long {
    #[test]
    fn users_of_competing_teams_stay_near_their_share() {
        let site = "teams.x.members = ['brief', 'wide', 'silent']\nteams.y.members = ['long', 'honest', 'understating']";
        for policy in ["learned", "fifo"] {
            let shares = super::shares_under_overload(policy, site);
            println!("{policy}: {shares:.3?}");
            assert!(shares.values().all(|share| (0.9..1.15).contains(share)));
        }
    }

    #[test]
    fn users_get_fair_share_under_overload_regardless_of_estimates() {
        for policy in ["learned", "fifo"] {
            let shares = super::shares_under_overload(policy, "[teams]");
            println!("{policy}: {shares:.3?}");
            assert!(shares.values().all(|share| (0.95..1.05).contains(share)));
            assert!(shares["understating"] < 1.01 * shares["honest"]);
        }
    }
}
