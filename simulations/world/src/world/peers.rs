//! Messages between masters, and the fetching of missing job history from peers.

use std::ops::RangeInclusive;

use berth_replica::{Input, PeerMessage, PreparedRead};
use berth_state::FinishedJob;
use berth_types::MasterId;

use super::masters::missing_history;
use super::{ChaosEvent, ChaosSim, HostBoot};
use crate::event_log::Actor;
use crate::master_host::{ClusterKind, MasterHost};
use crate::network::NetworkEndpoint::Master;

/// Time until the sender notices that a snapshot was lost.
const SNAPSHOT_TIMEOUT_MS: u64 = 500;
/// Probability that the sender notices the loss of any other message.
const LOSS_NOTICED_PER_MILLE: u32 = 300;
const LOSS_NOTICED_AFTER_MS: u64 = 50;
/// Time until the sender notices that the receiver is unknown or down.
const REFUSED_AFTER_MS: u64 = 1;
const SNAPSHOT_TRANSFER_MS: RangeInclusive<u64> = 10..=300;
const HISTORY_RETRY_MS: u64 = 200;

impl ChaosSim<'_> {
    /// Sends a message between masters, if the sender knows where the receiver is.
    pub(crate) fn send_peer(&mut self, from: usize, to: MasterId, message: PeerMessage) {
        let sender = self.current_boot(from);
        let Some(host) = self.resolve_peer(from, to) else {
            self.calendar
                .schedule_in(REFUSED_AFTER_MS, ChaosEvent::PeerUnreachable { sender, to });
            return;
        };
        // An impostor is the only master of a foreign cluster, so it has no peers.
        if self.hosts[from].cluster == ClusterKind::Impostor {
            return;
        }
        let message = self.encode_and_decode(message);
        let is_snapshot = match &message {
            PeerMessage::Raft(raft) => raft.snapshot_data().is_some(),
            _ => false,
        };

        // The network may lose the message, or deliver it more than once.
        let arrivals = self
            .network
            .send(Master(from), Master(host), &mut self.rng.network);
        let [first_arrival, ..] = arrivals;
        let mut transfer_ms = 0;
        if is_snapshot {
            transfer_ms = self.rng.network.in_range(SNAPSHOT_TRANSFER_MS);
            let ok = first_arrival.is_some();
            let delay = first_arrival.unwrap_or(SNAPSHOT_TIMEOUT_MS) + transfer_ms;
            self.calendar
                .schedule_in(delay, ChaosEvent::SnapshotSent { sender, to, ok });
        } else if first_arrival.is_none() && self.rng.network.chance(LOSS_NOTICED_PER_MILLE) {
            self.calendar.schedule_in(
                LOSS_NOTICED_AFTER_MS,
                ChaosEvent::PeerUnreachable { sender, to },
            );
        }
        for delay in arrivals.into_iter().flatten() {
            let event = ChaosEvent::PeerArrives {
                host,
                from: self.hosts[from].id,
                report_to: is_snapshot.then_some(sender),
                message: Box::new(message.clone()),
            };
            self.calendar.schedule_in(delay + transfer_ms, event);
        }
    }

    /// Finds the host of `to` by the address that `from` has for it.
    fn resolve_peer(&self, from: usize, to: MasterId) -> Option<usize> {
        let host = self.hosts.get(from)?;
        let address = host
            .peers
            .get(&to)
            .or_else(|| host.announced_peers.get(&to));
        let index = address.and_then(MasterHost::number_at)?;
        let peer = self.hosts.get(index)?;
        (peer.id == to && peer.cluster == host.cluster).then_some(index)
    }

    /// Round-trips the message through the wire format, if the run's options enable that.
    fn encode_and_decode(&mut self, message: PeerMessage) -> PeerMessage {
        if !self.options.encode_peers {
            return message;
        }
        let bytes = message.encode();
        let detail = match PeerMessage::decode(bytes.clone()) {
            Ok(decoded) if decoded == message => return decoded,
            // While 0.1.0 masters may be present, fields that they do not know are omitted.
            Ok(decoded) if message.has_fixed_layout() && decoded.encode() == bytes => {
                return decoded;
            }
            Ok(other) => format!("{message:?} became {other:?}"),
            Err(error) => error.to_string(),
        };
        self.record_violation("a message means the same after the wire", detail);
        message
    }

    /// `report_to` is set only for a snapshot, whose sender must learn of a failed delivery.
    pub(crate) fn on_peer_arrives(
        &mut self,
        host: usize,
        from: MasterId,
        report_to: Option<HostBoot>,
        message: PeerMessage,
    ) {
        if !self.hosts[host].is_up() {
            if let Some(sender) = report_to.filter(|sender| self.is_master_running(*sender)) {
                let failure = ChaosEvent::SnapshotSent {
                    sender,
                    to: self.hosts[host].id,
                    ok: false,
                };
                self.calendar.schedule_in(REFUSED_AFTER_MS, failure);
            }
            return;
        }
        if report_to.is_some() {
            self.log_event(
                Actor::Master(host),
                "gets a snapshot from master {}",
                [from.0, 0, 0, 0],
            );
        }
        if let Some(sender) = self.host_by_id.get(&(ClusterKind::Real, from)) {
            // A message carries its sender's listening address.
            let address = MasterHost::address(*sender);
            self.hosts[host].announced_peers.insert(from, address);
        }
        self.step_master(host, Input::Peer { from, message });
    }

    pub(crate) fn on_snapshot_sent(&mut self, sender: HostBoot, to: MasterId, ok: bool) {
        self.log_event(
            Actor::Master(sender.host),
            "hears that its snapshot for master {} arrived: {}",
            [to.0, u64::from(ok), 0, 0],
        );
        if self.is_master_running(sender) {
            self.step_master(sender.host, Input::SnapshotSent { to, ok });
        }
    }

    pub(crate) fn on_peer_unreachable(&mut self, sender: HostBoot, to: MasterId) {
        if self.is_master_running(sender) {
            self.step_master(sender.host, Input::PeerUnreachable(to));
        }
    }

    pub(crate) fn on_history_answers(
        &mut self,
        master: HostBoot,
        read: &PreparedRead,
        jobs: &[FinishedJob],
    ) {
        if !self.is_master_running(master) {
            return;
        }
        if jobs.is_empty() && self.hosts[master.host].history_gap.is_some() {
            // The jobs may be in the part that is still being fetched, so let the caller time out and retry.
            return;
        }
        let reply = read.origin.reply(read.answer_from_history(jobs));
        self.execute_effects(master.host, vec![reply]);
    }

    /// The finished jobs up to sequence number `through` that the host lacks and a reachable peer has.
    fn fetch_from_peers(&self, host: usize, through: u64) -> Vec<FinishedJob> {
        let reachable = self.hosts.iter().filter(|peer| {
            peer.cluster == ClusterKind::Real
                && peer.is_up()
                && self
                    .network
                    .are_connected(Master(host), Master(peer.number))
        });
        let peer_histories: Vec<_> = reachable.map(|peer| peer.disk.history()).collect();
        let history = self.hosts[host].disk.history();
        (1..=through)
            .filter(|seq| !history.contains_key(seq))
            .filter_map(|seq| peer_histories.iter().find_map(|peer| peer.get(&seq)))
            .map(|job| (*job).clone())
            .collect()
    }

    pub(crate) fn on_history_fetch(&mut self, master: HostBoot) {
        if !self.is_master_running(master) {
            return;
        }
        let Some(through) = self.hosts[master.host].history_gap else {
            return;
        };
        let found = self.fetch_from_peers(master.host, through);
        if !found.is_empty() {
            let flush = self.hosts[master.host]
                .disk
                .append_history(found, &mut self.rng.disk);
            self.schedule_flush(master, flush);
        }
        let host = &mut self.hosts[master.host];
        host.history_gap = missing_history(host, through);
        if host.history_gap.is_some() {
            self.calendar
                .schedule_in(HISTORY_RETRY_MS, ChaosEvent::HistoryFetch(master));
        }
    }
}
