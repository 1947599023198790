//! What only a leader has, and what it does now and then.
//!
//! Everything that only a leader does is a method of [`Leader`], in the file of its concern. Only [`Replica::leader`] makes one, and
//! only while this master serves: so no such method has to ask who leads.

use std::collections::BTreeMap;

use berth_raft::Raft;
use berth_types::{JobId, MasterId};

use super::agents::Agents;
use super::calls::Calls;
use super::clock::Clock;
use super::leadership::Told;
use super::pools::Pools;
use super::proposals::Proposals;
use super::reads::Changes;
use super::rollout::Findings;
use super::rounds::Rounds;
use super::services::Services;
use super::version::Versions;
use super::{Effect, Replica, ReplicaConfig};
use berth_state::State;
use berth_state::command::Command;

/// Node timeouts, time limits and membership are looked at this often.
const SLOW_TICK_MS: u64 = 200;

/// What a master remembers while it leads. The next leader begins without it, so nothing here may be needed to finish an
/// operation: see `docs/design/leader.md`.
pub(super) struct Memory {
    pub(super) agents: Agents,
    rounds: Rounds,
    findings: Findings,
    pools: Pools,
    services: Services,
    changes: Changes,
    /// The next job whose wait is looked at.
    next_looked_at: JobId,
    /// New master -> the one it replaces, while the cluster version is too low to log that.
    replacing: BTreeMap<MasterId, MasterId>,
    last_slow_ms: u64,
    last_progress_ms: u64,
}

impl Memory {
    pub(super) fn new(
        config: &ReplicaConfig,
        state: &State,
        now_ms: u64,
        term: u64,
        office: u8,
    ) -> Self {
        Self {
            agents: Agents::new(state, now_ms),
            rounds: Rounds::new(),
            findings: Findings::default(),
            pools: Pools::new(&config.pools, state, now_ms),
            services: Services::default(),
            changes: Changes::new(term, office),
            next_looked_at: JobId(0),
            replacing: BTreeMap::new(),
            last_slow_ms: now_ms,
            last_progress_ms: now_ms,
        }
    }
}

/// A master that leads and serves: its [`Memory`], and what it works with of its [`Replica`].
pub(super) struct Leader<'r> {
    pub(super) config: &'r ReplicaConfig,
    pub(super) raft: &'r mut Raft,
    pub(super) state: &'r State,
    pub(super) applied: u64,
    pub(super) clock: &'r mut Clock,
    pub(super) now_ms: u64,
    pub(super) proposals: &'r mut Proposals,
    pub(super) calls: &'r mut Calls,
    pub(super) versions: &'r mut Versions,
    pub(super) told: &'r Told,
    pub(super) alarm: Option<&'r str>,
    pub(super) agents: &'r mut Agents,
    pub(super) rounds: &'r mut Rounds,
    pub(super) findings: &'r mut Findings,
    pub(super) pools: &'r mut Pools,
    pub(super) services: &'r mut Services,
    pub(super) changes: &'r mut Changes,
    pub(super) next_looked_at: &'r mut JobId,
    pub(super) replacing: &'r mut BTreeMap<MasterId, MasterId>,
    last_slow_ms: &'r mut u64,
    last_progress_ms: &'r mut u64,
}

impl Replica {
    /// This master as a leader, while it is one.
    pub(super) fn leader(&mut self) -> Option<Leader<'_>> {
        let Memory {
            agents,
            rounds,
            findings,
            pools,
            services,
            changes,
            next_looked_at,
            replacing,
            last_slow_ms,
            last_progress_ms,
        } = self.lead.as_mut()?;
        Some(Leader {
            config: &self.config,
            raft: &mut self.raft,
            state: &self.state,
            applied: self.applied,
            clock: &mut self.clock,
            now_ms: self.now_ms,
            proposals: &mut self.proposals,
            calls: &mut self.calls,
            versions: &mut self.versions,
            told: &self.told,
            alarm: self.alarm.violation.as_deref(),
            agents,
            rounds,
            findings,
            pools,
            services,
            changes,
            next_looked_at,
            replacing,
            last_slow_ms,
            last_progress_ms,
        })
    }

    /// Has something done that only a leader does. Any other master does nothing.
    pub(super) fn if_leading<T: Default>(&mut self, act: impl FnOnce(&mut Leader<'_>) -> T) -> T {
        let done = self.leader().map(|mut leader| act(&mut leader));
        done.unwrap_or_default()
    }
}

impl Leader<'_> {
    pub(super) fn on_tick(&mut self, out: &mut Vec<Effect>) {
        // At once: until then what older masters could not apply is not recorded, such as a GPU's error.
        self.raise_version();
        let now_ms = self.now_ms;
        if now_ms < *self.last_slow_ms + SLOW_TICK_MS {
            return;
        }
        *self.last_slow_ms = now_ms;
        if *self.last_progress_ms + self.config.progress_every_ms <= now_ms {
            *self.last_progress_ms = now_ms;
            self.propose_progress();
            self.propose_figures();
            self.propose_usage();
            self.compare_all_copies();
        }
        self.keep_time();
        self.tend_rollout();
        self.clock.yield_office(self.raft);
        self.take_census();
        self.watch_nodes();
        self.end_waits();
        self.watch_health();
        self.watch_reboots();
        self.watch_pace();
        self.watch_notices();
        self.watch_generations();
        self.watch_standbys();
        self.watch_waits();
        self.tend_services();
        self.expire_role_starts();
        let knows_all_tasks = !self.awaits_inventories();
        if knows_all_tasks {
            self.watch_stragglers();
            self.replace_lost_tasks();
        }
        self.ask_for_copies();
        self.expire_attempts();
        if (self.state.windows.values()).any(|window| window.renewed(self.now_ms).is_some()) {
            self.proposals.push(Command::RenewWindows, None);
        }
        if knows_all_tasks {
            self.tend_pools(out);
        }
        self.advance_members(out);
    }

    fn expire_attempts(&mut self) {
        let due = self
            .state
            .index
            .deadlines
            .range(..=(self.now_ms, JobId(u64::MAX)));
        for job in due.filter_map(|(_, id)| self.state.job(*id)) {
            let (job, epoch) = (job.id, job.epoch);
            self.proposals
                .push(Command::ExpireAttempt { job, epoch }, None);
        }
    }
}
