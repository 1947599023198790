//! Jobs resume from the bucket alone, and end with the weights of an undisturbed run.

use berth_proto::v1::JobState;
use berth_testkit::fault_proxy::ProxyFault;
use berth_tests::cluster::CliOutput;

use super::{LAST_STEP, TrainingSite, USER, bucket_job, losing_nodes, site_job};
use crate::bucket::{TestBucket, assert_fails, set_secret, url};
use crate::harness::{run_json, single_master, wait_for_output, wait_state};

/// Makes step 20 durable. Of step 30, rank 0's files stay out of the bucket.
async fn train_beyond_the_store(site: &TrainingSite, jobs: &[u64], blocked_path: &str) {
    site.bucket
        .proxy
        .fail_matching(&format!("step-30/{blocked_path}"), ProxyFault::Unavailable);
    site.allow_steps(20);
    for job in jobs {
        site.wait_durable(*job, 20).await;
    }
    site.allow_steps(30);
    for job in jobs {
        site.wait_registered(*job, 30).await;
    }
}

/// Returns the job's directory.
async fn assert_survives_its_nodes(
    site: &mut TrainingSite,
    file: &str,
    blocked_path: &str,
) -> String {
    let job = site.submit(file).await;
    train_beyond_the_store(site, &[job], blocked_path).await;
    site.destroy_nodes().await;
    site.bucket.proxy.heal();
    site.start_spare_nodes().await;
    site.wait_durable(job, 30).await;

    let resumed = site.complete(job).await;
    assert_eq!(resumed.first_steps, [20, 20]);
    let undisturbed = site.run(file).await;
    assert_eq!(undisturbed.first_steps, [0, 0]);
    assert_eq!(resumed.weights, undisturbed.weights);
    site.wait_pruned(job, LAST_STEP).await.url
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shards_of_the_package_outlive_their_nodes_and_their_cluster() {
    let mut site = TrainingSite::start(TestBucket::start(), losing_nodes()).await;
    let file = bucket_job("package.py") + "checkpoint.keep = 16\n";
    let job_dir = assert_survives_its_nodes(&mut site, &file, "shard-0").await;

    let other = TrainingSite::start(site.finish().await, single_master(2)).await;
    let file = file.replace("/run'", "/other'");
    let undisturbed = other.run(&file).await;
    for (from, step) in [
        (format!("{job_dir}/epoch-1/step-20"), 20),
        (job_dir, LAST_STEP),
        (url("run").to_string(), LAST_STEP),
    ] {
        let resumed = other
            .run(&format!("{file}checkpoint.from = '{from}'"))
            .await;
        assert_eq!(resumed.first_steps, [step, step], "{from}");
        assert_eq!(resumed.weights, undisturbed.weights, "{from}");
    }
    other.finish().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watched_files_of_each_rank_outlive_their_nodes() {
    let mut site = TrainingSite::start(TestBucket::start(), losing_nodes()).await;
    let file = bucket_job("watched.py") + "checkpoint.watch = 'step_*.pt'";
    assert_survives_its_nodes(&mut site, &file, "files/step_30_rank0").await;
    site.finish().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sites_store_keeps_checkpoints_for_their_owner_alone() {
    let bucket = TestBucket::start();
    let mut options = losing_nodes();
    options.settings.extra_toml = bucket.site_config();
    let mut site = TrainingSite::start(bucket, options).await;
    site.bucket.give_keys(&site.cluster, "bob").await;
    // Only the site's keys open the bucket.
    for user in [USER, "bob"] {
        set_secret(&site.cluster, user, "AWS_SECRET_ACCESS_KEY", "dummy-wrong").await;
    }
    let file = site_job("package.py");
    let job_dir = assert_survives_its_nodes(&mut site, &file, "shard-0").await;
    assert!(job_dir.contains("/site/checkpoints/ada/job-"), "{job_dir}");

    let resumed = site
        .run(&format!("{file}checkpoint.from = '{job_dir}'"))
        .await;
    assert_eq!(resumed.first_steps, [LAST_STEP; 2]);
    for field in ["checkpoint.from", "checkpoint.dir", "datasets.d"] {
        let refusal = site
            .submit_as("bob", &format!("{file}{field} = '{job_dir}'"))
            .await;
        assert_fails(&refusal, field);
        assert_fails(&refusal, "SignatureDoesNotMatch");
    }
    site.finish().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requeue_takes_the_durable_checkpoint_once_the_nodes_are_gone() {
    let mut site = TrainingSite::start(TestBucket::start(), losing_nodes()).await;
    let sharded = bucket_job("package.py");
    let whole = sharded.replace("workers = 2", "workers = 1");
    let jobs = [site.submit(&whole).await, site.submit(&sharded).await];
    train_beyond_the_store(&site, &jobs, "shard-0").await;
    for job in jobs {
        site.shell(&format!("berth cancel {job}")).await;
        wait_state(&site.client, job, JobState::Cancelled).await;
    }
    site.destroy_nodes().await;
    site.bucket.proxy.heal();
    site.start_spare_nodes().await;

    for (job, file) in jobs.into_iter().zip([whole, sharded]) {
        let text = site.shell(&format!("berth requeue {job}")).await;
        let (_, rest) = text
            .split_once("durable checkpoint of step 20 as job ")
            .expect(&text);
        let resumed = site.complete(rest.split(';').next().unwrap()).await;
        assert_eq!(resumed.first_steps, vec![20; resumed.weights.len()]);
        assert_eq!(resumed.weights, site.run(&file).await.weights);
    }
    site.finish().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn array_elements_resume_from_their_own_directories() {
    let mut site = TrainingSite::start(TestBucket::start(), losing_nodes()).await;
    let file =
        bucket_job("package.py").replace("/run'", "/run-$BERTH_ARRAY_INDEX'") + "array = '0-2'";
    let array = site.submit(&file).await;
    site.allow_steps(20);
    for index in 0..3 {
        let element = format!("{array}_{index}");
        let is_durable = |output: &CliOutput| output.stdout.contains("last durable step 20");
        wait_for_output(&site.cluster, &["job", &element], is_durable).await;
        let json = run_json(&site.cluster, &["job", &element]).await;
        let job_dir = json["durable"]["url"].as_str().unwrap();
        assert!(job_dir.contains(&format!("/run-{index}/job-")), "{job_dir}");
    }
    site.destroy_nodes().await;
    site.start_spare_nodes().await;

    let second = site.submit(&file).await;
    site.allow_steps(LAST_STEP);
    wait_state(&site.client, second, JobState::Completed).await;
    for index in 0..3 {
        let resumed = site.complete(format!("{array}_{index}")).await;
        let undisturbed = site.complete(format!("{second}_{index}")).await;
        assert_eq!(resumed.first_steps, [20, 20]);
        assert_eq!(resumed.weights, undisturbed.weights);
    }
    site.finish().await;
}
