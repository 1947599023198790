//! Each group of a job carries what decides which nodes admit it, so that the planner looks at groups alone.

use std::sync::Arc;

use berth_types::{JobId, JobSpec, Needs, NodeSpec, Setup};

use crate::apply::transition::Transition;

impl Transition<'_> {
    /// A spec whose groups say what they need, without its parcel.
    pub(in crate::apply) fn with_needs(&self, spec: &Arc<JobSpec>) -> Arc<JobSpec> {
        let mut needs = Needs {
            user: self
                .state
                .node_users
                .get(&spec.user)
                .cloned()
                .unwrap_or_default(),
            abilities: spec
                .setup
                .as_deref()
                .map(Setup::abilities)
                .unwrap_or_default(),
            ..Needs::default()
        };
        needs.abilities.services = spec.service.is_some() || spec.has_roles();
        needs.abilities.scripts = spec.batch.is_some();
        let mut spec = spec
            .without_parcel()
            .map_or_else(|| Arc::clone(spec), Arc::new);
        if spec.groups.iter().any(|group| group.needs != needs) {
            for group in &mut Arc::make_mut(&mut spec).groups {
                group.needs = needs.clone();
            }
        }
        if let Some(pods) = spec.pods.clone() {
            let mut rank = 0;
            for group in &mut Arc::make_mut(&mut spec).groups {
                group.needs.pod_selector = pods.members.get(rank).map_or(0, |pod| pod.selector);
                rank += group.min_workers as usize;
            }
        }
        spec
    }

    /// The first node that is kept for a user also takes the jobs that this user has submitted before.
    pub(in crate::apply) fn note_node_users(&mut self, node: &NodeSpec) {
        for user in &node.admission.users {
            if !Arc::make_mut(&mut self.state.node_users).insert(user.clone()) {
                continue;
            }
            let own = self
                .state
                .jobs
                .values()
                .filter(|job| job.spec.user == *user);
            for job in own.map(|job| job.id).collect::<Vec<_>>() {
                self.amend_spec(job, |spec| {
                    for group in &mut spec.groups {
                        group.needs.user.clone_from(user);
                    }
                });
            }
        }
    }

    /// Changes what a job asks for, now and from its next attempt on.
    pub(in crate::apply) fn amend_spec(&mut self, id: JobId, change: impl Fn(&mut JobSpec)) {
        self.state.leave_pending(id);
        if let Some(next) = self.state.next_specs.get_mut(&id) {
            change(Arc::make_mut(next));
        }
        let Some(job) = self.state.job_mut(id) else {
            return;
        };
        change(Arc::make_mut(&mut job.spec));
        if job.is_pending() {
            self.state.join_pending(id);
        }
    }
}
