//! What bridges are told.

use std::collections::BTreeMap;

use berth_api::Response;
use berth_state::{State, query};
use berth_types::MAX_PAGE;
use berth_types::pods::PodQuery;

use crate::leader::Leader;

/// More bridges than this at a time get everything in each answer.
const MAX_BRIDGES: usize = 4;
/// A bridge that has not asked during so many answers to others is gone.
const MAX_AGE: u64 = 1_000;

/// The states that bridges were last told of, by version. They share nearly all with the present one.
#[derive(Default)]
pub(crate) struct Told {
    count: u64,
    states: BTreeMap<u64, State>,
}

impl Leader<'_> {
    pub(super) fn list_pods(&mut self, asked: PodQuery) -> Response {
        let told = &mut self.changes.bridges;
        let mut work = query::pod_work(
            self.state,
            told.states.remove(&asked.changed_after).as_ref(),
        );
        told.count += 1;
        work.version = self.changes.base + told.count;
        told.states.insert(work.version, self.state.clone());
        told.states
            .retain(|version, _| version + MAX_AGE > work.version);
        if told.states.len() > MAX_BRIDGES {
            told.states.pop_first();
        }
        if let Some(from) = asked.reasons_from {
            let mut jobs = self.state.jobs.range(from..).map(|(_, job)| job);
            let page = jobs.by_ref().take(MAX_PAGE as usize);
            let waiting = page.filter(|job| job.spec.pods.is_some() && job.attempt.is_none());
            let snapshot = self.snapshot();
            let views = waiting.map(|job| snapshot.view_of(job));
            work.reasons = views
                .map(|view| (view.id, view.reason, view.reason_text))
                .collect();
            work.more_reasons = jobs.next().map(|job| job.id);
        }
        Response::Pods(Box::new(work))
    }
}
