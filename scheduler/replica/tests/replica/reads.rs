//! Tests of reads from state snapshots, and of the contents and cost of job list pages.

use std::collections::BTreeSet;

use berth_api::{Request, Response};
use berth_replica::{PreparedRead, ReadCost};
use berth_state::{query, visit_count};
use berth_types::{JobFilter, JobId, JobState, JobView, MAX_PAGE_SIZE};

use crate::cluster::{ReplicaCluster, gang};
use crate::job_kinds::spec;

pub(crate) struct ListedPages {
    pub(crate) ids: Vec<JobId>,
    /// The number of records that each page visited.
    costs: Vec<u64>,
}

impl ReplicaCluster {
    /// Sends a read, and intercepts it after the leader has confirmed it but before it is answered.
    pub(crate) fn confirmed_read(&mut self, request: Request) -> PreparedRead {
        self.held_reads = Some(Vec::new());
        self.send_request(self.leader(), request);
        self.drain_inputs();
        let mut held = self.held_reads.take().unwrap();
        held.pop().expect("the read should have been confirmed")
    }

    pub(crate) fn list_all_pages(&mut self, mut filter: JobFilter) -> ListedPages {
        let mut ids = Vec::new();
        let mut costs = Vec::new();
        loop {
            let read = self.confirmed_read(Request::ListJobs(filter.clone()));
            let before = visit_count();
            let Ok(Response::Jobs { jobs, next }) = read.answer() else {
                panic!("expected a job list")
            };
            costs.push(visit_count() - before);
            ids.extend(jobs.iter().map(|job| job.id));
            filter.page_token = next;
            if next.is_none() {
                return ListedPages { ids, costs };
            }
        }
    }

    /// Runs a service, an array and a job, then queues `jobs` more. A few of those are bob's, some are held and some
    /// are arrays.
    fn with_backlog(jobs: usize) -> Self {
        let mut cluster = Self::for_all_kinds();
        for kind in ["service", "array", "job"] {
            cluster.submit(spec(kind));
        }
        cluster.run_agents(3);
        cluster.policy_paused = true;
        for n in 0..jobs {
            let mut spec = spec(if n % 97 == 0 { "array" } else { "job" });
            // The extreme priorities do not fit the 16 bits that a page token has for them.
            spec.priority = [0, 100_000, -3, -100_000, 2][n % 5];
            spec.starts.held = n % 31 == 1;
            // 291 is 3 * 97, so bob has both arrays and plain jobs.
            if n % 291 < 2 {
                spec.user = "bob".into();
            }
            cluster.send_submission(cluster.leader(), spec);
        }
        cluster.run(100);
        assert!(cluster.state().jobs.len() > jobs);
        cluster
    }
}

fn filter(change: impl FnOnce(&mut JobFilter)) -> JobFilter {
    let mut filter = JobFilter::default();
    change(&mut filter);
    filter
}

#[test]
fn delayed_read_shows_state_at_confirmation() {
    let mut cluster = ReplicaCluster::new(3);
    let before = cluster.submit_via(cluster.follower(), gang(1));
    let read = cluster.confirmed_read(Request::ListJobs(JobFilter::default()));
    let view = cluster.job(before);
    cluster.add_node(1);
    cluster.submit(gang(1));
    assert_ne!(cluster.job(before), view);
    assert_eq!(
        read.answer(),
        Ok(Response::Jobs {
            jobs: vec![view],
            next: None
        })
    );
}

#[test]
fn leader_without_majority_confirms_no_read() {
    let mut cluster = ReplicaCluster::new(3);
    let leader = cluster.leader();
    cluster.replicas.retain(|id, _| *id == leader);
    cluster.held_reads = Some(Vec::new());
    cluster.send_request(leader, Request::ListQueues);
    cluster.run(2_000);
    assert!(cluster.held_reads.unwrap().is_empty());
}

#[test]
fn pages_match_a_full_scan() {
    let mut cluster = ReplicaCluster::with_backlog(3_000);
    let state = cluster.state().clone();
    let mut filters = vec![
        JobFilter::default(),
        filter(|f| f.user = Some("ada".into())),
        filter(|f| {
            f.user = Some("bob".into());
            f.limit = 3;
        }),
        filter(|f| f.user = Some("nobody".into())),
        filter(|f| f.states = vec![JobState::Pending]),
        filter(|f| {
            f.states = JobState::PLACED.into();
            f.elements = true;
            f.limit = 1;
        }),
    ];
    // The children of the service, of the running array and of the newest array.
    for parent in [
        &JobId(1),
        state.arrays.get_min().unwrap(),
        state.arrays.get_max().unwrap(),
    ] {
        filters.push(filter(|f| {
            f.array = Some(*parent);
            f.limit = 1;
        }));
    }
    for mut filter in filters {
        let matches = |id: &JobId| query::matches(&state, &filter, &state.jobs[id]);
        let newest_first: Vec<_> = state.jobs.keys().rev().copied().filter(matches).collect();
        let listed = cluster.list_all_pages(filter.clone());
        assert_eq!(listed.ids, newest_first, "{filter:?}");

        // Pending jobs come first, and an array takes the position of its first pending element.
        let pending = state
            .pending
            .iter()
            .map(|key| match state.jobs[&key.job].element {
                Some(element) if filter.array.is_none() => element.array,
                _ => key.job,
            });
        let mut seen = BTreeSet::new();
        let in_queue_order: Vec<_> = pending
            .chain(state.jobs.keys().copied())
            .filter(|id| matches(id) && seen.insert(*id))
            .collect();
        filter.in_queue_order = true;
        let listed = cluster.list_all_pages(filter.clone());
        assert_eq!(listed.ids, in_queue_order, "{filter:?}");
        filter.snapshot = true;
        let listed = cluster.list_all_pages(filter.clone());
        assert_eq!(listed.ids, in_queue_order, "{filter:?}");
    }
}

#[test]
fn page_cost_is_independent_of_queue_position() {
    let mut cluster = ReplicaCluster::with_backlog(6_000);
    // A page has 100 jobs, and should visit fewer than twice as many records.
    for filter in [
        JobFilter::default(),
        filter(|f| f.user = Some("bob".into())),
        filter(|f| f.states = JobState::PLACED.into()),
    ] {
        let read = cluster.confirmed_read(Request::ListJobs(filter.clone()));
        assert!(read.cost() <= ReadCost::Small);
        let costs = cluster.list_all_pages(filter).costs;
        assert!(
            costs.iter().all(|cost| (1..200).contains(cost)),
            "{costs:?}"
        );
    }
    let ListedPages { costs, .. } = cluster.list_all_pages(filter(|f| f.in_queue_order = true));
    // In queue order, a late page costs about as much as a much earlier one.
    assert!(costs[0] < 200 && costs[55] < costs[21] + 50, "{costs:?}");
    let read = cluster.confirmed_read(Request::ListJobs(filter(|f| f.limit = MAX_PAGE_SIZE)));
    assert_eq!(read.cost(), ReadCost::Large);
}

#[test]
fn briefs_match_full_job_views() {
    let mut cluster = ReplicaCluster::with_backlog(10);
    cluster.policy_paused = false;
    // Wait 12 s, since the unanswered round is abandoned only after 10 s.
    cluster.run_agents(24);
    let read = cluster.confirmed_read(Request::ListJobs(filter(|f| {
        f.briefs = true;
        f.elements = true;
    })));
    let Ok(Response::Briefs { briefs, jobs, .. }) = read.answer() else {
        panic!("expected briefs")
    };
    assert_eq!(briefs.len() + jobs.len(), cluster.state().jobs.len());
    // Only plain pending jobs have briefs, and most of the backlog is such jobs.
    assert!(briefs.len() >= 5);
    for brief in briefs {
        let full = cluster.job(JobId(brief.id));
        let mut filled = JobView::clone(&full);
        brief.fill(&mut filled);
        assert_eq!(filled, full);
    }
}
