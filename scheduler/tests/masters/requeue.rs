//! Tests of `Jobs.Requeue`.

use berth_proto::v1;

use crate::support::{
    cancel_job, expect_error, job, job_file, ok, one_master, submission_key, wait_until_finished,
};

fn requeue(n: u64, job: u64) -> v1::RequeueJobRequest {
    v1::RequeueJobRequest {
        key: format!("{:032x}", submission_key(n)),
        job,
        ..Default::default()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requeue_makes_one_job_for_each_key() {
    let (_dir, master) = one_master().await;
    master.wait_until_upgraded().await;
    let mut jobs = master.jobs();
    let file = job_file(1, "command = 'true'\narray = '1-3'");
    let array = ok(jobs.submit_file(file)).await.jobs[0];
    let early = expect_error(jobs.requeue(requeue(2, array))).await;
    assert_eq!(early.reason, "NOT_REQUEUEABLE");
    cancel_job(&mut jobs, array).await;
    wait_until_finished(&mut jobs, array).await;

    let mut request = requeue(3, array);
    request.overrides.push("time_limit=1h".into());
    let first = ok(jobs.requeue(request.clone())).await;
    let spec = job(&mut jobs, first.job).await.spec;
    assert!(first.job > array && !first.duplicate);
    assert_eq!((spec.user.as_str(), spec.time_limit_ms), ("ada", 3_600_000));

    // The rule now refuses a further rerun, but not a retry.
    let further = expect_error(jobs.requeue(requeue(4, array))).await;
    assert!(further.message.contains("already"), "{further:?}");
    let mut other = request.clone();
    other.fresh = true;
    assert_eq!(expect_error(jobs.requeue(other)).await.reason, "KEY_REUSED");
    let again = ok(jobs.requeue(request)).await;
    assert_eq!((again.job, again.duplicate), (first.job, true));
    drop(jobs);
    master.stop().await;
}
