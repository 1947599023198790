//! The cluster's identity, its masters' addresses and its version. Who votes is Raft's own record.

use berth_types::units::counted;
use berth_types::{MasterId, MasterInfo, NodeId};

use crate::apply::Rejection;
use crate::apply::transition::Transition;
use crate::command::RELEASE_0_5;
use crate::records::eligibility::ORDER_SINCE;

impl Transition<'_> {
    pub(in crate::apply) fn bootstrap(
        &mut self,
        cluster_id: u64,
        masters: &[(MasterId, MasterInfo)],
    ) -> Result<(), Rejection> {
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
            counted(masters.len(), "master")
        );
        self.event("cluster.bootstrapped", None, None, text);
        Ok(())
    }

    pub(in crate::apply) fn set_master(
        &mut self,
        id: MasterId,
        info: Option<&MasterInfo>,
    ) -> Result<(), Rejection> {
        let known = self.state.masters.get(&id);
        match info {
            Some(info) if known == Some(info) => {}
            Some(info) if id.0 == 0 || info.address.is_empty() => {
                return Err(Rejection::BadMaster(id));
            }
            Some(info) => {
                let (kind, verb) = match known {
                    None => ("master.added", "was added"),
                    Some(_) => ("master.moved", "moved"),
                };
                self.state.masters.insert(id, info.clone());
                let text = format!("master {id} {verb}, at {}", info.address);
                self.event(kind, None, None, text);
            }
            None if known.is_none() => return Err(Rejection::BadMaster(id)),
            None => {
                self.state.masters.remove(&id);
                self.state.operations.on_master_removed(id);
                if self.state.masters.len() == 1 {
                    self.state.operations.retiring.clear();
                }
                self.event(
                    "master.removed",
                    None,
                    None,
                    format!("master {id} was removed"),
                );
            }
        }
        Ok(())
    }

    pub(in crate::apply) fn set_cluster_version(&mut self, version: u32) -> Result<(), Rejection> {
        if version < self.state.cluster_version {
            return Err(Rejection::VersionBehind(self.state.cluster_version));
        }
        if version > self.state.cluster_version {
            let had_ledger = self.state.keeps_ledger();
            let had_order = self.state.cluster_version >= ORDER_SINCE;
            let is_new = self.state.cluster_version <= 1 || self.state.next_job <= 1;
            if is_new && version >= RELEASE_0_5 {
                self.state.initial_version = version;
            }
            self.state.cluster_version = version;
            if !had_order && version >= ORDER_SINCE {
                self.state.misses_from = self.state.next_job;
            }
            if !had_ledger && self.state.keeps_ledger() {
                self.open_accounts();
            }
            for job in self.state.active.clone() {
                self.state.review_loan(job);
            }
            for (job, _) in self.state.reservations.clone() {
                self.drop_misfit_reservation(job);
            }
            let text = format!("every master can apply version {version} now");
            self.event("cluster.version", None, None, text);
            let nodes = self.state.nodes.values().filter(|node| !node.lost);
            let served: Vec<NodeId> = nodes.map(|node| node.id).collect();
            served.into_iter().for_each(|node| self.begin_service(node));
        }
        Ok(())
    }
}
