//! Frameworks' own cluster detection must find each rank's placement. `tests/frameworks` pins their versions.

use std::path::{Path, PathBuf};
use std::process::Command;

use berth_tests::cluster::TestCluster;
use serde_json::{Value, json};

use crate::harness::{run_cli, single_master};

const AGENTS: usize = 2;
/// Gang size, which gives two ranks per node.
const RANKS: u32 = 4;

fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("frameworks")
        .join(name)
}

/// Installs the frameworks' sources and Open MPI on first use, then enters a network namespace.
fn install_frameworks() -> PathBuf {
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join("frameworks");
    // Take a file lock, because tests run concurrently in separate processes.
    std::fs::create_dir_all(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let lock = std::fs::File::create(dir.with_extension("lock")).unwrap();
    lock.lock().unwrap();
    let output = Command::new("python3")
        .arg(fixture("install.py"))
        .arg(&dir)
        .output()
        .unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stderr}");
    berth_tests::network::isolate().unwrap();
    dir
}

/// Starts two nodes that have distinct addresses, as real hosts do: 127.0.0.11 and 127.0.0.12.
async fn start_cluster() -> TestCluster {
    let mut cluster = TestCluster::prepare(single_master(AGENTS)).await.unwrap();
    for (index, agent) in cluster.agents.iter().enumerate() {
        let text = std::fs::read_to_string(&agent.config).unwrap();
        let address = format!("address = \"127.0.0.1{}\"\n", index + 1);
        std::fs::write(&agent.config, address + &text).unwrap();
    }
    cluster.start_all().await.unwrap();
    cluster
}

/// Runs a job with these settings, and returns what the frameworks detected on each rank.
async fn detect(cluster: &TestCluster, dir: &Path, settings: &[&str]) -> Vec<Value> {
    let path = cluster.dir().join("detect.json");
    let file = json!({
        "command": [dir.join("bin/python"), fixture("detect.py")],
        "workers": RANKS,
        "gpus": 1,
        "env": { "PYTHONPATH": dir.join("sources") },
        "restart": { "max_restarts": 0 },
    });
    std::fs::write(&path, file.to_string()).unwrap();
    let mut args = vec!["submit", "--wait", "-o", "json", path.to_str().unwrap()];
    args.extend(settings.iter().flat_map(|setting| ["--set", *setting]));
    let job = run_cli(cluster, &args).await;
    let status: Value = serde_json::from_str(&job.stdout).unwrap();
    let id = status["id"].as_str().unwrap().to_owned();

    let mut ranks = Vec::new();
    for rank in 0..RANKS {
        let logs = run_cli(cluster, &["logs", &id, "--rank", &rank.to_string()]).await;
        let last = logs.stdout.lines().last().unwrap_or_default();
        ranks.push(serde_json::from_str(last).unwrap_or_else(|_| panic!("{settings:?}: {logs:?}")));
    }
    ranks
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn frameworks_detect_rank_and_world_size() {
    let dir = tokio::task::spawn_blocking(install_frameworks)
        .await
        .unwrap();
    let cluster = start_cluster().await;
    let rank_info =
        |rank: u32, size: u32, local: u32| json!({ "rank": rank, "size": size, "local": local });
    // Rank 0 may be on either node, but all ranks must agree on its address.
    let info_with_address = |ranks: &[Value], rank, local| {
        let main = ranks[0]["lightning"]["main"].clone();
        assert!(main == "127.0.0.11" || main == "127.0.0.12", "{main}");
        let mut info = rank_info(rank, RANKS, local);
        info["main"] = main;
        info
    };

    // By default each rank sees only its own GPU, so its local rank is 0.
    let ranks = detect(&cluster, &dir, &[]).await;
    for (rank, detected) in (0..).zip(&ranks) {
        let expected = info_with_address(&ranks, rank, 0);
        assert_eq!(detected["lightning"], expected);
        assert_eq!(detected["jax"], expected);
        assert_eq!(detected["accelerate"], rank_info(rank, RANKS, 0));
    }
    // With node binding each rank sees all of its node's GPUs, and picks one by local rank.
    let ranks = detect(&cluster, &dir, &["gpu_binding=node"]).await;
    for (rank, detected) in (0..).zip(&ranks) {
        let expected = info_with_address(&ranks, rank, rank % 2);
        assert_eq!(detected["lightning"], expected);
        assert_eq!(detected["jax"], expected);
        assert_eq!(detected["accelerate"], rank_info(rank, RANKS, rank % 2));
        assert_eq!(
            detected["tensorflow"],
            json!({ "rank": rank, "size": RANKS })
        );
    }
    // The trials of a sweep must not form a process group.
    for (rank, detected) in (0..).zip(detect(&cluster, &dir, &["gang=false"]).await) {
        assert_eq!(detected["rank"], rank);
        for framework in ["lightning", "jax", "accelerate", "tensorflow"] {
            assert_eq!(detected[framework]["size"], 1, "{framework}: {detected}");
        }
    }
    // Without Slurm's variables, only Accelerate still detects the ranks.
    for (rank, detected) in (0..).zip(detect(&cluster, &dir, &["slurm_env=false"]).await) {
        assert_eq!(detected["lightning"], json!({}));
        assert_eq!(detected["jax"], json!({}));
        assert_eq!(detected["accelerate"], rank_info(rank, RANKS, 0));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn open_mpi_starts_in_a_job() {
    let dir = tokio::task::spawn_blocking(install_frameworks)
        .await
        .unwrap();
    let cluster = TestCluster::start(single_master(1)).await.unwrap();
    let mpirun = dir.join("bin/mpirun");
    let mut args = vec!["run", "--set", "env.OMPI_ALLOW_RUN_AS_ROOT=1"];
    args.extend(["--set", "env.OMPI_ALLOW_RUN_AS_ROOT_CONFIRM=1"]);
    args.push(mpirun.to_str().unwrap());
    args.extend(["--display", "allocation", "-n", "1", "echo", "hello"]);
    let result = run_cli(&cluster, &args).await;
    assert!(
        result.stdout.contains("slots=1") && result.stdout.contains("\nhello"),
        "{result:?}"
    );
}
