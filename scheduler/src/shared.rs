//! What the services of a master share.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use berth_api::{Request, Response};
use berth_raft_store::HistoryStore;
use berth_replica::ClockReport;
use berth_tls::{Acceptor, Dialler, Leaf, SealingKeys, TlsError};
use berth_types::{ApiError, ErrorKind, Event, MasterId, MasterInfo};
use tokio::sync::{broadcast, watch};

use crate::chunk_store::Depot;
use crate::config::People;
use crate::inbox::{Inbox, Reply};
use crate::readers::Readers;
use crate::service::access;
use crate::sessions::Sessions;
use crate::transfers::Stores;

/// Batches of events that a slow watcher may lag behind before it has to read pages again.
pub(crate) const EVENT_BATCHES: usize = 1_024;
/// A call's last resort: the replica answers every call by its own deadline, before this.
pub(crate) const CALL_SLACK: Duration = Duration::from_secs(2);

/// Who leads, as last heard.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Leader {
    pub(crate) known: Option<(MasterId, MasterInfo)>,
    /// This master leads and serves.
    pub(crate) is_self: bool,
}

/// Shared by all services. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Shared {
    pub(crate) id: MasterId,
    pub(crate) inbox: Inbox,
    pub(crate) readers: Arc<Readers>,
    pub(crate) sessions: Sessions,
    /// Owned by the history thread; a connection that lingers must not keep the store open.
    pub(crate) history: Weak<dyn HistoryStore>,
    pub(crate) leader: watch::Receiver<Leader>,
    pub(crate) events: broadcast::Sender<Arc<Vec<Arc<Event>>>>,
    /// The cluster's id as far as it is known here; 0 before.
    pub(crate) cluster_id: Arc<AtomicU64>,
    /// The cluster has at least this version.
    pub(crate) cluster_version: Arc<AtomicU32>,
    /// As last looked at.
    pub(crate) clocks: Arc<Mutex<ClockReport>>,
    /// For how long this master's disk has taken nothing; 0 while it does its work.
    pub(crate) disk_waits_ms: Arc<AtomicU64>,
    pub(crate) outage: Arc<crate::outage::Outage>,
    pub(crate) call_timeout: Duration,
    /// Where masters listen, as the log has it.
    pub(crate) masters: watch::Receiver<Vec<(MasterId, MasterInfo)>>,
    /// The way to other masters.
    pub(crate) dialler: Dialler,
    /// With TLS: who signs and who is let in.
    pub(crate) acceptor: Option<Arc<Acceptor>>,
    /// Where files that are only needed for a while may be put.
    pub(crate) data_dir: Arc<std::path::Path>,
    pub(crate) people: Arc<People>,
    pub(crate) messages: Arc<crate::config::Messages>,
    pub(crate) hook: Option<Arc<crate::submit_hook::Hook>>,
    pub(crate) groups: Arc<crate::groups::Groups>,
    /// A leader has answered since this master started.
    pub(crate) has_caught_up: Arc<AtomicBool>,
    pub(crate) depot: Arc<Depot>,
    pub(crate) stores: Arc<Stores>,
}

pub(crate) fn timed_out() -> ApiError {
    ApiError::new(
        ErrorKind::Unavailable,
        "TIMEOUT",
        "there was no answer in time",
        "try again with the same key; it is never counted twice",
    )
}

impl Shared {
    /// Asks the replica.
    pub(crate) async fn call(&self, request: Request) -> Result<Response, ApiError> {
        match self.ask(request).await? {
            Reply::Ready(response) => Ok(response),
            // Boxed, so that the futures of submissions stay small.
            Reply::Read(read) => {
                Box::pin(self.readers.answer(read, Box::new(|response| response))).await
            }
        }
    }

    /// Asks the replica, and leaves it to the caller to have a read computed.
    pub(crate) async fn ask(&self, request: Request) -> Result<Reply, ApiError> {
        crate::audit::note_request(&request);
        self.refuse_in_outage(&request)?;
        let answer = self.inbox.call(request)?;
        match tokio::time::timeout(self.call_timeout + CALL_SLACK, answer).await {
            Ok(Ok(reply)) => Ok(reply),
            Ok(Err(_)) => Err(ApiError::new(
                ErrorKind::Unavailable,
                "STOPPING",
                "this master stopped before it had an answer",
                "try another master; a submission with the same key is never counted twice",
            )),
            Err(_) => Err(timed_out()),
        }
    }

    /// Read anew each time, so that keys are rotated without a restart.
    pub(crate) fn sealing_keys(&self) -> Result<SealingKeys, TlsError> {
        let authority = self.acceptor.as_deref().map(Acceptor::authority);
        SealingKeys::load(self.people.secret_keys.as_deref(), authority)
    }

    pub(crate) fn set_clocks(&self, report: ClockReport) {
        *self.clocks.lock().unwrap_or_else(PoisonError::into_inner) = report;
    }

    /// How far the masters' clocks are apart, as this master sees it.
    pub(crate) fn clocks(&self) -> ClockReport {
        let clocks = self.clocks.lock();
        clocks.unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn cluster_id(&self) -> u64 {
        self.cluster_id.load(Ordering::Relaxed)
    }

    /// Refuses messages of another cluster or for another master.
    pub(crate) fn check_peer(
        &self,
        caller: Option<&Leaf>,
        from: u64,
        to: u64,
        cluster_id: u64,
    ) -> Result<MasterId, ApiError> {
        let refuse = |reason: &str, message: String| {
            let hint = "check the addresses in [[masters]]";
            Err(ApiError::new(
                ErrorKind::FailedPrecondition,
                reason,
                message,
                hint,
            ))
        };
        let own = self.cluster_id();
        if to != self.id.0 {
            return refuse(
                "WRONG_MASTER",
                format!("this is master {}, not {to}", self.id),
            );
        }
        if own != 0 && cluster_id != 0 && own != cluster_id {
            return refuse(
                "WRONG_CLUSTER",
                format!("this master serves cluster {own:x}, not {cluster_id:x}"),
            );
        }
        access::speaks_for(caller, &from.to_string())?;
        Ok(MasterId(from))
    }
}
