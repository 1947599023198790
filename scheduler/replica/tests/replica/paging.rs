//! Tests of lists whose jobs change between pages.

use berth_api::views::AllocationsRequest;
use berth_api::{Request, Response};
use berth_replica::HistoryLookup;
use berth_types::{Epoch, JobFilter, JobId, Rank, TaskKey};

use crate::cluster::{ReplicaCluster, cancel_request, exit, gang};

#[test]
fn holdings_keep_the_place_of_a_job_that_finishes_between_pages() {
    let mut cluster = ReplicaCluster::new(1);
    cluster.add_node(1);
    let jobs = [cluster.submit(gang(1)), cluster.submit(gang(1))];
    cluster.run(500);
    for job in jobs {
        let key = TaskKey {
            job,
            epoch: Epoch(1),
            rank: Rank(0),
        };
        cluster.report(1, key, exit(0));
    }
    cluster.run(500);

    // The token of a page that ended with the first job, when none had finished.
    let read = cluster.confirmed_read(Request::ListHoldings(AllocationsRequest {
        page_token: Some((1 << 61) | jobs[1].0),
        ..AllocationsRequest::default()
    }));
    let HistoryLookup::ById { seqs, ids, .. } = *read.answer().unwrap_err() else {
        panic!("expected a lookup by id")
    };
    let mut found: Vec<_> = cluster.history.values().cloned().collect();
    found.retain(|record| seqs.contains(&record.seq) && ids.contains(&record.job.id));
    let Response::Holdings(page) = read.answer_from_history(&found) else {
        panic!("expected allocations")
    };
    let listed: Vec<JobId> = page.attempts.iter().map(|attempt| attempt.job).collect();
    assert_eq!((listed, page.next), (vec![jobs[1]], None));
}

#[test]
fn snapshot_in_queue_order_lists_each_job_once_or_expires() {
    let mut cluster = ReplicaCluster::new(3);
    let queued: Vec<JobId> = (0..6).map(|_| cluster.submit(gang(1))).collect();
    let mut filter = JobFilter {
        in_queue_order: true,
        snapshot: true,
        limit: 2,
        ..JobFilter::default()
    };
    let Response::Jobs { next, .. } = cluster.call(Request::ListJobs(filter.clone())) else {
        panic!("expected a job list")
    };
    filter.page_token = next;

    // Lists of one page keep no snapshot, and so evict none.
    let one_page = JobFilter {
        page_token: None,
        limit: 100,
        ..filter.clone()
    };
    for _ in 0..200 {
        assert_eq!(cluster.list_all_pages(one_page.clone()).ids, queued);
    }

    // Every other job moves up by one.
    cluster.expect_done(cancel_request(queued[0], "ada"));
    cluster.submit(gang(1));
    assert_eq!(cluster.list_all_pages(filter.clone()).ids, queued[2..]);

    cluster.change_leader();
    let error = cluster.expect_error(Request::ListJobs(filter));
    assert_eq!(error.reason, "PAGE_TOKEN_EXPIRED");
}
