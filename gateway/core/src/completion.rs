//! What follows from a response: the latency, the health of the replica, and the counts for the autoscaler.

use berth_types::gateway::{Answered, CROWDS, Counts, Endpoint};

use crate::balancer::{Balancer, Placement, Request, Stage};
use crate::{Affinity, End, Micros, Outcome, SECOND, Ticket};

/// A request may hang if it is given up after so long without a response.
const HUNG: Micros = 5 * SECOND;
/// Weight of the newest request in the share that replicas accept, and the share from which a canary has to accept them too.
const ACCEPTED: (f64, f64) = (0.2, 0.7);

impl Balancer {
    fn target(&self) -> Micros {
        self.route.within_ms.saturating_mul(1_000)
    }

    /// The first token of a stream has come, or the first byte of any other successful response. Returns the latency that the target
    /// is about: since the arrival for a stream, and otherwise the time in the gateway's and the replica's queue.
    pub fn respond(&mut self, now: Micros, ticket: Ticket, is_stream: bool) -> Option<Micros> {
        let target = self.target();
        let request = self.requests.get_mut(&ticket)?;
        let Stage::Sent(placement) = &mut request.stage else {
            return None;
        };
        if placement.response.is_some() {
            return None;
        }
        let waited = now.saturating_sub(placement.since);
        let queued = self.lanes.all[request.lane].sample(placement.pending, waited, target);
        let at_replica = if is_stream { waited } else { queued };
        placement.response = Some((waited, at_replica));
        let latency = placement.since.saturating_sub(request.came) + at_replica;
        placement.leave_pending(request.lane, &mut self.replicas);
        if let Some(replica) =
            (self.replicas.get_mut(&placement.replica)).filter(|_| !request.is_light)
        {
            replica.answered_at = Some(now);
        }
        if latency > target {
            request.miss(&mut self.counts);
        }
        self.dispatch(now);
        Some(latency)
    }

    /// A request is over, and its ticket is no longer valid.
    pub fn end(&mut self, now: Micros, ticket: Ticket, outcome: Outcome) -> End {
        let Some(mut request) = self.requests.remove(&ticket) else {
            return End::Left;
        };
        self.lanes.all[request.lane].requests -= 1;
        let has_failed = match (request.stage, outcome) {
            (Stage::Rejected(_), _) => true,
            (_, Outcome::Failed | Outcome::Unavailable | Outcome::Throttled) => true,
            (_, Outcome::Served | Outcome::Invalid | Outcome::Abandoned) => false,
        };
        let has_response = matches!(request.stage, Stage::Sent(sent) if sent.response.is_some());
        let gave_up = outcome == Outcome::Abandoned && !has_response;
        if has_failed || gave_up && now.saturating_sub(request.came) > self.target() {
            request.miss(&mut self.counts);
        }
        match request.stage {
            Stage::Queued => drop(self.queue.remove(&(request.lane, ticket))),
            Stage::Sent(placement) => {
                let verdict = self.verdict(now, &request, &placement, outcome);
                self.judge_replica(now, &request, &placement, verdict);
                self.measure(now, &request, &placement, outcome);
                placement.leave(request.lane, &mut self.replicas);
                self.dispatch(now);
            }
            Stage::Rejected(_) => {}
        }
        match () {
            () if has_failed => End::Failed,
            () if request.has_missed => End::Late,
            () if gave_up => End::Left,
            () => End::InTime,
        }
    }

    /// What looks like the client's doing is the replica's failure if it hangs, or if it is a canary that rejects what others serve.
    fn verdict(
        &mut self,
        now: Micros,
        request: &Request,
        at: &Placement,
        outcome: Outcome,
    ) -> Outcome {
        let Some(replica) = self.replicas.get(&at.replica).filter(|_| !request.is_light) else {
            return outcome;
        };
        let (lane, waited) = (
            &mut self.lanes.all[request.lane],
            now.saturating_sub(at.since),
        );
        let is_its_fault = match outcome {
            Outcome::Abandoned if at.response.is_none() && waited >= HUNG => {
                let is_overdue = |usual_s| waited as f64 > 2.0 * usual_s * SECOND as f64;
                replica.answered_at <= Some(at.since)
                    && (request.call.is_stream || lane.cost().is_some_and(is_overdue))
            }
            Outcome::Served | Outcome::Invalid if replica.canary_since.is_none() => {
                lane.accepted +=
                    ACCEPTED.0 * (f64::from(outcome == Outcome::Served) - lane.accepted);
                false
            }
            // A session that has moved may rightly be rejected.
            Outcome::Invalid => {
                replica.answered_at.is_none()
                    && lane.accepted > ACCEPTED.1
                    && request.call.affinity == Affinity::default()
            }
            _ => false,
        };
        if is_its_fault {
            Outcome::Failed
        } else {
            outcome
        }
    }

    fn judge_replica(&mut self, now: Micros, request: &Request, at: &Placement, outcome: Outcome) {
        let uses_state = self.knows(&request.call.affinity.ids);
        // No other replica would get this request, so its failure does not set this one apart.
        if outcome != Outcome::Served && uses_state {
            return;
        }
        let (mut others, mut errors, mut open) = (0.0f64, 0.0, 0.0);
        if matches!(outcome, Outcome::Failed | Outcome::Unavailable) {
            for (_, other) in (self.replicas.iter()).filter(|(number, _)| **number != at.replica) {
                others += 1.0;
                errors += other.health.error_rate;
                open += f64::from(other.concurrency());
            }
        }
        // A replica with far less to do than the others is not unavailable because it is full.
        let has_room = f64::from(at.concurrency - 1) <= open / others.max(1.0) / 2.0;
        let Some(replica) = self.replicas.get_mut(&at.replica) else {
            return;
        };
        if outcome == Outcome::Failed || outcome == Outcome::Unavailable && has_room {
            replica.failed = replica.failed.saturating_add(1);
            (replica.health).fail(now, at.is_probe, errors / others.max(1.0));
        } else if outcome == Outcome::Served && !request.is_light {
            replica.succeeded = replica.succeeded.saturating_add(1);
            replica.health.succeed();
            replica.answered_at = Some(now);
        } else if outcome == Outcome::Served && uses_state {
            // A replica whose background work is polled is not idle.
            replica.succeeded = replica.succeeded.saturating_add(1);
        }
    }

    fn measure(&mut self, now: Micros, request: &Request, at: &Placement, outcome: Outcome) {
        let (took, target) = (now.saturating_sub(at.since), self.target());
        let is_late = match (outcome, at.response) {
            (Outcome::Throttled | Outcome::Unavailable, _) => at.concurrency > 1,
            (Outcome::Abandoned, None) => took > target,
            (_, Some((_, latency))) => latency > target,
            (_, None) => false,
        };
        if let (Outcome::Served | Outcome::Abandoned, Some((waited, _))) = (outcome, at.response) {
            // A download or a WebSocket is open for long without being much work.
            let work = if request.call.is_stream { took } else { waited };
            self.lanes.all[request.lane].add_work(work);
        } else if !is_late {
            return;
        }
        if request.is_light {
            return;
        }
        let level = CROWDS.partition_point(|from| *from <= at.concurrency) - 1;
        let levels = &mut self.counts.answered;
        levels.resize(levels.len().max(level + 1), Answered::default());
        let answered = &mut levels[level];
        answered.requests = answered.requests.saturating_add(1);
        answered.late = answered.late.saturating_add(u32::from(is_late));
        answered.busy_us = answered.busy_us.saturating_add(took);
    }

    /// What was counted since the last report, without the name of the service. Adds the replicas that this balancer may still use to
    /// `holds`.
    pub fn report(&mut self, now: Micros, holds: &mut Vec<Endpoint>) -> Counts {
        self.tick(now);
        self.lanes.fade(now);
        let target = self.target();
        for request in self.requests.values_mut() {
            // An overload shows in the counts while it lasts, and not only once its requests end.
            let is_waiting = match &mut request.stage {
                Stage::Queued => true,
                Stage::Sent(placement) if placement.response.is_none() => {
                    let patience = self.lanes.all[request.lane].patience();
                    if now.saturating_sub(placement.since) > patience {
                        placement.leave_pending(request.lane, &mut self.replicas);
                    }
                    request.call.is_stream
                }
                Stage::Sent(_) | Stage::Rejected(_) => false,
            };
            if is_waiting && now.saturating_sub(request.came) > target {
                request.miss(&mut self.counts);
            }
        }
        (self.replicas).retain(|_, replica| replica.is_ready || replica.open > 0);
        holds.extend(self.replicas.values_mut().map(|replica| replica.report()));
        Counts {
            held: self.queued(),
            waited_ms: self.waited(now).unwrap_or(0) / 1_000,
            ..std::mem::take(&mut self.counts)
        }
    }
}
