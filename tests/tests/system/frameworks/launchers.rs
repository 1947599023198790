//! Starts real frameworks through their launchers. `make frameworks` runs the full set.

use berth_tests::examples::{self, FrameworkExample};

use crate::harness::run_cli;

/// Installs an example's framework, enters a network namespace, and then starts and cancels the example.
async fn run_example(name: &str) {
    FrameworkExample::isolate(&[FrameworkExample::by_name(name).unwrap()]).unwrap();
    crate::launchers::run_example(name).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dask() {
    run_example("dask").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mpi() {
    run_example("mpi").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pmix() {
    run_example("pmix").await;
}

/// The other ranks would otherwise wait for ever in `MPI_Finalize` or at a barrier.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn early_rank_exit_ends_pmix_job() {
    let environment = examples::isolated_environment("mpi").unwrap();
    let venv_setting = format!("env.VIRTUAL_ENV={}", environment.display());
    let cluster = examples::start_cluster().await.unwrap();
    for (exit_call, code) in [
        ("world.Abort(7)", 7),
        // Leaving without `MPI_Finalize` is a failure, even with code 0.
        ("os._exit(0)", 1),
        // 128 plus SIGABRT.
        ("os.abort()", 134),
    ] {
        let program = format!(
            "import os; from mpi4py.MPI import COMM_WORLD as world; world.rank == 3 and {exit_call}"
        );
        // Two workers with one MPI rank per GPU, so rank 3 is the last.
        let flags = "run --launcher pmix -n 2 -g 2 --set restart.max_restarts=0";
        let mut args: Vec<&str> = flags.split(' ').collect();
        args.extend(["--set", &venv_setting, "python", "-c", &program]);
        let result = run_cli(&cluster, &args).await;
        assert_eq!(result.code, Some(code), "{exit_call}: {result:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn torchrun() {
    run_example("torchrun").await;
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn edge() {
        run_example("edge").await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn flower() {
        run_example("flower").await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn jax() {
        run_example("jax").await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn multi_role_examples_complete_and_survive_node_loss() {
        let examples = ["grpo", "pipeline"].map(|name| FrameworkExample::by_name(name).unwrap());
        FrameworkExample::isolate(&examples).unwrap();
        for example in examples {
            let mut cluster = example.start_cluster().await.unwrap();
            let result = example.run(&mut cluster).await;
            cluster.keep_on_error(result).unwrap();
        }
    }
}
