//! Frameworks find out by their own code where their ranks run: `tests/frameworks` has the versions.

use std::path::{Path, PathBuf};
use std::process::Command;

use berth_tests::cluster::{Cluster, Plan};
use serde_json::{Value, json};

const AGENTS: usize = 2;
/// Ranks of the jobs; two on each node.
const RANKS: u32 = 4;

fn here(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("frameworks")
        .join(name)
}

/// The frameworks' sources and Open MPI, installed once.
fn installed() -> PathBuf {
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join("frameworks");
    // Tests run at the same time, each in a process of its own.
    std::fs::create_dir_all(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let lock = std::fs::File::create(dir.with_extension("lock")).unwrap();
    lock.lock().unwrap();
    let mut install = Command::new("python3");
    let done = install.arg(here("install.py")).arg(&dir).output().unwrap();
    let told = String::from_utf8_lossy(&done.stderr);
    assert!(done.status.success(), "{told}");
    berth_tests::network::isolate().unwrap();
    dir
}

/// Two nodes that tell themselves apart by their addresses, as hosts do.
async fn start() -> Cluster {
    let plan = Plan {
        masters: 1,
        agents: AGENTS,
        ..Plan::default()
    };
    let mut cluster = Cluster::lay_out(plan).await.unwrap();
    for (number, agent) in cluster.agents.iter().enumerate() {
        let text = std::fs::read_to_string(&agent.config).unwrap();
        let address = format!("address = \"127.0.0.1{}\"\n", number + 1);
        std::fs::write(&agent.config, address + &text).unwrap();
    }
    cluster.start_master(1).unwrap();
    for agent in 0..AGENTS {
        cluster.start_agent(agent).unwrap();
    }
    let ready = cluster.ready().await;
    cluster.explain(ready).unwrap();
    cluster
}

/// What each rank of a job with these settings is told by the frameworks.
async fn detect(cluster: &Cluster, dir: &Path, settings: &[&str]) -> Vec<Value> {
    let path = cluster.dir().join("detect.json");
    let file = json!({
        "command": [dir.join("bin/python"), here("detect.py")],
        "workers": RANKS,
        "gpus": 1,
        "env": { "PYTHONPATH": dir.join("sources") },
        "restart": { "max_restarts": 0 },
    });
    std::fs::write(&path, file.to_string()).unwrap();
    let mut args = vec!["submit", "--wait", "-o", "json", path.to_str().unwrap()];
    args.extend(settings.iter().flat_map(|setting| ["--set", *setting]));
    let job = cluster.berth(&args).await.unwrap();
    let view: Value = serde_json::from_str(&job.out).unwrap();
    let id = view["id"].as_str().unwrap().to_owned();
    let mut ranks = Vec::new();
    for rank in 0..RANKS {
        let rank = rank.to_string();
        let logs = cluster
            .berth(&["logs", &id, "--rank", &rank])
            .await
            .unwrap();
        let last = logs.out.lines().last().unwrap_or_default();
        ranks.push(serde_json::from_str(last).unwrap_or_else(|_| panic!("{settings:?}: {logs:?}")));
    }
    ranks
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_framework_finds_its_place() {
    let dir = tokio::task::spawn_blocking(installed).await.unwrap();
    let cluster = start().await;
    let place =
        |rank: u32, size: u32, local: u32| json!({ "rank": rank, "size": size, "local": local });
    // Rank 0 is on either node, and all have to meet there.
    let with_main = |all: &[Value], rank, local| {
        let main = all[0]["lightning"]["main"].clone();
        assert!(
            ["127.0.0.11", "127.0.0.12"]
                .map(Value::from)
                .contains(&main),
            "{main}"
        );
        let mut place = place(rank, RANKS, local);
        place["main"] = main;
        place
    };

    // Each with a GPU of its own, as if it were alone on its node.
    let all = detect(&cluster, &dir, &[]).await;
    for (rank, told) in (0..).zip(&all) {
        let expected = with_main(&all, rank, 0);
        assert_eq!(told["lightning"], expected);
        assert_eq!(told["jax"], expected);
        assert_eq!(told["accelerate"], place(rank, RANKS, 0));
    }
    // All GPUs of a node, by the number on it.
    let all = detect(&cluster, &dir, &["gpu_binding=node"]).await;
    for (rank, told) in (0..).zip(&all) {
        let expected = with_main(&all, rank, rank % 2);
        assert_eq!(told["lightning"], expected);
        assert_eq!(told["jax"], expected);
        assert_eq!(told["accelerate"], place(rank, RANKS, rank % 2));
        assert_eq!(told["tensorflow"], json!({ "rank": rank, "size": RANKS }));
    }
    // Trials of a sweep do not join each other.
    for (rank, told) in (0..).zip(detect(&cluster, &dir, &["gang=false"]).await) {
        assert_eq!(told["rank"], rank);
        for framework in ["lightning", "jax", "accelerate", "tensorflow"] {
            assert_eq!(told[framework]["size"], 1, "{framework}: {told}");
        }
    }
    // Without Slurm's variables the others are enough.
    for (rank, told) in (0..).zip(detect(&cluster, &dir, &["slurm_env=false"]).await) {
        assert_eq!([&told["lightning"], &told["jax"]], [&json!({}); 2]);
        assert_eq!(told["accelerate"], place(rank, RANKS, 0));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn open_mpi_starts_in_a_job() {
    let dir = tokio::task::spawn_blocking(installed).await.unwrap();
    let plan = Plan {
        masters: 1,
        agents: 1,
        ..Plan::default()
    };
    let cluster = Cluster::start(plan).await.unwrap();
    let mpirun = dir.join("bin/mpirun");
    let root = "env.OMPI_ALLOW_RUN_AS_ROOT=1";
    let sure = "env.OMPI_ALLOW_RUN_AS_ROOT_CONFIRM=1";
    let run = [
        "run",
        "--set",
        root,
        "--set",
        sure,
        mpirun.to_str().unwrap(),
    ];
    let show = ["--display", "allocation", "-n", "1", "echo", "hello"];
    let ran = cluster.berth(&[&run[..], &show].concat()).await.unwrap();
    assert!(
        ran.out.contains("slots=1") && ran.out.contains("\nhello"),
        "{ran:?}"
    );
}
