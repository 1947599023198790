//! The simulated host of a master: its disk, its clock and, while its process runs, its replica.

use std::collections::{BTreeMap, BTreeSet};

use berth_planner::policy::Policy;
use berth_planner::{BackgroundPlanner, Planner};
use berth_replica::{Bootstrap, Replica, ReplicaConfig};
use berth_types::{MasterId, MasterInfo};

use crate::disk::SimDisk;

/// Which cluster a master belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ClusterKind {
    /// The cluster under test.
    Real,
    /// An empty master of another cluster.
    Impostor,
}

/// The awkward moment at which a master's process will crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CrashPoint {
    /// After only some of its next step's effects are carried out.
    MidStep,
    /// While its next batch is being written.
    MidFlush,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct WaitingClient {
    pub(crate) client: usize,
    /// The number of the client's call.
    pub(crate) call: u64,
}

pub(crate) struct MasterHost {
    /// The host's index, which is part of its address.
    pub(crate) number: usize,
    pub(crate) id: MasterId,
    pub(crate) cluster: ClusterKind,
    pub(crate) disk: SimDisk,
    /// `None` while the process is down.
    pub(crate) replica: Option<Replica>,
    /// Counts process starts. Events meant for an earlier one are dropped.
    pub(crate) boot: u64,
    /// Where the process will crash, and for how many milliseconds it then stays down.
    pub(crate) pending_crash: Option<(CrashPoint, u64)>,
    /// How far the host's clock is ahead of virtual time.
    pub(crate) skew_ms: u64,
    /// The injected error of the wall clock.
    pub(crate) clock_error_ms: i64,
    /// The clock error when the process started. The process keeps time monotonically from then on.
    pub(crate) boot_clock_error_ms: i64,
    pub(crate) policy: Box<dyn Policy>,
    pub(crate) planner: Planner,
    pub(crate) background_planner: BackgroundPlanner,
    /// How a new cluster begins; `None` for a master that joins.
    pub(crate) bootstrap: Option<Bootstrap>,
    /// The addresses of the other masters, as far as this one knows them.
    pub(crate) peers: BTreeMap<MasterId, MasterInfo>,
    /// Addresses announced by masters that are not in `peers`. A master that lags behind a membership change must be
    /// able to answer a new leader.
    pub(crate) announced_peers: BTreeMap<MasterId, MasterInfo>,
    /// Open agent streams.
    pub(crate) sessions: BTreeSet<u64>,
    /// Open calls by request id.
    pub(crate) calls: BTreeMap<u64, WaitingClient>,
    pub(crate) next_request: u64,
    /// The term in which this master claims to be the serving leader.
    pub(crate) leader_term: Option<u64>,
    /// Whether the master has been removed from the cluster.
    pub(crate) removed: bool,
    /// Set while the master handles an injected disk error.
    pub(crate) has_disk_error: bool,
    /// Digests of the log entries written since the start, by index.
    pub(crate) log_digests: BTreeMap<u64, u64>,
    /// The applied index after the last step.
    pub(crate) applied: u64,
    /// Job history up to this sequence number must still be fetched from other masters.
    pub(crate) history_gap: Option<u64>,
}

impl MasterHost {
    /// Address of host `number`.
    pub(crate) fn address(number: usize) -> MasterInfo {
        MasterInfo {
            address: format!("master-{number}:7000"),
        }
    }

    /// The index of the host with this address.
    pub(crate) fn number_at(info: &MasterInfo) -> Option<usize> {
        let name = info.address.split(':').next()?;
        name.strip_prefix("master-")?.parse().ok()
    }

    pub(crate) fn is_up(&self) -> bool {
        self.replica.is_some()
    }

    /// The host's wall clock at the true time `true_ms`.
    pub(crate) fn wall_ms(&self, true_ms: u64) -> u64 {
        (true_ms + self.skew_ms).saturating_add_signed(self.clock_error_ms)
    }

    /// The replica's configuration for its next start.
    pub(crate) fn config(&self, base: &ReplicaConfig, seed: u64, proposer: u64) -> ReplicaConfig {
        ReplicaConfig {
            id: self.id,
            seed,
            proposer,
            bootstrap: self.bootstrap.clone(),
            ..base.clone()
        }
    }
}
