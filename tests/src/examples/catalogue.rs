//! The rows of `make frameworks`.

use super::{Example, Loss, Nodes, Port};

const PLAIN: Example = Example {
    name: "",
    folder: "",
    job: "job.toml",
    environment: "torch",
    set: &[],
    build: "",
    says: "",
    endless: &[],
    loss: Loss::StartsAgain,
    saves_on_request: false,
    outside: None,
    nodes: Nodes::Alike(3),
};
/// MPI counts the processes of a host by its name, which all nodes share here: they need equally many.
const MPI: &[&str] = &[
    "gpus=2",
    "env.OMPI_ALLOW_RUN_AS_ROOT=1",
    "env.OMPI_ALLOW_RUN_AS_ROOT_CONFIRM=1",
];
/// One process on each node: two such workers do not fit on one.
const ONE_ON_EACH: &[&str] = &["gpus=1", "cpus=9", "env.OMP_NUM_THREADS=1"];
/// Accelerate would call the device `cpu:0`, onto which `torch.load` cannot load.
const ON_CPUS: &[&str] = &[
    "env.ACCELERATE_USE_CPU=true",
    "env.ACCELERATE_TORCH_DEVICE=cpu",
];

/// All of them. The first are small enough for every run of the tests.
pub const ALL: &[Example] = &[
    Example {
        name: "watched",
        folder: "watched",
        environment: "",
        says: "rank 0 starts at step 0",
        loss: Loss::Resumes("rank 0 starts at step "),
        ..PLAIN
    },
    Example {
        name: "dask",
        folder: "dask",
        environment: "dask",
        set: &["gpus=1"],
        says: "sum of squares 328350 by 3 workers",
        endless: &["command=python dask_sums.py"],
        loss: Loss::Heals("summed by 3 workers"),
        outside: Some(Port::Master),
        ..PLAIN
    },
    Example {
        name: "mpi",
        folder: "mpi",
        environment: "mpi",
        set: MPI,
        says: "rank 5 of 6",
        endless: &["command=python held.py pi.py"],
        nodes: Nodes::Alike(4),
        ..PLAIN
    },
    Example {
        name: "pmix",
        folder: "mpi",
        environment: "mpi",
        set: &["launcher=pmix", "gpus=2"],
        says: "rank 5 of 6",
        endless: &["command=python held.py pi.py"],
        nodes: Nodes::Alike(4),
        ..PLAIN
    },
    Example {
        name: "mpich",
        folder: "mpi",
        environment: "horovod",
        set: &["launcher=mpich", "gpus=2"],
        says: "rank 5 of 6",
        endless: &["command=python held.py pi.py"],
        nodes: Nodes::Alike(4),
        ..PLAIN
    },
    Example {
        name: "pmi",
        folder: "mpi",
        environment: "horovod",
        set: &["launcher=pmi", "gpus=2"],
        says: "rank 2 of 3",
        endless: &["command=python held.py pi.py"],
        nodes: Nodes::Alike(4),
        ..PLAIN
    },
    Example {
        name: "torchrun",
        folder: "torchrun",
        environment: "training",
        says: "rank 0 of 4 starts at step 0",
        loss: Loss::Resumes("rank 0 of 4 starts at step "),
        ..PLAIN
    },
    Example {
        name: "torchrun-elastic",
        folder: "torchrun",
        job: "elastic.toml",
        environment: "training",
        set: ONE_ON_EACH,
        says: "rank 0 of 3 starts at step 0",
        loss: Loss::Resumes("rank 0 of 2 starts at step "),
        ..PLAIN
    },
    Example {
        name: "torch-ranks",
        folder: "torchrun",
        job: "ranks.toml",
        environment: "training",
        says: "rank 0 of 3 starts at step 0",
        loss: Loss::Resumes("rank 0 of 3 starts at step "),
        ..PLAIN
    },
    Example {
        name: "fsdp",
        folder: "torchrun",
        job: "fsdp.toml",
        environment: "training",
        set: ONE_ON_EACH,
        says: "rank 0 of 3 starts at step 0",
        loss: Loss::Resumes("rank 0 of 2 starts at step "),
        ..PLAIN
    },
    Example {
        name: "grpo",
        folder: "grpo",
        environment: "training",
        says: "the server answers 10 of 10 prompts correctly",
        loss: Loss::Resumes("trainer 0 of 2 starts at step "),
        ..PLAIN
    },
    Example {
        name: "pipeline",
        folder: "pipeline",
        environment: "training",
        says: "3 stages have learned the digits",
        loss: Loss::Resumes("stage 0 of 3 starts at step "),
        ..PLAIN
    },
    Example {
        name: "lightning",
        folder: "lightning",
        says: "rank 0 of 4 ends at step ",
        loss: Loss::Resumes("rank 0 of 4 starts at step "),
        saves_on_request: true,
        ..PLAIN
    },
    Example {
        name: "lightning-ranks",
        folder: "lightning",
        job: "ranks.toml",
        says: "rank 0 of 3 ends at step ",
        loss: Loss::Resumes("rank 0 of 3 starts at step "),
        ..PLAIN
    },
    Example {
        name: "accelerate",
        folder: "accelerate",
        set: ON_CPUS,
        says: "rank 0 of 4 ends at step ",
        loss: Loss::Resumes("rank 0 of 4 starts at step "),
        saves_on_request: true,
        ..PLAIN
    },
    Example {
        name: "accelerate-ranks",
        folder: "accelerate",
        job: "ranks.toml",
        set: ON_CPUS,
        says: "rank 0 of 3 ends at step ",
        loss: Loss::Resumes("rank 0 of 3 starts at step "),
        ..PLAIN
    },
    Example {
        name: "transformers",
        folder: "transformers",
        set: ON_CPUS,
        says: "rank 0 of 4 ends at step ",
        loss: Loss::Resumes("rank 0 of 4 starts from out/checkpoint-"),
        saves_on_request: true,
        ..PLAIN
    },
    Example {
        name: "transformers-ranks",
        folder: "transformers",
        job: "ranks.toml",
        set: ON_CPUS,
        says: "rank 0 of 3 ends at step ",
        loss: Loss::Resumes("rank 0 of 3 starts from out/checkpoint-"),
        ..PLAIN
    },
    Example {
        name: "deepspeed",
        folder: "deepspeed",
        set: &["env.DS_ACCELERATOR=cpu"],
        says: "rank 0 of 4 starts at step 0",
        loss: Loss::Resumes("rank 0 of 4 starts at step "),
        ..PLAIN
    },
    Example {
        name: "horovod",
        folder: "horovod",
        environment: "horovod",
        says: "rank 0 of 4 starts at step 0",
        loss: Loss::Resumes("rank 0 of 4 starts at step "),
        ..PLAIN
    },
    Example {
        name: "horovod-resized",
        folder: "horovod",
        job: "elastic.toml",
        environment: "horovod",
        set: ONE_ON_EACH,
        says: "rank 0 of 3 starts at step 0",
        loss: Loss::Resumes("rank 0 of 2 starts at step "),
        ..PLAIN
    },
    Example {
        name: "tensorflow",
        folder: "tensorflow",
        environment: "tensorflow",
        says: "worker 0 of 2",
        endless: &["command=python held.py train.py"],
        ..PLAIN
    },
    Example {
        name: "tensorflow-ps",
        folder: "tensorflow",
        job: "servers.toml",
        environment: "tensorflow",
        set: &["groups.0.resources.gpus=1", "groups.1.resources.gpus=1"],
        says: "with 2 workers",
        endless: &["groups.0.command=python held.py servers.py"],
        ..PLAIN
    },
    Example {
        name: "jax",
        folder: "jax",
        environment: "jax",
        set: ONE_ON_EACH,
        says: "process 0 of 2",
        endless: &["command=python held.py train.py"],
        ..PLAIN
    },
    Example {
        name: "ray",
        folder: "ray",
        says: "best x is 2",
        endless: &["command=python ray_trials.py"],
        loss: Loss::Heals("tried on 2 nodes"),
        outside: Some(Port::Dashboard),
        ..PLAIN
    },
    Example {
        name: "ray-train",
        folder: "ray",
        set: &["command=python train.py", "env.RAY_DEDUP_LOGS=0"],
        says: "worker 0 starts at step 0",
        loss: Loss::Restores {
            saved: " is at step 30",
            restored: " starts at step ",
        },
        ..PLAIN
    },
    Example {
        name: "spark",
        folder: "spark",
        environment: "spark",
        set: &["gpus=2"],
        says: "accuracy 0.9",
        endless: &["command=spark_sums.py"],
        loss: Loss::Heals("summed by 2 workers"),
        ..PLAIN
    },
    Example {
        name: "flink",
        folder: "flink",
        environment: "flink",
        set: &["gpus=2"],
        build: r#"home=$(echo "$ENVIRONMENT"/lib/python3*/site-packages/pyflink)
            javac -cp "$home/lib/*" *.java && jar cf sums.jar *.class && echo "env.FLINK_HOME=$home""#,
        says: "0: 50500",
        endless: &["command=-c Counts sums.jar"],
        loss: Loss::Restores {
            saved: "has saved step ",
            restored: "starts at step ",
        },
        ..PLAIN
    },
    Example {
        name: "flower",
        folder: "flower",
        environment: "flower",
        says: "weights [0.99 2.   2.98 3.98]",
        endless: &["groups.0.command=app --run-config rounds=1000"],
        loss: Loss::Heals("Received 2 results and 0 failures"),
        nodes: Nodes::Sites { in_cloud: 1 },
        ..PLAIN
    },
    Example {
        name: "hadoop",
        folder: "hadoop",
        environment: "",
        set: &["gpus=1"],
        build: r#"echo "env.HADOOP_HOME=$SOURCES/tests/frameworks/hadoop""#,
        says: "on 3 nodes: to 4",
        loss: Loss::Heals("on 3 nodes: to 4"),
        ..PLAIN
    },
    Example {
        name: "edge",
        folder: "edge",
        environment: "edge",
        set: &["cpus=9", "env.OMP_NUM_THREADS=1"],
        says: "accuracy 0.9",
        endless: &["command=python held.py infer.py"],
        loss: Loss::RunsElsewhere,
        nodes: Nodes::Sites { in_cloud: 0 },
        ..PLAIN
    },
    Example {
        name: "edge-litert",
        folder: "edge",
        environment: "litert",
        set: &[
            "command=python litert.py",
            "cpus=9",
            "env.OMP_NUM_THREADS=1",
        ],
        says: "accuracy 0.9",
        endless: &["command=python held.py litert.py"],
        loss: Loss::RunsElsewhere,
        nodes: Nodes::Sites { in_cloud: 0 },
        ..PLAIN
    },
];
