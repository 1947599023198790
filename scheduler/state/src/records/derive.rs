//! The derived parts of the state, built from scratch: after a snapshot was read, and to check what
//! [`usage`](super::usage) kept.

use std::sync::Arc;

use berth_types::{JobId, TaskPhase};

use super::usage::Claim;
use super::{GpuUse, Indexes, Job, Reservation, Speculation, State, Tally};

impl State {
    /// Builds every derived part anew from jobs, nodes and reservations.
    pub fn rebuild_derived(&mut self) {
        self.clear_derived();
        self.derive_tree();
        self.count_tasks();
        let jobs: Vec<Arc<Job>> = self.jobs.values().cloned().collect();
        for job in &jobs {
            self.derive_job(job);
        }
        let reservations: Vec<Arc<Reservation>> = self.reservations.values().cloned().collect();
        for reservation in &reservations {
            self.derive_reservation(reservation.job, reservation);
        }
        self.derive_orphans();
        self.derive_queues();
        let kubelets = self.nodes.values().filter(|node| node.kubelet.is_some());
        let unwell = Vec::from_iter(
            self.health
                .keys()
                .copied()
                .chain(kubelets.map(|node| node.id)),
        );
        for node in unwell {
            self.refresh_health(node);
        }
        self.index = Indexes::of(self);
    }

    fn clear_derived(&mut self) {
        self.pending.clear();
        self.passed.clear();
        self.lines.clear();
        self.active.clear();
        self.resizable.clear();
        self.arrays.clear();
        self.importing.clear();
        self.followers.clear();
        self.singles.clear();
        self.served.clear();
        self.named.clear();
        self.pods.clear();
        self.node_ids.clear();
        self.shapes.clear();
        self.clear_queues();
        let ids: Vec<_> = self.nodes.keys().copied().collect();
        for id in ids {
            let Some(node) = self.node_mut(id) else {
                continue;
            };
            node.gpus.clear();
            node.gpus.resize(node.spec.gpus.len(), GpuUse::default());
            node.used_millicpu = 0;
            node.used_mem_bytes = 0;
            node.reserved_millicpu = 0;
            node.reserved_mem_bytes = 0;
            (node.used_counted, node.reserved_counted) = Default::default();
            node.jobs.clear();
            node.orphans.clear();
            node.orphan_ports.clear();
            node.ports.clear();
            node.resting = false;
            node.named = false;
            let spec = Arc::clone(&node.spec);
            self.node_ids.insert(spec.name.clone(), id);
            self.add_shape(&spec);
        }
    }

    fn count_tasks(&mut self) {
        let counted = self.jobs.values().map(|job| (job.id, Tally::of(job)));
        let wrong = counted.filter(|(id, tally)| self.jobs[id].tally != *tally);
        for (id, tally) in wrong.collect::<Vec<_>>() {
            if let Some(job) = self.job_mut(id) {
                job.tally = tally;
            }
        }
    }

    fn derive_job(&mut self, job: &Job) {
        self.derive_order(job);
        if job.is_pending() {
            self.join_pending(job.id);
        }
        let Some(attempt) = &job.attempt else {
            return;
        };
        self.active.insert(job.id);
        if self.is_resizable(job) {
            self.resizable.insert(job.id);
        }
        for task in &attempt.tasks {
            if matches!(task.phase, TaskPhase::Ended { .. }) {
                continue;
            }
            let claim = Claim::of(job, &task.placement);
            if let Some(node) = self.node_mut(claim.node) {
                node.take_task(job.id, claim);
            }
        }
        let copies = self.speculations_of(job.id).map(|(_, copy)| copy);
        let live: Vec<Arc<Speculation>> = copies.filter(|copy| copy.is_live()).cloned().collect();
        for copy in &live {
            let claim = Claim::of(job, &copy.task.placement);
            if let Some(node) = self.node_mut(claim.node) {
                node.take_task(job.id, claim);
                let ports = copy.ports.iter().map(|port| (*port, job.id));
                node.ports.extend(ports);
            }
        }
        let first = attempt.tasks.first().map(|t| t.placement.node);
        if let Some(node) = first.and_then(|id| self.node_mut(id))
            && attempt.master_port != 0
        {
            node.ports.insert(attempt.master_port, job.id);
        }
        for (node, ports) in super::ports_of(&job.spec, attempt) {
            if let Some(node) = self.node_mut(node) {
                node.ports.extend(ports.iter().map(|port| (*port, job.id)));
            }
        }
    }

    pub(crate) fn is_resizable(&self, job: &Job) -> bool {
        let is_opted_in = job.spec.borrow == Some(true) && job.tolerates_restarts();
        job.attempt.is_some()
            && self.cluster_version >= berth_types::unreleased::RESIZE_SINCE
            && (job.may_borrow() && (is_opted_in || !self.has_guarantees())
                || job.generation().is_some())
    }

    /// Who goes before whom.
    pub(crate) fn derive_order(&mut self, job: &Job) {
        if job.spec.awaited_image().is_some() {
            self.importing.insert(job.id);
        }
        if job.array.is_some() {
            self.arrays.insert(job.id);
        }
        if job.service.is_some() {
            let name = berth_types::ServiceName::of(&job.spec);
            self.served.entry(name).or_default().insert(job.id);
        }
        for dependency in &job.waits_for {
            let followers = self.followers.entry(dependency.job).or_default();
            followers.insert(job.id);
        }
        self.name_nodes(job, true);
        for pod in job.spec.pods.iter().flat_map(|pods| &pods.members) {
            self.pods.insert(pod.uid.clone(), job.id);
        }
        if job.spec.starts.one_at_a_time {
            let key = (job.spec.user.clone(), job.spec.name.clone());
            self.singles.entry(key).or_default().insert(job.id);
        }
    }

    fn derive_reservation(&mut self, job: JobId, reservation: &Reservation) {
        let Some(job) = self.jobs.get(&job).cloned() else {
            return;
        };
        for placement in &reservation.placements {
            let claim = Claim::of(&job, placement);
            if let Some(node) = self.node_mut(claim.node) {
                node.reserve(claim);
            }
        }
    }
}
