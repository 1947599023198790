//! Under the default policy, every kind of work starts the first node of a pool, and a provider's errors reach users.

mod cloud;

use berth_tests::TestCluster;
use berth_tests::scenario::pool::add_pool;

use crate::bucket::enable_secrets;
use crate::harness::{run_steps, single_master};

/// Each test needs its own cluster, since a pool remembers what its first node could do.
async fn run_from_zero(script: &str) {
    let mut cluster = TestCluster::prepare(single_master(0)).await.unwrap();
    enable_secrets(&cluster).await;
    add_pool(&cluster).unwrap();
    cluster.start_all().await.unwrap();
    run_steps(&cluster, &format!("berth slurm install bin\n{script}")).await;
}

#[tokio::test]
async fn batch_script_starts_a_node() {
    run_from_zero(
        "bin/sbatch --wait --gres=gpu:1 --output out --wrap 'srun printenv BERTH_NODE_NAME'
        says burst- cat out",
    )
    .await;
}

#[tokio::test]
async fn srun_starts_all_its_nodes() {
    run_from_zero(
        "bin/srun --nodes 2 --gres=gpu:1 printenv BERTH_NODE_NAME > out
        test $(sort -u out | grep -c burst-) = 2",
    )
    .await;
}

#[tokio::test]
async fn service_starts_a_node() {
    run_from_zero(
        r#"echo 'command = "python3 -m http.server --bind 127.0.0.1 $BERTH_PORT"' > web.toml
        berth submit web.toml --set kind=service --set gpus=1 --wait
        says burst- berth job web"#,
    )
    .await;
}

#[tokio::test]
async fn job_with_a_secret_and_an_upload_starts_a_node() {
    run_from_zero(
        r#"printf sesame | berth secret set WORD
        mkdir code
        echo 'echo open $WORD' > code/run.sh
        says 'open sesame' berth run --gpus 1 --upload code --set 'secrets=["WORD"]' -- sh run.sh"#,
    )
    .await;
}

#[tokio::test]
async fn provider_error_reaches_the_job_the_pool_and_the_events() {
    run_from_zero(
        r#"sed -i '1a [ $1 = down ] || { echo InsufficientInstanceCapacity >&2; exit 1; }' pool/provider
        job=$(bin/sbatch --parsable --gres=gpu:1 --wrap true)
        for command in "why $job" 'pools burst' events; do
            eventually says InsufficientInstanceCapacity berth $command
        done
        eventually says ProviderError bin/squeue"#,
    ).await;
}
