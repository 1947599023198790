//! Messages between masters, and the fetching of missing job history from peers.

use berth_replica::{Input, PeerMessage};
use berth_state::FinishedJob;
use berth_types::MasterId;

use super::{ChaosEvent, ChaosSim, HostBoot};
use crate::event_log::Actor;
use crate::master_host::{ClusterKind, MasterHost};
use crate::network::NetworkEndpoint;
use crate::report::ChaosViolation;

impl ChaosSim<'_> {
    /// Sends a message between masters, if the sender knows where the receiver is.
    pub(crate) fn send_peer(&mut self, from: usize, to: MasterId, message: PeerMessage) {
        let sender = self.current_boot(from);
        let realm = self.hosts[from].cluster;
        let id = self.hosts[from].id;
        let Some(host) = self.resolve_peer(from, to) else {
            self.calendar
                .schedule_in(1, ChaosEvent::PeerUnreachable { sender, to });
            return;
        };
        if realm == ClusterKind::Impostor {
            return;
        }
        let message = self.encode_and_decode(message);
        let is_snapshot = match &message {
            PeerMessage::Raft(raft) => raft.snapshot_data().is_some(),
            _ => false,
        };
        let link = (NetworkEndpoint::Master(from), NetworkEndpoint::Master(host));
        let arrivals = self.network.send(link.0, link.1, &mut self.rng.network);
        let transfer_ms = if is_snapshot {
            self.rng.network.between(10, 300)
        } else {
            0
        };
        if is_snapshot {
            let ok = arrivals[0].is_some();
            let delay = arrivals[0].unwrap_or(500) + transfer_ms;
            self.calendar
                .schedule_in(delay, ChaosEvent::SnapshotSent { sender, to, ok });
        } else if arrivals[0].is_none() && self.rng.network.chance(300) {
            self.calendar
                .schedule_in(50, ChaosEvent::PeerUnreachable { sender, to });
        }
        for delay in arrivals.into_iter().flatten() {
            let event = ChaosEvent::PeerArrives {
                host,
                from: id,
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
        match PeerMessage::decode(bytes.clone()) {
            Ok(decoded) if decoded == message => decoded,
            // While 0.1.0 masters may be present, fields that they do not know are omitted.
            Ok(decoded) if message.has_fixed_layout() && decoded.encode() == bytes => decoded,
            Ok(other) => {
                let text = format!("{message:?} became {other:?}");
                self.record_verdict(Err(ChaosViolation::new(
                    "a message means the same after the wire",
                    text,
                )));
                message
            }
            Err(error) => {
                self.record_verdict(Err(ChaosViolation::new(
                    "a message means the same after the wire",
                    error,
                )));
                message
            }
        }
    }

    pub(crate) fn on_peer_arrives(
        &mut self,
        host: usize,
        from: MasterId,
        report_to: Option<HostBoot>,
        message: PeerMessage,
    ) {
        if !self.hosts[host].is_up() {
            if let Some(sender) = report_to.filter(|sender| self.is_master_running(*sender)) {
                let to = self.hosts[host].id;
                self.calendar.schedule_in(
                    1,
                    ChaosEvent::SnapshotSent {
                        sender,
                        to,
                        ok: false,
                    },
                );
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
        host: HostBoot,
        read: &berth_replica::PreparedRead,
        jobs: &[FinishedJob],
    ) {
        if !self.is_master_running(host) {
            return;
        }
        if jobs.is_empty() && self.hosts[host.host].history_gap.is_some() {
            // The requested jobs may be in the part that is still being fetched; the caller's deadline bounds this.
            return;
        }
        self.execute_effects(
            host.host,
            vec![read.origin.reply(read.answer_from_history(jobs))],
        );
    }

    pub(crate) fn on_history_fetch(&mut self, master: HostBoot) {
        if !self.is_master_running(master) {
            return;
        }
        let Some(through) = self.hosts[master.host].history_gap else {
            return;
        };
        let endpoint = NetworkEndpoint::Master(master.host);
        let mut found: Vec<FinishedJob> = Vec::new();
        let history = self.hosts[master.host].disk.history();
        for seq in (1..=through).filter(|seq| !history.contains_key(seq)) {
            let fetched = self.hosts.iter().find_map(|host| {
                let reachable = host.cluster == ClusterKind::Real
                    && host.is_up()
                    && self
                        .network
                        .are_connected(endpoint, NetworkEndpoint::Master(host.number));
                reachable.then(|| host.disk.history().get(&seq).map(|job| (*job).clone()))?
            });
            found.extend(fetched);
        }
        drop(history);
        if !found.is_empty() {
            let flush = self.hosts[master.host]
                .disk
                .append_history(found, &mut self.rng.disk);
            self.schedule_flush(master, flush);
        }
        let host = &mut self.hosts[master.host];
        host.history_gap = super::masters::missing_history(host, through);
        if host.history_gap.is_some() {
            self.calendar
                .schedule_in(200, ChaosEvent::HistoryFetch(master));
        }
    }
}
