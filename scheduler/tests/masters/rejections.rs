//! Tests of requests that a master rejects. The error names the reason and the field, and nothing changes.

use berth_proto::v1;
use berth_types::job::{MAX_NAME_LEN, MAX_TEXT_BYTES};
use berth_types::{ErrorKind, JobSpec};

use crate::support::{
    RunningMaster, expect_error, ok, one_master, spec, submission, submission_key, submit,
    with_deadline,
};

/// A request, with the expected error reason and field.
type InvalidCase = (v1::SubmitRequest, &'static str, &'static str);

fn invalid_submissions() -> Vec<InvalidCase> {
    let valid = spec("valid", 0);
    let invalid = |change: &dyn Fn(&mut JobSpec), field| {
        let mut spec = valid.clone();
        change(&mut spec);
        (submission(2, &spec), "INVALID_JOB", field)
    };
    let bad_key = v1::SubmitRequest {
        key: "7".into(),
        ..submission(2, &valid)
    };
    let no_spec = v1::SubmitRequest {
        spec: None,
        ..submission(2, &valid)
    };
    let large = "v".repeat(MAX_TEXT_BYTES + 1);
    vec![
        (bad_key, "MALFORMED_REQUEST", "key"),
        (no_spec, "MALFORMED_REQUEST", "spec"),
        invalid(&|s| *s = JobSpec::default(), "spec.groups"),
        invalid(&|s| s.name.clear(), "spec.name"),
        invalid(&|s| s.queue = "q".repeat(MAX_NAME_LEN + 1), "spec.queue"),
        invalid(&|s| s.user = "a/b".into(), "spec.user"),
        invalid(&|s| s.work_dir = "here".into(), "spec.work_dir"),
        invalid(&|s| s.checkpoint.keep = 0, "spec.checkpoint.keep"),
        // Commands, variables and labels share one size limit, which is reported under `env`.
        invalid(
            &|s| s.labels = [("k".into(), large.clone())].into(),
            "spec.env",
        ),
        invalid(&|s| s.groups[0].command.clear(), "spec.groups[0].command"),
        invalid(
            &|s| s.groups[0].min_workers = 0,
            "spec.groups[0].min_workers",
        ),
        invalid(&|s| s.groups[0].max_workers = u32::MAX, "spec.groups"),
        // Above one GPU, only whole GPUs can be requested.
        invalid(
            &|s| s.groups[0].resources.milligpu = 1500,
            "spec.groups[0].resources.gpus",
        ),
    ]
}

/// Counts all jobs, including finished ones.
async fn job_count(master: &RunningMaster) -> usize {
    let all = v1::ListJobsRequest {
        finished: true,
        ..Default::default()
    };
    ok(master.jobs().list(all)).await.jobs.len()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_submission_errors_name_the_field() {
    with_deadline(async {
        let (_dir, master) = one_master().await;
        let mut jobs = master.jobs();
        for (request, reason, field) in invalid_submissions() {
            let refused = expect_error(jobs.submit(request)).await;
            assert_eq!(refused.kind, ErrorKind::InvalidArgument, "{refused:?}");
            assert_eq!(refused.reason, reason, "{refused:?}");
            let names_field = refused.fields.iter().any(|(name, ..)| name == field);
            assert!(names_field, "{field} is not in {refused:?}");
            assert!(!refused.hint.is_empty(), "{refused:?}");
        }

        // A request beyond the message size limit is not even decoded.
        let mut oversized = spec("oversized", 0);
        let blob = "x".repeat(2 * berth_proto::MAX_REQUEST_BYTES);
        oversized.env = [("BLOB".to_owned(), blob)].into_iter().collect();
        let refused = expect_error(jobs.submit(submission(3, &oversized))).await;
        assert_eq!(refused.reason, "MESSAGE_TOO_LARGE");
        assert_eq!(job_count(&master).await, 0);
        drop(jobs);
        master.stop().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn versioned_submission_requires_that_cluster_version() {
    with_deadline(async {
        let (_dir, master) = one_master().await;
        let mut jobs = master.jobs();
        submit(&mut jobs, 1, &spec("first", 0)).await;
        let plain = submission(2, &spec("second", 0));
        // A version that the cluster has not reached.
        let early = plain.clone().for_version(u32::MAX);
        let refused = expect_error(jobs.submit(early)).await;
        assert_eq!(refused.reason, "CLUSTER_NOT_UPGRADED");

        // Exactly one of `spec` and `versioned` must be set. An older master sees neither, and so refuses the job.
        let versioned = plain.clone().for_version(1);
        let mut both = versioned.clone();
        both.spec.clone_from(&plain.spec);
        let mut as_older_masters_read = versioned.clone();
        as_older_masters_read.versioned = None;
        for malformed in [both, as_older_masters_read] {
            let refused = expect_error(jobs.submit(malformed)).await;
            assert_eq!(refused.reason, "MALFORMED_REQUEST");
        }
        assert_eq!(job_count(&master).await, 1);

        // Both forms count as the same submission.
        let accepted = ok(jobs.submit(versioned)).await;
        let again = ok(jobs.submit(plain)).await;
        assert_eq!((again.job, again.duplicate), (accepted.job, true));
        drop(jobs);
        master.stop().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idempotency_key_identifies_one_job() {
    with_deadline(async {
        let (_dir, master) = one_master().await;
        let mut jobs = master.jobs();
        let key = submission_key(1);
        let first = v1::SubmitRequest::new(key, &spec("first", 0));
        let other = v1::SubmitRequest::new(key, &spec("other", 0));
        let accepted = ok(jobs.submit(first.clone())).await;
        let refused = expect_error(jobs.submit(other)).await;
        assert_eq!(refused.kind, ErrorKind::AlreadyExists);
        let again = ok(jobs.submit(first)).await;
        assert_eq!((again.job, again.duplicate), (accepted.job, true));
        assert_eq!(job_count(&master).await, 1);
        drop(jobs);
        master.stop().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unknown_jobs_and_nodes_are_not_found() {
    with_deadline(async {
        let (_dir, master) = one_master().await;
        let mut jobs = master.jobs();
        let mut nodes = master.nodes();
        // For contrast, a job that exists but has not started gets another error.
        let existing = submit(&mut jobs, 1, &spec("there", 0)).await;
        let early = v1::LogsRequest {
            job: existing,
            ..Default::default()
        };
        assert_eq!(expect_error(jobs.logs(early)).await.reason, "NOT_STARTED");

        let name = || "nowhere".to_owned();
        let drain = v1::DrainRequest {
            name: name(),
            ..Default::default()
        };
        let logs = v1::LogsRequest {
            job: 999,
            ..Default::default()
        };
        let errors = [
            expect_error(jobs.get(v1::GetJobRequest { job: 999 })).await,
            expect_error(jobs.cancel(v1::CancelJobRequest::default())).await,
            expect_error(jobs.why(v1::WhyRequest { job: u64::MAX })).await,
            expect_error(jobs.logs(logs)).await,
            expect_error(nodes.get(v1::GetNodeRequest { name: name() })).await,
            expect_error(nodes.drain(drain)).await,
            expect_error(nodes.fence(v1::FenceRequest { name: name() })).await,
        ];
        for refused in errors {
            assert_eq!(refused.kind, ErrorKind::NotFound, "{refused:?}");
            assert!(!refused.hint.is_empty(), "{refused:?}");
        }

        // An empty name is invalid rather than unknown.
        let unnamed = expect_error(nodes.undrain(v1::UndrainRequest::default())).await;
        let (field, ..) = &unnamed.fields[0];
        assert_eq!(field, "name");
        drop((jobs, nodes));
        master.stop().await;
    })
    .await;
}
