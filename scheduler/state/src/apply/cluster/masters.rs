//! Records the cluster's id and version, and its masters' addresses. Raft itself tracks which masters vote.

use berth_types::units::pluralise;
use berth_types::{MasterId, MasterInfo, NodeId};

use crate::apply::Rejection;
use crate::apply::transition::Transition;
use crate::command::RELEASE_0_5;
use crate::records::eligibility::DEPENDENCIES_SINCE;

impl Transition<'_> {
    pub(in crate::apply) fn bootstrap(
        &mut self,
        cluster_id: u64,
        masters: &[(MasterId, MasterInfo)],
    ) -> Result<(), Rejection> {
        // An id of 0 stands for a cluster that is not bootstrapped yet.
        if self.state.cluster_id != 0 {
            return Err(Rejection::AlreadyBootstrapped);
        }
        if cluster_id == 0 || masters.is_empty() {
            return Err(Rejection::BadBootstrap);
        }
        self.state.cluster_id = cluster_id;
        self.state.cluster_version = 1;
        for (id, info) in masters {
            self.state.masters.insert(*id, info.clone());
        }
        let text = format!(
            "cluster {cluster_id:016x} begins with {}",
            pluralise(masters.len(), "master")
        );
        self.event("cluster.bootstrapped", None, None, text);
        Ok(())
    }

    /// Adds a master or changes its address, or removes it if `info` is `None`.
    pub(in crate::apply) fn set_master(
        &mut self,
        id: MasterId,
        info: Option<&MasterInfo>,
    ) -> Result<(), Rejection> {
        let existing = self.state.masters.get(&id);
        match info {
            Some(info) if existing == Some(info) => {}
            Some(info) if id.0 == 0 || info.address.is_empty() => {
                return Err(Rejection::BadMaster(id));
            }
            Some(info) => {
                let (kind, verb) = match existing {
                    None => ("master.added", "was added"),
                    Some(_) => ("master.moved", "moved"),
                };
                self.state.masters.insert(id, info.clone());
                let text = format!("master {id} {verb}, at {}", info.address);
                self.event(kind, None, None, text);
            }
            None if existing.is_none() => return Err(Rejection::BadMaster(id)),
            None => {
                self.state.masters.remove(&id);
                self.state.operations.on_master_removed(id);
                // The last master cannot retire.
                if self.state.masters.len() == 1 {
                    self.state.operations.retiring.clear();
                }
                let text = format!("master {id} was removed");
                self.event("master.removed", None, None, text);
            }
        }
        Ok(())
    }

    pub(in crate::apply) fn set_cluster_version(&mut self, version: u32) -> Result<(), Rejection> {
        if version < self.state.cluster_version {
            return Err(Rejection::VersionBehind(self.state.cluster_version));
        }
        if version == self.state.cluster_version {
            return Ok(());
        }
        let had_ledger = self.state.keeps_ledger();
        let had_dependencies = self.state.cluster_version >= DEPENDENCIES_SINCE;
        // Defaults that could break a working site apply only to clusters that began with them. A cluster is new
        // straight after its bootstrap, and until its first job.
        let is_new_cluster = self.state.cluster_version <= 1 || self.state.next_job <= 1;
        if is_new_cluster && version >= RELEASE_0_5 {
            self.state.initial_version = version;
        }
        self.state.cluster_version = version;

        // Initialise the records that the new version keeps.
        if !had_dependencies && version >= DEPENDENCIES_SINCE {
            self.state.outcomes_known_from = self.state.next_job;
        }
        if !had_ledger && self.state.keeps_ledger() {
            self.open_accounts();
        }
        for job in self.state.active.clone() {
            self.state.update_borrowed(job);
        }
        for (job, _) in self.state.nominations.clone() {
            self.drop_outdated_nomination(job);
        }
        let text = format!("every master can apply version {version} now");
        self.event("cluster.version", None, None, text);
        let nodes = self.state.nodes.values().filter(|node| !node.lost);
        let connected: Vec<NodeId> = nodes.map(|node| node.id).collect();
        for node in connected {
            self.begin_uptime(node);
        }
        Ok(())
    }
}
