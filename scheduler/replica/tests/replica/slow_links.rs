//! Tests that large entries, calls and replies cross a slow link only once.

use std::sync::Arc;

use berth_api::{Request, Response};
use berth_replica::Input;
use berth_types::{JobFilter, MasterId, WorkflowJob, WorkflowSpec};

use crate::cluster::{ReplicaCluster, TICK_MS, gang};

const JOBS: usize = 30;
const JOB_BYTES: usize = 20_000;

type Delivery = (MasterId, Input);

/// Models the link between daemons: large messages share the bandwidth, and small ones overtake them.
pub(crate) struct SlowLink {
    bytes_per_tick: usize,
    /// Messages in transit, each with its remaining bytes.
    in_flight: Vec<(usize, Delivery)>,
    messages_sent: usize,
}

impl SlowLink {
    /// Smaller messages are delivered at once.
    pub(crate) const MIN_BYTES: usize = JOBS * JOB_BYTES;

    pub(crate) fn send(&mut self, bytes: usize, delivery: Delivery) {
        self.messages_sent += 1;
        self.in_flight.push((bytes, delivery));
    }

    pub(crate) fn tick(&mut self) -> Vec<Delivery> {
        let share = self.bytes_per_tick / self.in_flight.len().max(1);
        let arrived = self.in_flight.extract_if(.., |(left, _)| {
            *left = left.saturating_sub(share);
            *left == 0
        });
        arrived.map(|(_, delivery)| delivery).collect()
    }
}

/// Whether the sender of a lost message learns of the loss.
#[derive(Clone, Copy, PartialEq)]
enum MessageLoss {
    Reported,
    Silent,
}

impl ReplicaCluster {
    /// Limits the bandwidth so that a single large message takes about `transfer_ms`.
    fn slow_down(&mut self, transfer_ms: usize) {
        self.slow_link = Some(SlowLink {
            bytes_per_tick: SlowLink::MIN_BYTES * TICK_MS as usize / transfer_ms,
            in_flight: Vec::new(),
            messages_sent: 0,
        });
    }

    /// Submits a workflow that is large enough for the slow link, and returns the call's id.
    fn submit_large(&mut self, master: MasterId) -> u64 {
        let job = |number: usize| {
            let mut spec = gang(1);
            spec.groups[0]
                .command
                .push(format!("{number}{}", "x".repeat(JOB_BYTES)));
            WorkflowJob {
                key: number.to_string(),
                after: Vec::new(),
                spec: Arc::new(spec),
            }
        };
        let workflow = Arc::new(WorkflowSpec {
            name: "large".into(),
            jobs: (0..JOBS).map(job).collect(),
        });
        let request = Request::SubmitWorkflow {
            key: self.submission_key(),
            workflow,
            earlier: Default::default(),
        };
        self.send_request(master, request)
    }

    /// Waits for transfers to begin, and drops them all.
    fn lose_transfers(&mut self, loss: MessageLoss) {
        self.run(100);
        for (_, (to, input)) in self.slow_link.as_mut().unwrap().in_flight.drain(..) {
            if loss == MessageLoss::Reported
                && let Input::Peer { from, .. } = input
            {
                self.inputs.push_back((from, Input::PeerUnreachable(to)));
            }
        }
    }

    /// Asserts that the call succeeds in time, and returns how many large messages were sent.
    #[track_caller]
    fn transfers_for(&mut self, call: u64, within_ms: u64) -> usize {
        self.run(within_ms);
        let reply = self.replies.get(&call).expect("the call got no reply");
        assert!(!matches!(reply, Response::Error(_)), "{reply:?}");
        self.slow_link.as_ref().unwrap().messages_sent
    }
}

#[test]
fn large_entry_is_sent_once_to_each_follower() {
    let mut cluster = ReplicaCluster::new(3);
    cluster.slow_down(500);
    let call = cluster.submit_large(cluster.leader());
    assert_eq!(cluster.transfers_for(call, 7_000), 2);
}

#[test]
fn lost_entry_is_resent_sooner_if_loss_is_reported() {
    for (loss, within_ms) in [(MessageLoss::Reported, 1_500), (MessageLoss::Silent, 4_500)] {
        let mut cluster = ReplicaCluster::new(3);
        cluster.slow_down(500);
        let call = cluster.submit_large(cluster.leader());
        cluster.lose_transfers(loss);
        // The entry is sent twice to each of the two followers.
        assert_eq!(cluster.transfers_for(call, within_ms), 4);
    }
}

#[test]
fn large_call_is_forwarded_again_only_if_lost() {
    for losses in [0, 1] {
        let mut cluster = ReplicaCluster::new(3);
        cluster.slow_down(1_200);
        let call = cluster.submit_large(cluster.follower());
        if losses > 0 {
            cluster.run(1_000);
            cluster.lose_transfers(MessageLoss::Reported);
        }
        // The call goes to the leader, and its entry to the two followers.
        assert_eq!(cluster.transfers_for(call, 7_000), 3 + losses);
    }
}

#[test]
fn large_reply_is_resent_only_if_lost() {
    for losses in [0, 1] {
        let mut cluster = ReplicaCluster::new(3);
        cluster.submit_large(cluster.leader());
        cluster.run(200);
        cluster.slow_down(3_000);
        let call =
            cluster.send_request(cluster.follower(), Request::ListJobs(JobFilter::default()));
        if losses > 0 {
            cluster.lose_transfers(MessageLoss::Reported);
        }
        assert_eq!(cluster.transfers_for(call, 7_000), 1 + losses);
    }
}
