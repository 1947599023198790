//! Real frameworks start by their launchers. `make frameworks` runs all of them.

use berth_tests::examples::{self, Example};

async fn run(name: &str) {
    Example::isolate(&[Example::named(name).unwrap()]).unwrap();
    crate::launchers::run(name).await;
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
    let environment = examples::isolated_environment("mpi").unwrap();
    let active = format!("env.VIRTUAL_ENV={}", environment.display());
    let cluster = examples::cluster().await.unwrap();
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
async fn torchrun() {
    run("torchrun").await;
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn edge() {
        run("edge").await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn flower() {
        run("flower").await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn jax() {
        run("jax").await;
    }

    /// Each runs to its end, and then resumes after the loss of a node.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn roles() {
        let examples = ["grpo", "pipeline"].map(|name| Example::named(name).unwrap());
        Example::isolate(&examples).unwrap();
        for example in examples {
            let mut cluster = example.cluster().await.unwrap();
            let ran = example.run(&mut cluster).await;
            cluster.explain(ran).unwrap();
        }
    }
}
