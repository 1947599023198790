//! Makes the logs and results of ended tasks outlive this node.
//!
//! ```text
//! task directory --pack--> archiver -----------------------------> the site's store, soon after each task
//!                      `-> offer --(TLS between nodes)--> pull --> moved, on a lasting node, once this one is drained
//! ```

mod archiver;
mod moved;
mod offer;
mod pack;
mod progress;
mod pull;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use berth_agent_core::AgentInput;
use berth_agent_protocol::Directive;
use berth_types::host::MAX_HOST_TEXT_BYTES;
use berth_types::outputs::OutputOrder;

use crate::checkpoint::copies::CheckpointCopier;
use crate::launch::prepare::TaskPreparer;
use crate::task::logs::LogWriters;
pub(crate) use archiver::{OutputArchiver, SAVED_EXTENSION};
pub(crate) use moved::MovedOutputs;
pub(crate) use offer::OutputOffer;
use pull::OutputPull;

/// An order lapses unless a leader repeats it within this time.
const ORDER_LIFETIME: Duration = Duration::from_secs(60);
const MAX_RETRY_PAUSE: Duration = Duration::from_secs(30);

/// The event loop's side of this module. Nothing here blocks.
#[derive(Debug)]
pub(crate) struct OutputSaver {
    node: String,
    copier: Arc<CheckpointCopier>,
    pub(crate) archiver: Arc<OutputArchiver>,
    /// By the name of the drained node.
    pulls: BTreeMap<String, OutputPull>,
    /// The last session that has brought a directive.
    session: Option<u64>,
}

impl OutputSaver {
    pub(crate) fn new(node: &str, preparer: &TaskPreparer, writers: LogWriters) -> Self {
        Self {
            node: node.to_owned(),
            copier: Arc::clone(&preparer.copies),
            archiver: Arc::new(OutputArchiver::new(node, preparer.layout.clone(), writers)),
            pulls: BTreeMap::new(),
            session: None,
        }
    }

    /// A session's first directive names the site's store, if there still is one.
    pub(crate) fn on_directive(&mut self, session: u64, directive: &Directive) {
        if self.session.replace(session) != Some(session) && directive.site_store.is_none() {
            self.archiver.stop();
        }
    }

    /// Returns the answer, unless another node gives it.
    pub(crate) fn on_order(&mut self, order: OutputOrder) -> Option<AgentInput> {
        let mut progress = if order.holder.is_empty() {
            self.archiver.flush(order.drained_ms)
        } else if order.node == self.node {
            self.copier.offer.open_to(order.holder);
            return None;
        } else {
            self.pulls
                .retain(|node, pull| *node != order.node || pull.order == order);
            self.pulls
                .entry(order.node.clone())
                .or_insert_with(|| OutputPull::start(order.clone(), Arc::clone(&self.copier)))
                .renew()
        };
        progress.node = order.node;
        progress.drained_ms = order.drained_ms;
        progress
            .error
            .truncate(progress.error.floor_char_boundary(MAX_HOST_TEXT_BYTES));
        Some(AgentInput::OutputProgress(progress))
    }

    pub(crate) fn tick(&mut self) {
        self.archiver.tick();
        self.pulls
            .retain(|_, pull| pull.renewed.elapsed() < ORDER_LIFETIME);
    }
}

/// Every update leaves the state consistent, so poisoning can be ignored.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
