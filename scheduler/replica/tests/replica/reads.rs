//! Reads from snapshots, and what pages of jobs hold and cost.

use std::sync::Arc;

use berth_api::{Request, Response};
use berth_replica::{Cost, Read};
use berth_state::{query, visits};
use berth_types::{JobFilter, JobId, JobState, JobView, MAX_PAGE};

use crate::cluster::{Cluster, gang};
use crate::job_kinds::spec;

impl Cluster {
    fn confirm(&mut self, request: Request) -> Read {
        self.reads = Some(Vec::new());
        self.call(self.leader(), request);
        self.settle();
        self.reads
            .take()
            .unwrap()
            .pop()
            .expect("the read is handed out")
    }

    /// The jobs of all pages, and how many records each page has visited.
    pub(crate) fn pages(&mut self, mut filter: JobFilter) -> (Vec<JobId>, Vec<u64>) {
        let (mut all, mut costs) = (Vec::new(), Vec::new());
        loop {
            let read = self.confirm(Request::ListJobs(filter.clone()));
            let before = visits();
            let Ok(Response::Jobs { jobs, next }) = read.answer() else {
                panic!("no page")
            };
            costs.push(visits() - before);
            all.extend(jobs.iter().map(|job| job.id));
            filter.page_token = next;
            if next.is_none() {
                return (all, costs);
            }
        }
    }

    /// A service, an array and a job run. Of those that wait, bob has few, some are held and some are arrays.
    fn crowded(jobs: usize) -> Self {
        let mut cluster = Self::for_all_kinds();
        for kind in ["service", "array", "job"] {
            cluster.submit(cluster.leader(), spec(kind));
        }
        cluster.obey(3);
        cluster.ponders = true;
        for n in 0..jobs {
            let mut spec = spec(if n % 97 == 0 { "array" } else { "job" });
            spec.priority = [0, 100_000, -3, -100_000, 2][n % 5];
            spec.starts.held = n % 31 == 1;
            if n % 291 < 2 {
                spec.user = "bob".into();
            }
            let (key, spec) = (cluster.key(), Arc::new(spec));
            cluster.call(cluster.leader(), Request::Submit { key, spec });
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
fn a_read_that_is_computed_late_shows_the_moment_of_its_confirmation() {
    let mut cluster = Cluster::new(3);
    let before = cluster.submit(cluster.follower(), gang(1));
    let read = cluster.confirm(Request::ListJobs(JobFilter::default()));
    let shown = cluster.job(before);
    cluster.connect(1, "n1", 7, Vec::new());
    cluster.submit(cluster.leader(), gang(1));
    assert_ne!(cluster.job(before), shown);
    assert_eq!(
        read.answer(),
        Ok(Response::Jobs {
            jobs: vec![shown],
            next: None
        })
    );
}

#[test]
fn a_leader_without_a_majority_hands_out_no_snapshot() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.leader();
    cluster.replicas.retain(|id, _| *id == leader);
    cluster.reads = Some(Vec::new());
    cluster.call(leader, Request::ListQueues);
    cluster.run(2_000);
    assert!(cluster.reads.unwrap().is_empty());
}

#[test]
fn pages_have_what_a_scan_finds() {
    let mut cluster = Cluster::crowded(3_000);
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
        let newest_first = Vec::from_iter(state.jobs.keys().rev().copied().filter(matches));
        assert_eq!(cluster.pages(filter.clone()).0, newest_first, "{filter:?}");
        let pending = state.pending.iter().map(|key| {
            let element = state.jobs[&key.job]
                .element
                .filter(|_| filter.array.is_none());
            element.map_or(key.job, |of| of.array)
        });
        let mut seen = std::collections::BTreeSet::new();
        let in_turn = Vec::from_iter(
            pending
                .chain(state.jobs.keys().copied())
                .filter(|id| matches(id) && seen.insert(*id)),
        );
        filter.in_turn = true;
        assert_eq!(cluster.pages(filter.clone()).0, in_turn, "{filter:?}");
    }
}

#[test]
fn a_page_costs_the_same_wherever_it_is_in_the_queue() {
    let mut cluster = Cluster::crowded(6_000);
    for filter in [
        JobFilter::default(),
        filter(|f| f.user = Some("bob".into())),
        filter(|f| f.states = JobState::PLACED.into()),
    ] {
        assert!(cluster.confirm(Request::ListJobs(filter.clone())).cost() <= Cost::Small);
        let (_, costs) = cluster.pages(filter);
        assert!(
            costs.iter().all(|cost| (1..200).contains(cost)),
            "{costs:?}"
        );
    }
    let (_, costs) = cluster.pages(filter(|f| f.in_turn = true));
    assert!(costs[0] < 200 && costs[55] < costs[21] + 50, "{costs:?}");
    assert_eq!(
        cluster
            .confirm(Request::ListJobs(filter(|f| f.limit = MAX_PAGE)))
            .cost(),
        Cost::Large
    );
}

#[test]
fn briefs_agree_with_whole_jobs() {
    let mut cluster = Cluster::crowded(10);
    cluster.ponders = false;
    cluster.obey(24);
    let read = cluster.confirm(Request::ListJobs(filter(|f| {
        (f.briefs, f.elements) = (true, true)
    })));
    let Ok(Response::Briefs { briefs, jobs, .. }) = read.answer() else {
        panic!("no briefs")
    };
    assert_eq!(briefs.len() + jobs.len(), cluster.state().jobs.len());
    assert!(briefs.len() >= 5);
    for brief in briefs {
        let whole = cluster.job(JobId(brief.id));
        let mut filled = JobView::clone(&whole);
        brief.fill(&mut filled);
        assert_eq!(filled, whole);
    }
}
