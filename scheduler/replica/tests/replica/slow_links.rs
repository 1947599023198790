//! Tests that large entries, calls and replies cross a slow link only once.

use std::sync::Arc;

use berth_api::{Request, Response};
use berth_replica::Input;
use berth_types::{JobFilter, MasterId, WorkflowJob, WorkflowSpec};

use crate::cluster::{ReplicaCluster, gang};

const JOBS: usize = 30;
const JOB_BYTES: usize = 20_000;

type Delivery = (MasterId, Input);

/// Models the link between daemons: large messages share the bandwidth, and small ones overtake them.
pub(crate) struct SlowLink {
    bytes_per_tick: usize,
    /// Messages in transit, each with its remaining bytes.
    in_flight: Vec<(usize, Delivery)>,
    sent: usize,
}

impl SlowLink {
    /// Queues a large message. A small one is returned for immediate delivery.
    pub(crate) fn send(&mut self, bytes: usize, delivery: Delivery) -> Option<Delivery> {
        if bytes < JOBS * JOB_BYTES {
            return Some(delivery);
        }
        self.sent += 1;
        self.in_flight.push((bytes, delivery));
        None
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

impl ReplicaCluster {
    /// Limits the bandwidth so that a single large message takes about `transfer_ms`.
    fn slow_down(&mut self, transfer_ms: usize) {
        self.slow_link = Some(SlowLink {
            bytes_per_tick: JOBS * JOB_BYTES * 20 / transfer_ms,
            in_flight: Vec::new(),
            sent: 0,
        });
    }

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
        let key = self.submission_key();
        self.send_request(
            master,
            Request::SubmitWorkflow {
                key,
                workflow,
                earlier: Default::default(),
            },
        )
    }

    fn lose_transfers(&mut self, is_reported: bool) {
        self.run(100);
        for (_, (to, input)) in self.slow_link.as_mut().unwrap().in_flight.drain(..) {
            if let (true, Input::Peer { from, .. }) = (is_reported, input) {
                self.inputs.push_back((from, Input::PeerUnreachable(to)));
            }
        }
    }

    /// Whether the call has succeeded after this time, and how many large messages were sent.
    fn outcome(&mut self, call: u64, after_ms: u64) -> (bool, usize) {
        self.run(after_ms);
        let has_failed = matches!(self.replies.get(&call), None | Some(Response::Error(_)));
        (!has_failed, self.slow_link.as_ref().unwrap().sent)
    }
}

#[test]
fn large_entry_is_sent_once_to_each_follower() {
    let mut cluster = ReplicaCluster::new(3);
    cluster.slow_down(500);
    let call = cluster.submit_large(cluster.leader());
    assert_eq!(cluster.outcome(call, 7_000), (true, 2));
}

#[test]
fn lost_entry_is_resent_sooner_if_loss_is_reported() {
    for (is_reported, within_ms) in [(true, 1_500), (false, 4_500)] {
        let mut cluster = ReplicaCluster::new(3);
        cluster.slow_down(500);
        let call = cluster.submit_large(cluster.leader());
        cluster.lose_transfers(is_reported);
        assert_eq!(cluster.outcome(call, within_ms), (true, 4));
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
            cluster.lose_transfers(true);
        }
        assert_eq!(cluster.outcome(call, 7_000), (true, 3 + losses));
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
            cluster.lose_transfers(true);
        }
        assert_eq!(cluster.outcome(call, 7_000), (true, 1 + losses));
    }
}
