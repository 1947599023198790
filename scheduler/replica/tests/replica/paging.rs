//! Tests of lists whose jobs change between pages.

use berth_api::views::AllocationsRequest;
use berth_api::{Request, Response};
use berth_replica::HistoryLookup;
use berth_types::{Epoch, JobId, Rank, TaskKey};

use crate::cluster::{ReplicaCluster, exit, gang};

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
