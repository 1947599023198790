//! Real frameworks start by their launchers. `make frameworks` runs all of them.

use berth_tests::launched::{self, Example};

async fn run(name: &str) {
    let example = Example::named(name).unwrap();
    let mut cluster = example.cluster().await.unwrap();
    let ran = example.start_and_cancel(&cluster).await;
    cluster.explain(ran).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watched_checkpoint_outlives_its_node_and_its_files() {
    let example = Example::named("watched").unwrap();
    let mut cluster = example.cluster().await.unwrap();
    let ran = example.run(&mut cluster).await;
    cluster.explain(ran).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dask() {
    run("dask").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mpi() {
    run("mpi").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pmix() {
    run("pmix").await;
}

/// Its other ranks wait in `MPI_Finalize` or at a barrier, and would do so for ever.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rank_that_leaves_ends_its_job_under_pmix() {
    let environment = launched::environment("mpi").unwrap();
    let active = format!("env.VIRTUAL_ENV={}", environment.display());
    let cluster = launched::cluster().await.unwrap();
    for (leaves, code) in [
        ("world.Abort(7)", 7),
        ("os._exit(0)", 1),
        ("os.abort()", 134),
    ] {
        let program = format!(
            "import os; from mpi4py.MPI import COMM_WORLD as world; world.rank == 3 and {leaves}"
        );
        let job = "run --launcher pmix -n 2 -g 2 --set restart.max_restarts=0 --set";
        let args = Vec::from_iter(job.split(' ').chain([&*active, "python", "-c", &program]));
        let ran = cluster.berth(&args).await.unwrap();
        assert_eq!(ran.code, Some(code), "{leaves}: {ran:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hadoop() {
    run("hadoop").await;
}

/// Those with small environments take turns by the day.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_in_turn() {
    const NAMES: [&str; 3] = ["edge", "flower", "jax"];
    let seconds = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs();
    run(NAMES[(seconds / 86_400 % 3) as usize]).await;
}

/// As a user writes one, without a new build of anything.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_of_a_user() {
    let cluster = launched::cluster().await.unwrap();
    let write = |name: &str, text: &str| std::fs::write(cluster.dir().join(name), text).unwrap();
    write(
        "mailbox.toml",
        r#"
about = "A server for files on the first worker, from which the others read"
first = "cd $BERTH_TASK_DIR && echo hello > letter && exec python3 -m http.server --bind $MASTER_ADDR $MASTER_PORT"
each = """
[ $RANK = 0 ] || {
  python3 -c "import urllib.request as r; print(r.urlopen('http://$MASTER_ADDR:$MASTER_PORT/letter').read())"
  sleep infinity
}
"""
command = "echo {cpus} && {command}"
"#,
    );
    write(
        "job.toml",
        "launcher = \"./mailbox.toml\"\ncommand = \"sleep 3; exit 7\"\nworkers = 2\ncpus = 2\nrestart = { max_restarts = 0 }\n",
    );
    let file = cluster.dir().join("job.toml").display().to_string();
    let ran = cluster.berth(&["submit", "--wait", &file]).await.unwrap();
    assert_eq!(
        ran.code,
        Some(7),
        "the command's code is the job's: {ran:?}"
    );
    let logs = |rank: &'static str| {
        let cluster = &cluster;
        async move {
            cluster
                .berth(&["logs", "job", "--rank", rank])
                .await
                .unwrap()
                .out
        }
    };
    assert!(logs("0").await.contains("2\n"));
    assert_eq!(logs("1").await, "b'hello\\n'\n");
}
