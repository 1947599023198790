//! Tests of a job's life cycle on a single master, over gRPC.

use berth_proto::v1;
use berth_types::{FinalOutcome, JobState};

use crate::support::agent::{FakeAgent, node};
use crate::support::{
    DEADLINE, RunningMaster, configs, free_ports, job, ok, one_master, output, spec, submission,
    submit, until, wait_until_finished, with_deadline,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn submitted_job_runs_and_stays_in_history() {
    with_deadline(async {
        let (_dir, master) = one_master().await;
        let mut jobs = master.jobs();
        let mut agent = FakeAgent::connect(master.channel(), &node("n1", 2)).await;
        agent.output = b"hello\n".to_vec();
        let agent = tokio::spawn(agent.run());

        let response = ok(jobs.submit(submission(1, &spec("first", 1000)))).await;
        assert!(!response.duplicate);
        let view = wait_until_finished(&mut jobs, response.job).await;
        assert_eq!(view.state, JobState::Completed);
        assert_eq!(view.outcome, Some(FinalOutcome::Completed));
        assert_eq!(*view.spec, spec("first", 1000));
        assert_eq!(output(&mut jobs, response.job).await, b"hello\n");
        agent.abort();
        drop(jobs);
        master.stop().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn events_are_replayed_and_then_live() {
    with_deadline(async {
        let (_dir, master) = one_master().await;
        let mut jobs = master.jobs();
        let first = submit(&mut jobs, 1, &spec("first", 0)).await;
        // By default, a watch starts with the next event.
        let mut live_events = ok(jobs.watch(v1::WatchRequest::default())).await;
        let second = submit(&mut jobs, 2, &spec("second", 0)).await;
        // Skip events without a job, such as a change of the cluster version.
        let mut event_job = None;
        while event_job.is_none() {
            event_job = live_events.message().await.unwrap().unwrap().job;
        }
        assert_eq!(event_job, Some(second), "an old event was replayed");

        // With `from_seq`, it replays the submission and then delivers the cancellation live.
        let replay = v1::WatchRequest {
            from_seq: 1,
            job: Some(first),
            require_leader: false,
        };
        let mut events = ok(jobs.watch(replay)).await;
        let cancel = v1::CancelJobRequest {
            job: first,
            user: "ada".into(),
        };
        ok(jobs.cancel(cancel)).await;
        let mut kinds = Vec::new();
        while kinds.last().is_none_or(|kind| kind != "job.cancelled") {
            let event = events.message().await.unwrap().unwrap();
            assert_eq!(event.job, Some(first), "got another job's event");
            kinds.push(event.kind);
        }
        assert_eq!(kinds[0], "job.submitted");
        drop((events, live_events, jobs));
        master.stop().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pending_jobs_are_listed_explained_and_cancelled() {
    with_deadline(async {
        let (_dir, master) = one_master().await;
        let mut jobs = master.jobs();
        // There is no node, so the jobs stay pending.
        let mut ids = Vec::new();
        for (n, name) in (0..).zip(["a", "b", "c"]) {
            ids.push(submit(&mut jobs, n, &spec(name, 1000)).await);
        }
        // Pages list the newest job first.
        let mut request = v1::ListJobsRequest {
            page_size: 2,
            ..Default::default()
        };
        let page = ok(jobs.list(request.clone())).await;
        let listed =
            |page: &v1::ListJobsResponse| page.jobs.iter().map(|j| j.id).collect::<Vec<_>>();
        assert_eq!(listed(&page), [ids[2], ids[1]]);
        request.page_token = page.next_page_token;
        let page = ok(jobs.list(request)).await;
        assert_eq!((listed(&page), page.next_page_token), (vec![ids[0]], None));

        let explanation = ok(jobs.why(v1::WhyRequest { job: ids[2] })).await;
        assert!(!explanation.reason.is_empty(), "{explanation:?}");
        assert!(!explanation.text.is_empty(), "{explanation:?}");

        let cancel = v1::CancelJobRequest {
            job: ids[2],
            user: "ada".into(),
        };
        ok(jobs.cancel(cancel.clone())).await;
        let view = wait_until_finished(&mut jobs, ids[2]).await;
        assert_eq!(view.state, JobState::Cancelled);
        let again = ok(jobs.cancel(cancel)).await;
        assert!(!again.text.is_empty(), "a repeated cancel is not explained");
        drop(jobs);
        master.stop().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_are_listed_and_drained() {
    with_deadline(async {
        let (_dir, master) = one_master().await;
        let agent = FakeAgent::connect(master.channel(), &node("n1", 1)).await;
        let agent = tokio::spawn(agent.run());
        let mut nodes = master.nodes();
        let listed = async || {
            let mut listed = ok(nodes.list(v1::ListNodesRequest::default())).await;
            listed.nodes.pop().ok_or("none".to_owned())
        };
        until("a node is listed", DEADLINE, listed).await.unwrap();

        let drain = v1::DrainRequest {
            name: "n1".into(),
            reason: "new kernel".into(),
            evict: false,
        };
        ok(nodes.drain(drain)).await;
        let name = || "n1".to_owned();
        let view = ok(nodes.get(v1::GetNodeRequest { name: name() })).await;
        assert_eq!(view.state(), v1::NodeState::Draining);
        assert!(view.reason.contains("new kernel"), "{}", view.reason);
        ok(nodes.undrain(v1::UndrainRequest { name: name() })).await;
        let status = ok(master.cluster().status(v1::StatusRequest {})).await;
        assert_eq!((status.nodes_ready, status.alarm.as_str()), (1, ""));
        agent.abort();
        drop(nodes);
        master.stop().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn accepted_job_survives_restart() {
    with_deadline(async {
        let dir = tempfile::tempdir().unwrap();
        let config = configs(dir.path(), &free_ports(1)).remove(0);
        let master = RunningMaster::start(&config).await;
        let request = submission(1, &spec("kept", 1000));
        let first = ok(master.jobs().submit(request.clone())).await;
        master.stop().await;

        let master = RunningMaster::start(&config).await;
        let mut jobs = master.jobs();
        assert_eq!(job(&mut jobs, first.job).await.spec.name, "kept");
        let again = ok(jobs.submit(request)).await;
        assert_eq!((again.job, again.duplicate), (first.job, true));
        drop(jobs);
        master.stop().await;
    })
    .await;
}
