//! What a master knows by itself of why the cluster does not answer.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use berth_api::Request;
use berth_types::{ApiError, ErrorKind, MasterId};

use crate::config::Config;
use crate::disk_space::Room;
use crate::shared::Shared;

/// What this master has that the log may not know.
#[derive(Debug)]
pub(crate) struct Outage {
    is_disk_full: Arc<AtomicBool>,
    /// Addresses in `[[masters]]`.
    configured: Vec<(MasterId, String)>,
}

impl Outage {
    pub(crate) fn watch(config: &Config) -> std::io::Result<Self> {
        let masters = config.masters.iter();
        Ok(Self {
            is_disk_full: Room::new(config.data_dir.clone(), config.disk_reserve_bytes).watch()?,
            configured: Vec::from_iter(masters.map(|(id, info)| (*id, info.address.clone()))),
        })
    }

    pub(crate) fn is_disk_full(&self) -> bool {
        self.is_disk_full.load(Ordering::Relaxed)
    }
}

impl Shared {
    fn disk_full(&self) -> ApiError {
        let what = format!(
            "the disk of master {} is full, so it writes nothing",
            self.id
        );
        let dir = self.data_dir.display();
        let hint = format!("free space on the disk of {dir}, but delete nothing in that directory");
        ApiError::new(ErrorKind::Unavailable, "DISK_FULL", what, hint)
    }

    /// Refuses a call at once if this master knows why it would get no answer. Callers give up before a master's own deadline.
    pub(crate) fn refuse_in_outage(&self, request: &Request) -> Result<(), ApiError> {
        let (leader, serves) = {
            let leader = self.leader.borrow();
            (leader.known.as_ref().map(|(id, _)| *id), leader.is_self)
        };
        // A leader would keep a submission, and run it long after its caller was told of a failure.
        let submits = matches!(
            request,
            Request::Submit { .. } | Request::SubmitWorkflow { .. }
        );
        let is_alone = leader.is_none_or(|leader| leader == self.id);
        if self.outage.is_disk_full() && is_alone && (submits || !serves) {
            return Err(self.disk_full());
        }
        match leader {
            Some(_) => Ok(()),
            None => self.moved_master().map_or(Ok(()), Err),
        }
    }

    fn moved_master(&self) -> Option<ApiError> {
        self.masters.borrow().iter().find_map(|(id, info)| {
            let (_, now) = self.outage.configured.iter().find(|(own, _)| own == id)?;
            (*now != info.address).then(|| {
                let before = &info.address;
                let what = format!(
                    "there is no leader: the log has master {id} at {before}, and [[masters]] has it at {now}"
                );
                let hint = "see docs/operate/repairs.md, \"New addresses\"";
                ApiError::new(ErrorKind::Unavailable, "NO_LEADER", what, hint)
            })
        })
    }
}
