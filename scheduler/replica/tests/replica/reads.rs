//! Tests of reads from state snapshots, and of the contents and cost of job list pages.

use std::sync::Arc;

use berth_api::{Request, Response};
use berth_replica::{PreparedRead, ReadCost};
use berth_state::{query, visit_count};
use berth_types::{JobFilter, JobId, JobState, JobView, MAX_PAGE_SIZE};

use crate::cluster::{ReplicaCluster, gang};
use crate::job_kinds::spec;

impl ReplicaCluster {
    fn confirmed_read(&mut self, request: Request) -> PreparedRead {
        self.held_reads = Some(Vec::new());
        self.send_request(self.leader(), request);
        self.drain_inputs();
        self.held_reads
            .take()
            .unwrap()
            .pop()
            .expect("the read is handed out")
    }

    /// The jobs of all pages, and how many records each page has visited.
    pub(crate) fn list_all_pages(&mut self, mut filter: JobFilter) -> (Vec<JobId>, Vec<u64>) {
        let mut ids = Vec::new();
        let mut costs = Vec::new();
        loop {
            let read = self.confirmed_read(Request::ListJobs(filter.clone()));
            let before = visit_count();
            let Ok(Response::Jobs { jobs, next }) = read.answer() else {
                panic!("no page")
            };
            costs.push(visit_count() - before);
            ids.extend(jobs.iter().map(|job| job.id));
            filter.page_token = next;
            if next.is_none() {
                return (ids, costs);
            }
        }
    }

    /// Runs a service, an array and a job, then queues `jobs` more. A few of those are bob's, some are held and some
    /// are arrays.
    fn with_backlog(jobs: usize) -> Self {
        let mut cluster = Self::for_all_kinds();
        for kind in ["service", "array", "job"] {
            cluster.submit(cluster.leader(), spec(kind));
        }
        cluster.run_agents(3);
        cluster.policy_paused = true;
        for n in 0..jobs {
            let mut spec = spec(if n % 97 == 0 { "array" } else { "job" });
            spec.priority = [0, 100_000, -3, -100_000, 2][n % 5];
            spec.starts.held = n % 31 == 1;
            if n % 291 < 2 {
                spec.user = "bob".into();
            }
            let key = cluster.submission_key();
            let spec = Arc::new(spec);
            cluster.send_request(cluster.leader(), Request::Submit { key, spec });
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
    let before = cluster.submit(cluster.follower(), gang(1));
    let read = cluster.confirmed_read(Request::ListJobs(JobFilter::default()));
    let view = cluster.job(before);
    cluster.connect(1, "n1", 7, Vec::new());
    cluster.submit(cluster.leader(), gang(1));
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
        filter(|f| (f.user, f.limit) = (Some("bob".into()), 3)),
        filter(|f| f.user = Some("nobody".into())),
        filter(|f| f.states = vec![JobState::Pending]),
        filter(|f| (f.states, f.elements, f.limit) = (JobState::PLACED.into(), true, 1)),
    ];
    for parent in [
        &JobId(1),
        state.arrays.get_min().unwrap(),
        state.arrays.get_max().unwrap(),
    ] {
        filters.push(filter(|f| (f.array, f.limit) = (Some(*parent), 1)));
    }
    for mut filter in filters {
        let matches = |id: &JobId| query::matches(&filter, &state.jobs[id]);
        let newest_first: Vec<_> = state.jobs.keys().rev().copied().filter(matches).collect();
        assert_eq!(
            cluster.list_all_pages(filter.clone()).0,
            newest_first,
            "{filter:?}"
        );
        let pending = state.pending.iter().map(|key| {
            let element = state.jobs[&key.job]
                .element
                .filter(|_| filter.array.is_none());
            element.map_or(key.job, |element| element.array)
        });
        let mut seen = std::collections::BTreeSet::new();
        let in_queue_order: Vec<_> = pending
            .chain(state.jobs.keys().copied())
            .filter(|id| matches(id) && seen.insert(*id))
            .collect();
        filter.in_queue_order = true;
        assert_eq!(
            cluster.list_all_pages(filter.clone()).0,
            in_queue_order,
            "{filter:?}"
        );
    }
}

#[test]
fn page_cost_is_independent_of_queue_position() {
    let mut cluster = ReplicaCluster::with_backlog(6_000);
    for filter in [
        JobFilter::default(),
        filter(|f| f.user = Some("bob".into())),
        filter(|f| f.states = JobState::PLACED.into()),
    ] {
        assert!(
            cluster
                .confirmed_read(Request::ListJobs(filter.clone()))
                .cost()
                <= ReadCost::Small
        );
        let (_, costs) = cluster.list_all_pages(filter);
        assert!(
            costs.iter().all(|cost| (1..200).contains(cost)),
            "{costs:?}"
        );
    }
    let (_, costs) = cluster.list_all_pages(filter(|f| f.in_queue_order = true));
    assert!(costs[0] < 200 && costs[55] < costs[21] + 50, "{costs:?}");
    assert_eq!(
        cluster
            .confirmed_read(Request::ListJobs(filter(|f| f.limit = MAX_PAGE_SIZE)))
            .cost(),
        ReadCost::Large
    );
}

#[test]
fn briefs_match_full_job_views() {
    let mut cluster = ReplicaCluster::with_backlog(10);
    cluster.policy_paused = false;
    cluster.run_agents(24);
    let read = cluster.confirmed_read(Request::ListJobs(filter(|f| {
        (f.briefs, f.elements) = (true, true)
    })));
    let Ok(Response::Briefs { briefs, jobs, .. }) = read.answer() else {
        panic!("no briefs")
    };
    assert_eq!(briefs.len() + jobs.len(), cluster.state().jobs.len());
    assert!(briefs.len() >= 5);
    for brief in briefs {
        let full = cluster.job(JobId(brief.id));
        let mut filled = JobView::clone(&full);
        brief.fill(&mut filled);
        assert_eq!(filled, full);
    }
}
