//! The examples that `make frameworks` runs.
//!
//! `held.py SCRIPT` runs a short script and then stays alive, which gives the test time to kill a node.

use super::{ExpectedRecovery, ForwardedPort, FrameworkExample, NodeLayout};

const DEFAULTS: FrameworkExample = FrameworkExample {
    name: "",
    dir: "",
    job_file: "job.toml",
    environment: "torch",
    overrides: &[],
    build_script: "",
    final_output: "",
    endless_overrides: &[],
    recovery: ExpectedRecovery::Restarts,
    checkpoints_on_request: false,
    client_port: None,
    nodes: NodeLayout::Uniform(3),
};
const MPI_DEFAULTS: FrameworkExample = FrameworkExample {
    dir: "mpi",
    environment: "mpi",
    final_output: "rank 5 of 6",
    endless_overrides: &["command=python held.py pi.py"],
    nodes: NodeLayout::Uniform(4),
    ..DEFAULTS
};
/// MPI counts processes by host name, which all test nodes share, so each node must run the same number.
const MPI_OVERRIDES: &[&str] = &[
    "gpus=2",
    "env.OMPI_ALLOW_RUN_AS_ROOT=1",
    "env.OMPI_ALLOW_RUN_AS_ROOT_CONFIRM=1",
];
/// Makes workers so large that two do not fit on one node, which has 16 CPUs.
const ONE_PER_NODE: &[&str] = &["gpus=1", "cpus=9", "env.OMP_NUM_THREADS=1"];
/// Accelerate would call the device `cpu:0`, onto which `torch.load` cannot load.
const ACCELERATE_ON_CPU: &[&str] = &[
    "env.ACCELERATE_USE_CPU=true",
    "env.ACCELERATE_TORCH_DEVICE=cpu",
];

/// All examples. The first few are small enough for every test run.
pub const EXAMPLES: &[FrameworkExample] = &[
    FrameworkExample {
        name: "watched",
        dir: "watched",
        environment: "",
        final_output: "rank 0 starts at step 0",
        recovery: ExpectedRecovery::Resumes("rank 0 starts at step "),
        ..DEFAULTS
    },
    FrameworkExample {
        name: "dask",
        dir: "dask",
        environment: "dask",
        overrides: &["gpus=1"],
        // The squares of 0 to 99.
        final_output: "sum of squares 328350 by 3 workers",
        endless_overrides: &["command=python dask_sums.py"],
        recovery: ExpectedRecovery::ReplacesWorker("summed by 3 workers"),
        client_port: Some(ForwardedPort::Master),
        ..DEFAULTS
    },
    FrameworkExample {
        name: "mpi",
        overrides: MPI_OVERRIDES,
        ..MPI_DEFAULTS
    },
    FrameworkExample {
        name: "pmix",
        overrides: &["launcher=pmix", "gpus=2"],
        ..MPI_DEFAULTS
    },
    FrameworkExample {
        name: "mpich",
        // This environment includes MPICH.
        environment: "horovod",
        overrides: &["launcher=mpich", "gpus=2"],
        ..MPI_DEFAULTS
    },
    FrameworkExample {
        name: "pmi",
        environment: "horovod",
        overrides: &["launcher=pmi", "gpus=2"],
        final_output: "rank 2 of 3",
        ..MPI_DEFAULTS
    },
    FrameworkExample {
        name: "torchrun",
        dir: "torchrun",
        environment: "training",
        final_output: "rank 0 of 4 starts at step 0",
        recovery: ExpectedRecovery::Resumes("rank 0 of 4 starts at step "),
        ..DEFAULTS
    },
    FrameworkExample {
        name: "torchrun-elastic",
        dir: "torchrun",
        job_file: "elastic.toml",
        environment: "training",
        overrides: ONE_PER_NODE,
        final_output: "rank 0 of 3 starts at step 0",
        recovery: ExpectedRecovery::Resumes("rank 0 of 2 starts at step "),
        ..DEFAULTS
    },
    FrameworkExample {
        name: "torch-ranks",
        dir: "torchrun",
        job_file: "ranks.toml",
        environment: "training",
        final_output: "rank 0 of 3 starts at step 0",
        recovery: ExpectedRecovery::Resumes("rank 0 of 3 starts at step "),
        ..DEFAULTS
    },
    FrameworkExample {
        name: "fsdp",
        dir: "torchrun",
        job_file: "fsdp.toml",
        environment: "training",
        overrides: ONE_PER_NODE,
        final_output: "rank 0 of 3 starts at step 0",
        recovery: ExpectedRecovery::Resumes("rank 0 of 2 starts at step "),
        ..DEFAULTS
    },
    FrameworkExample {
        name: "grpo",
        dir: "grpo",
        environment: "training",
        final_output: "the server answers 10 of 10 prompts correctly",
        recovery: ExpectedRecovery::Resumes("trainer 0 of 2 starts at step "),
        ..DEFAULTS
    },
    FrameworkExample {
        name: "pipeline",
        dir: "pipeline",
        environment: "training",
        final_output: "3 stages have learned the digits",
        recovery: ExpectedRecovery::Resumes("stage 0 of 3 starts at step "),
        ..DEFAULTS
    },
    FrameworkExample {
        name: "lightning",
        dir: "lightning",
        final_output: "rank 0 of 4 ends at step ",
        recovery: ExpectedRecovery::Resumes("rank 0 of 4 starts at step "),
        checkpoints_on_request: true,
        ..DEFAULTS
    },
    FrameworkExample {
        name: "lightning-ranks",
        dir: "lightning",
        job_file: "ranks.toml",
        final_output: "rank 0 of 3 ends at step ",
        recovery: ExpectedRecovery::Resumes("rank 0 of 3 starts at step "),
        ..DEFAULTS
    },
    FrameworkExample {
        name: "accelerate",
        dir: "accelerate",
        overrides: ACCELERATE_ON_CPU,
        final_output: "rank 0 of 4 ends at step ",
        recovery: ExpectedRecovery::Resumes("rank 0 of 4 starts at step "),
        checkpoints_on_request: true,
        ..DEFAULTS
    },
    FrameworkExample {
        name: "accelerate-ranks",
        dir: "accelerate",
        job_file: "ranks.toml",
        overrides: ACCELERATE_ON_CPU,
        final_output: "rank 0 of 3 ends at step ",
        recovery: ExpectedRecovery::Resumes("rank 0 of 3 starts at step "),
        ..DEFAULTS
    },
    FrameworkExample {
        name: "transformers",
        dir: "transformers",
        overrides: ACCELERATE_ON_CPU,
        final_output: "rank 0 of 4 ends at step ",
        recovery: ExpectedRecovery::Resumes("rank 0 of 4 starts from out/checkpoint-"),
        checkpoints_on_request: true,
        ..DEFAULTS
    },
    FrameworkExample {
        name: "transformers-ranks",
        dir: "transformers",
        job_file: "ranks.toml",
        overrides: ACCELERATE_ON_CPU,
        final_output: "rank 0 of 3 ends at step ",
        recovery: ExpectedRecovery::Resumes("rank 0 of 3 starts from out/checkpoint-"),
        ..DEFAULTS
    },
    FrameworkExample {
        name: "deepspeed",
        dir: "deepspeed",
        overrides: &["env.DS_ACCELERATOR=cpu"],
        final_output: "rank 0 of 4 starts at step 0",
        recovery: ExpectedRecovery::Resumes("rank 0 of 4 starts at step "),
        ..DEFAULTS
    },
    FrameworkExample {
        name: "horovod",
        dir: "horovod",
        environment: "horovod",
        final_output: "rank 0 of 4 starts at step 0",
        recovery: ExpectedRecovery::Resumes("rank 0 of 4 starts at step "),
        ..DEFAULTS
    },
    FrameworkExample {
        name: "horovod-resized",
        dir: "horovod",
        job_file: "elastic.toml",
        environment: "horovod",
        overrides: ONE_PER_NODE,
        final_output: "rank 0 of 3 starts at step 0",
        recovery: ExpectedRecovery::Resumes("rank 0 of 2 starts at step "),
        ..DEFAULTS
    },
    FrameworkExample {
        name: "tensorflow",
        dir: "tensorflow",
        environment: "tensorflow",
        final_output: "worker 0 of 2",
        endless_overrides: &["command=python held.py train.py"],
        ..DEFAULTS
    },
    FrameworkExample {
        name: "tensorflow-ps",
        dir: "tensorflow",
        job_file: "servers.toml",
        environment: "tensorflow",
        overrides: &["groups.0.resources.gpus=1", "groups.1.resources.gpus=1"],
        final_output: "with 2 workers",
        endless_overrides: &["groups.0.command=python held.py servers.py"],
        ..DEFAULTS
    },
    FrameworkExample {
        name: "jax",
        dir: "jax",
        environment: "jax",
        overrides: ONE_PER_NODE,
        final_output: "process 0 of 2",
        endless_overrides: &["command=python held.py train.py"],
        ..DEFAULTS
    },
    FrameworkExample {
        name: "ray",
        dir: "ray",
        final_output: "best x is 2",
        endless_overrides: &["command=python ray_trials.py"],
        recovery: ExpectedRecovery::ReplacesWorker("tried on 2 nodes"),
        client_port: Some(ForwardedPort::Dashboard),
        ..DEFAULTS
    },
    FrameworkExample {
        name: "ray-train",
        dir: "ray",
        overrides: &["command=python train.py", "env.RAY_DEDUP_LOGS=0"],
        final_output: "worker 0 starts at step 0",
        recovery: ExpectedRecovery::RollsBack {
            saved: " is at step 30",
            restored: " starts at step ",
        },
        ..DEFAULTS
    },
    FrameworkExample {
        name: "spark",
        dir: "spark",
        environment: "spark",
        overrides: &["gpus=2"],
        final_output: "accuracy 0.9",
        endless_overrides: &["command=spark_sums.py"],
        recovery: ExpectedRecovery::ReplacesWorker("summed by 2 workers"),
        ..DEFAULTS
    },
    FrameworkExample {
        name: "flink",
        dir: "flink",
        environment: "flink",
        overrides: &["gpus=2"],
        build_script: r#"home=$(echo "$ENVIRONMENT"/lib/python3*/site-packages/pyflink)
            javac -cp "$home/lib/*" *.java && jar cf sums.jar *.class && echo "env.FLINK_HOME=$home""#,
        final_output: "0: 50500",
        endless_overrides: &["command=-c Counts sums.jar"],
        recovery: ExpectedRecovery::RollsBack {
            saved: "has saved step ",
            restored: "starts at step ",
        },
        ..DEFAULTS
    },
    FrameworkExample {
        name: "flower",
        dir: "flower",
        environment: "flower",
        final_output: "weights [0.99 2.   2.98 3.98]",
        endless_overrides: &["groups.0.command=app --run-config rounds=1000"],
        recovery: ExpectedRecovery::ReplacesWorker("Received 2 results and 0 failures"),
        nodes: NodeLayout::Sites { cloud_ranks: 1 },
        ..DEFAULTS
    },
    FrameworkExample {
        name: "hadoop",
        dir: "hadoop",
        environment: "",
        overrides: &["gpus=1"],
        build_script: r#"echo "env.HADOOP_HOME=$SOURCES/tests/frameworks/hadoop""#,
        final_output: "on 3 nodes: to 4",
        recovery: ExpectedRecovery::ReplacesWorker("on 3 nodes: to 4"),
        ..DEFAULTS
    },
    FrameworkExample {
        name: "edge",
        dir: "edge",
        environment: "edge",
        overrides: &["cpus=9", "env.OMP_NUM_THREADS=1"],
        final_output: "accuracy 0.9",
        endless_overrides: &["command=python held.py infer.py"],
        recovery: ExpectedRecovery::RerunsTask,
        nodes: NodeLayout::Sites { cloud_ranks: 0 },
        ..DEFAULTS
    },
    FrameworkExample {
        name: "edge-litert",
        dir: "edge",
        environment: "litert",
        overrides: &[
            "command=python litert.py",
            "cpus=9",
            "env.OMP_NUM_THREADS=1",
        ],
        final_output: "accuracy 0.9",
        endless_overrides: &["command=python held.py litert.py"],
        recovery: ExpectedRecovery::RerunsTask,
        nodes: NodeLayout::Sites { cloud_ranks: 0 },
        ..DEFAULTS
    },
];
