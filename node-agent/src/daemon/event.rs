//! What the event loop hears from everything that runs beside it.

use berth_agent_core::{Input, PrepareFault, Prepared};
use berth_proto::v1;
use berth_types::TaskKey;
use tokio::sync::{mpsc, oneshot};

use crate::gpu::supervisor::News;
use crate::keeper::client::{ClientError, KeeperClient};
use crate::keeper::protocol::SpawnRequest;
use crate::launch::prepare::Start;
use crate::metrics::Snapshot;
use crate::task::socket::{Claim, Outbox};

/// Something that happened beside the loop.
#[derive(Debug)]
pub(crate) enum Event {
    /// A fact for the core as it is.
    Fact(Input),
    /// A keeper answered, or none could be had.
    Keeper(Box<Result<KeeperClient, ClientError>>),
    /// A stream to a master can be used: the first message on it is the registration.
    Connected {
        /// Never reused.
        session: u64,
        /// The master's address.
        address: String,
        /// Messages to it.
        outbox: mpsc::Sender<v1::AgentMessage>,
        /// Dropped to give the stream up.
        close: oneshot::Sender<()>,
    },
    /// A master said something.
    Said {
        /// On which stream.
        session: u64,
        /// Boxed, since a directive is large.
        message: Box<v1::MasterMessage>,
    },
    /// A stream is gone.
    Gone {
        /// As in [`Event::Connected`].
        session: u64,
    },
    /// Something was heard of the GPUs.
    Gpus(News),
    /// A process that outlived its task was killed.
    LeftoverEnded {
        /// Its id.
        pid: u32,
        /// When it started.
        start_ticks: u64,
    },
    /// Somebody wants to know how things are.
    Scrape(oneshot::Sender<Snapshot>),
    /// A task connected and says who it is.
    Hello {
        /// What it says, and what the kernel says of it.
        claim: Claim,
        /// Lines for it.
        outbox: Outbox,
        /// Which task it is, or why none.
        answer: oneshot::Sender<Result<TaskKey, String>>,
    },
    /// A task is ready, or cannot be.
    Prepared {
        key: TaskKey,
        result: Result<(Prepared, Start), PrepareFault>,
    },
    /// A standby's files are there, or cannot be had.
    StandbyPrepared {
        key: TaskKey,
        result: super::standby::Prepared,
    },
    /// Several, which are taken together.
    Batch(Vec<Event>),
    /// A caller wants a step that is not there yet.
    StartStep(Box<SpawnRequest>),
    /// The store has other items now.
    Stored,
    /// An import is over.
    Imported(v1::ImageImported),
}

/// The way to the event loop. Unbounded, because everything that writes to it is bounded by itself: one preparation
/// per task, one message at a time per task's connection and per stream.
#[derive(Clone, Debug)]
pub(crate) struct EventSender(mpsc::UnboundedSender<Event>);

impl EventSender {
    /// A way and its end.
    pub(crate) fn new() -> (Self, mpsc::UnboundedReceiver<Event>) {
        let (sender, receiver) = mpsc::unbounded_channel();
        (Self(sender), receiver)
    }

    /// Tells the loop; lost if it has ended.
    pub(crate) fn send(&self, event: Event) {
        let _ = self.0.send(event);
    }

    /// Asks the loop which task speaks.
    ///
    /// # Errors
    /// Why none does, for the task to read.
    pub(crate) async fn ask_task(&self, claim: Claim, outbox: Outbox) -> Result<TaskKey, String> {
        let (answer, answered) = oneshot::channel();
        self.send(Event::Hello {
            claim,
            outbox,
            answer,
        });
        answered
            .await
            .unwrap_or_else(|_| Err("the agent ends".into()))
    }
}
