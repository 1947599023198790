//! Pools of nodes that can come and go: what a leader asks of whoever has the machines.
//!
//! ```text
//!   absent --wanted: "bring it"--> coming --registers--> in service --idle, not wanted--> given back
//!     ^                              |                       |                               |
//!     |                 refused, or never came               | lost for long                 | nothing runs there
//!     '------leaving: "take it away"-'-----------------------'-------------------------------'
//! ```
//! A node that is given back drains with the reason [`GIVEN_BACK`]. The leader names the nodes, by the lowest number that is free.
//! Each launch and termination is in the log before the provider is called (`records`). A new leader repeats a call whose result
//! the log lacks, so providers must be idempotent. A node that was given back and comes again takes work once it has registered:
//! until then the log has it as it was.
//!
//! Nothing is taken from a job: only a node on which nothing runs is given back, and none with the last copy of a checkpoint that
//! somebody may need. Nor is anything taken from a network that is cut in two.
//!
//! `members` says who belongs to a pool and what can be expected of them, `spare` whom it can do without, `leaving` follows those
//! that are taken away.

mod members;
mod records;
mod scale_down;
mod terminations;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_types::{ApiError, Drain, ErrorKind, NodeId, NodeSpec};

use super::Effect;
use super::leader::Leader;
use berth_planner::Plan;
use berth_planner::policy::{Pool, is_name_of_pool, is_of_pool};
use berth_state::command::Command;
use berth_state::operations::InstancePhase;
use berth_state::{Node, NodeShape, State};
use members::{Members, Roster};
use records::PendingInstanceRecords;
use scale_down::LocalCheckpoints;
use terminations::Leaving;

/// Why a node drains that its pool does not need.
pub const GIVEN_BACK: &str = "given back by its pool";
/// After a request that failed nothing is asked of a pool for so long; twice as long after each further one.
const RETRY_MS: u64 = 30_000;
/// And no longer than this.
const MOST_RETRY_MS: u64 = 600_000;
/// A node may take so many times as long as usual to come, or to come back, and this on top.
const PATIENCE: u64 = 3;
const PATIENCE_MS: u64 = 60_000;
/// A new leader takes nothing away for so long: nodes that the log has as lost may just be on their way to it.
const SETTLE_MS: u64 = 30_000;

/// Equal nodes of which a provider can bring more.
#[derive(Clone, Debug, PartialEq)]
pub struct PoolConfig {
    /// Its name; its nodes have it as label [`POOL_LABEL`](berth_planner::policy::POOL_LABEL).
    pub name: String,
    /// A node of it as it registers, but for its name. Holds until a real one is there.
    pub node: Arc<NodeSpec>,
    /// Fewest nodes.
    pub min_nodes: u32,
    /// Most nodes.
    pub max_nodes: u32,
    /// From asking for a node to its registration, usually.
    pub boot_ms: u64,
    /// What a node costs for an hour.
    pub price_per_hour: f64,
}

/// A step towards a target.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Step {
    /// For the provider.
    Provide(String, ProviderRequest),
    /// For the log: a node drains, or takes work again.
    Drain(NodeId, Option<Drain>),
}

/// What is wanted of a provider.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ProviderRequest {
    /// A node of this name is to come.
    Bring,
    /// Nobody needs it any more.
    TakeAway,
}

/// A leader's memory of pools.
pub(super) struct Pools {
    /// Nothing is taken away before this.
    settled_ms: u64,
    /// How many nodes the policy was shown.
    shown: BTreeMap<String, u32>,
    /// How many it wants, where that is more.
    targets: BTreeMap<String, u32>,
    /// Launches in progress, by node name.
    coming: BTreeMap<String, Launch>,
    pub(super) records: PendingInstanceRecords,
    leaving: Leaving,
    /// One for each configured pool, by name.
    rosters: BTreeMap<String, Roster>,
    refusals: BTreeMap<String, Refusals>,
    /// What a node of each pool really offers.
    seen: BTreeMap<String, Arc<NodeSpec>>,
}

#[derive(Clone, Copy)]
enum Launch {
    /// The provider is to be called, no earlier than this.
    Due(u64),
    /// The provider's command runs.
    Asked,
    /// The node has until then to register.
    Booting(u64),
}

#[derive(Clone, Copy, Default)]
struct Refusals {
    count: u32,
    until_ms: u64,
}

impl PoolConfig {
    fn owns(&self, node: &Node) -> bool {
        is_of_pool(&self.name, &node.spec)
    }

    /// True if a leader gave this name to one of its nodes.
    fn named(&self, name: &str) -> bool {
        is_name_of_pool(&self.name, name)
    }

    fn patience_ms(&self) -> u64 {
        self.boot_ms
            .saturating_mul(PATIENCE)
            .saturating_add(PATIENCE_MS)
    }
}

fn given_back() -> Drain {
    Drain {
        reason: GIVEN_BACK.to_owned(),
        evict: false,
    }
}

fn is_given_back(node: &Node) -> bool {
    node.drain
        .as_ref()
        .is_some_and(|drain| drain.reason == GIVEN_BACK)
}

/// True if there is no machine of this name, as far as the log knows.
fn is_absent(state: &State, name: &str) -> bool {
    let node = state.node_named(name);
    node.is_none_or(|node| node.lost && is_given_back(node))
}

/// How long a provider is left alone that has refused so many times before.
fn pause_ms(refusals: u32) -> u64 {
    (RETRY_MS << refusals.min(8)).min(MOST_RETRY_MS)
}

impl Pools {
    /// Those of a new leader.
    pub(super) fn new(configs: &[PoolConfig], state: &State, now_ms: u64) -> Self {
        let rosters = configs
            .iter()
            .map(|pool| (pool.name.clone(), Roster::default()));
        let mut pools = Self {
            rosters: rosters.collect(),
            settled_ms: now_ms + SETTLE_MS,
            shown: BTreeMap::new(),
            targets: BTreeMap::new(),
            coming: BTreeMap::new(),
            records: PendingInstanceRecords::default(),
            leaving: Leaving::default(),
            refusals: BTreeMap::new(),
            seen: BTreeMap::new(),
        };
        for change in state.nodes.insertions() {
            pools.on_node_changed(configs, state, &change);
        }
        for pool in configs {
            pools.resume(pool, state, now_ms);
        }
        pools
    }

    /// As policies see them.
    pub(super) fn shown(
        &mut self,
        pools: &[PoolConfig],
        state: &State,
        now_ms: u64,
    ) -> Arc<[Pool]> {
        let shown: Arc<[Pool]> = pools
            .iter()
            .map(|pool| self.shown_one(pool, state, now_ms))
            .collect();
        let held = |pool: &Pool| (pool.name.clone(), pool.nodes.saturating_add(pool.coming));
        self.shown = shown.iter().map(held).collect();
        shown
    }

    fn shown_one(&self, pool: &PoolConfig, state: &State, now_ms: u64) -> Pool {
        let members = self.members(pool, state, now_ms);
        let mut node = self.node_of(pool).clone();
        node.name.clear();
        Pool {
            name: pool.name.clone(),
            node: Arc::new(node),
            nodes: members.held() - members.coming,
            coming: members.coming,
            min_nodes: pool.min_nodes,
            max_nodes: pool.max_nodes,
            boot_ms: pool.boot_ms,
            price_per_hour: pool.price_per_hour,
            denied_until_ms: self.refused_until_ms(pool, now_ms).unwrap_or(0),
        }
    }

    /// A node as it registers. What was seen last counts while there is none: the configuration may say it less exactly.
    fn node_of<'s>(&'s self, pool: &'s PoolConfig) -> &'s NodeSpec {
        self.seen.get(&pool.name).unwrap_or(&pool.node)
    }

    /// Looks at what real nodes offer. One that has lost a GPU does not speak for the others.
    fn look_at_nodes(&mut self, pool: &PoolConfig, state: &State) {
        let largest = self.rosters[&pool.name].by_size.last();
        if let Some(best) = largest.and_then(|(_, id)| state.nodes.get(id)) {
            self.seen.insert(pool.name.clone(), Arc::clone(&best.spec));
        }
    }

    /// Nodes that pools can still bring, as if they were there. One that is lost is replaced once no job waits for it any more.
    pub(super) fn could_bring(
        &self,
        pools: &[PoolConfig],
        state: &State,
        now_ms: u64,
    ) -> Vec<Node> {
        let newest = state.newest_node();
        let more = pools.iter().flat_map(|pool| {
            let spec = Arc::new(self.node_of(pool).clone());
            let count = self.could_grow(pool, state, now_ms) as usize;
            std::iter::repeat_n(spec, count)
        });
        let ids = newest.saturating_add(1)..u32::MAX;
        let nodes = ids.zip(more);
        nodes
            .map(|(id, spec)| Node::new(NodeId(id), spec, 0, now_ms))
            .collect()
    }

    fn could_grow(&self, pool: &PoolConfig, state: &State, now_ms: u64) -> u32 {
        let members = self.members(pool, state, now_ms);
        match self.refused_until_ms(pool, now_ms) {
            Some(_) => members.idle(),
            None => (members.room(pool))
                .saturating_add(members.idle())
                .saturating_add(members.awaited(pool, now_ms)),
        }
    }

    fn refused_until_ms(&self, pool: &PoolConfig, now_ms: u64) -> Option<u64> {
        let refusals = self.refusals.get(&pool.name)?;
        (refusals.until_ms > now_ms).then_some(refusals.until_ms)
    }

    fn refuse(&mut self, pool: &PoolConfig, now_ms: u64) {
        let refusals = self.refusals.entry(pool.name.clone()).or_default();
        refusals.until_ms = now_ms + pause_ms(refusals.count);
        refusals.count += 1;
    }

    /// Takes a policy's word. Which nodes are given back for it: as many as there were too many when it was asked, and no more
    /// because of those that have come since.
    fn aim(
        &mut self,
        pool: &PoolConfig,
        target: u32,
        keep: &BTreeSet<NodeId>,
        state: &State,
        now_ms: u64,
    ) -> Vec<NodeId> {
        let shown = self.shown.get(&pool.name).copied().unwrap_or(0);
        if target > shown {
            self.targets.insert(pool.name.clone(), target);
            return Vec::new();
        }
        self.targets.remove(&pool.name);
        if now_ms < self.settled_ms {
            return Vec::new();
        }
        let members = self.members(pool, state, now_ms);
        let over = members.held().min(shown).saturating_sub(target);
        scale_down::spare(state, self.serving(pool, state), keep, over)
    }

    /// Brings a pool a step closer to its target.
    fn step(&mut self, pool: &PoolConfig, state: &State, now_ms: u64) -> Vec<Step> {
        self.look_at_nodes(pool, state);
        let mut steps = self.welcome(pool, state);
        self.give_up(pool, now_ms);
        let members = self.members(pool, state, now_ms);
        if now_ms >= self.settled_ms {
            self.let_go(pool, &members, state, now_ms);
        }
        let leaving = self
            .leaving
            .ask(&pool.name, &self.records, state, now_ms)
            .into_iter();
        steps.extend(leaving.map(|name| Step::Provide(name, ProviderRequest::TakeAway)));
        let members = self.members(pool, state, now_ms);
        let target = self.targets.get(&pool.name).copied().unwrap_or(0);
        let target = target.min(pool.max_nodes).max(pool.min_nodes);
        let more = target.saturating_sub(members.held());
        self.grow(pool, state, &members, more, now_ms, &mut steps);
        for (name, launch) in &mut self.coming {
            let is_due = matches!(*launch, Launch::Due(from_ms) if from_ms <= now_ms);
            if is_due && pool.named(name) && self.records.has(state, name, InstancePhase::Launching)
            {
                *launch = Launch::Asked;
                steps.push(Step::Provide(name.clone(), ProviderRequest::Bring));
            }
        }
        steps
    }

    /// Who has registered takes work, and is not coming any more. Unless it is being taken away: then it takes none.
    fn welcome(&mut self, pool: &PoolConfig, state: &State) -> Vec<Step> {
        self.leaving.forget_absent(state);
        let mut steps = Vec::new();
        let here = self.in_transit(state).into_values();
        for node in here.filter(|node| !node.lost && pool.owns(node)) {
            if self.leaving.has(node.name()) {
                let late = node.drain.is_none();
                steps.extend(late.then(|| Step::Drain(node.id, Some(given_back()))));
            } else if self.coming.contains_key(node.name()) && is_given_back(node) {
                steps.push(Step::Drain(node.id, None));
            } else if self.coming.remove(node.name()).is_some() {
                self.refusals.remove(&pool.name);
            }
        }
        steps
    }

    /// What does not come in time may still cost something: it is taken away.
    fn give_up(&mut self, pool: &PoolConfig, now_ms: u64) {
        let is_late = |name: &String, launch: &mut Launch| {
            pool.named(name) && matches!(*launch, Launch::Booting(until_ms) if until_ms <= now_ms)
        };
        let late: Vec<String> = (self.coming.extract_if(.., is_late))
            .map(|(name, _)| name)
            .collect();
        if !late.is_empty() {
            self.refuse(pool, now_ms);
        }
        for name in late {
            self.leaving.add(&pool.name, &name, now_ms);
        }
    }

    /// Those that were given back, and those that will not come back by themselves.
    fn let_go(&mut self, pool: &PoolConfig, members: &Members<'_>, state: &State, now_ms: u64) {
        let idle = members.given_back.iter();
        let idle = idle.filter(|node| node.is_idle());
        let gone = members.gone.iter().filter(|_| !members.are_cut_off());
        let lost = self.lost_while_draining(pool, state);
        let mut unneeded = idle.chain(gone).chain(&lost).peekable();
        if unneeded.peek().is_none() {
            return;
        }
        let going = self
            .leaving
            .names()
            .filter_map(|name| state.node_named(name));
        let mut checkpoints = LocalCheckpoints::new(state, going.map(|node| node.id).collect());
        for node in unneeded {
            if checkpoints.release(node) {
                self.leaving.add(&pool.name, node.name(), now_ms);
            }
        }
    }

    /// First those that were given back and are still there, then new ones, by the lowest numbers that are free.
    fn grow(
        &mut self,
        pool: &PoolConfig,
        state: &State,
        members: &Members<'_>,
        more: u32,
        now_ms: u64,
        steps: &mut Vec<Step>,
    ) {
        let back = members.given_back.iter().take(more as usize);
        steps.extend(back.clone().map(|node| Step::Drain(node.id, None)));
        let more = (more as usize - back.len()).min(members.room(pool) as usize);
        if more == 0 || self.refused_until_ms(pool, now_ms).is_some() {
            return;
        }
        let names = (0..u32::MAX).map(|number| format!("{}-{number}", pool.name));
        let is_free = |name: &String| {
            !self.coming.contains_key(name) && !self.leaving.has(name) && is_absent(state, name)
        };
        let names: Vec<String> = names.filter(is_free).take(more).collect();
        for name in names {
            self.coming.insert(name, Launch::Due(now_ms));
        }
    }

    /// The provider has brought a node, or has not.
    fn on_brought(&mut self, pool: &PoolConfig, name: &str, ok: bool, state: &State, now_ms: u64) {
        let Some(launch) = self.coming.get_mut(name) else {
            return;
        };
        if ok {
            *launch = Launch::Booting(now_ms.saturating_add(pool.patience_ms()));
            return;
        }
        let is_here = state.node_named(name).is_some_and(|node| !node.lost);
        if !is_here {
            // Half of it may be there, and cost something.
            self.coming.remove(name);
            self.refuse(pool, now_ms);
            self.leaving.add(&pool.name, name, now_ms);
        }
    }
}

impl Leader<'_> {
    /// The state as if every pool had all the nodes that it may have: what jobs are refused for must not be what would come.
    /// While no node is known, nobody can say what will never fit, and nothing is refused.
    pub(super) fn with_full_pools(&self) -> Cow<'_, State> {
        if self.config.pools.is_empty() || self.state.nodes.is_empty() {
            return Cow::Borrowed(self.state);
        }
        let mut state = self.state.clone();
        for pool in &self.config.pools {
            let shape = NodeShape::of(self.pools.node_of(pool));
            let count = state.shapes.entry(Arc::new(shape)).or_default();
            *count = pool.max_nodes.max(*count);
        }
        Cow::Owned(state)
    }

    /// Takes a plan's word on pools. Where it starts something, nothing is given back.
    pub(super) fn aim_pools(&mut self, plan: &Plan) {
        let now_ms = self.now_ms.max(self.state.time_ms);
        if plan.pools.is_empty() {
            return;
        }
        let starts = plan.bundles.iter().flat_map(|bundle| &bundle.starts);
        let places = starts.flat_map(|start| &start.placements);
        let mut keep: BTreeSet<NodeId> = places.map(|place| place.node).collect();
        keep.extend(&plan.keep_nodes);
        for pool in &self.config.pools {
            let Some(&target) = plan.pools.get(&pool.name) else {
                continue;
            };
            for node in self.pools.aim(pool, target, &keep, self.state, now_ms) {
                let drain = Some(given_back());
                self.proposals.push(Command::SetDrain { node, drain }, None);
                let name = self.state.nodes[&node].name();
                self.record_instance(pool, name, Some(InstancePhase::Draining));
            }
        }
    }

    /// Brings each pool a step closer to its target.
    pub(super) fn tend_pools(&mut self, out: &mut Vec<Effect>) {
        let now_ms = self.now_ms.max(self.state.time_ms);
        for pool in &self.config.pools {
            for step in self.pools.step(pool, self.state, now_ms) {
                match step {
                    Step::Provide(node, wanted) => out.push(Effect::Provide {
                        pool: pool.name.clone(),
                        node,
                        wanted,
                    }),
                    Step::Drain(node, drain) => {
                        self.proposals.push(Command::SetDrain { node, drain }, None);
                    }
                }
            }
            self.record_instances(pool);
        }
    }

    /// What came of a request.
    pub(super) fn on_provided(&mut self, name: &str, wanted: ProviderRequest, ok: bool) {
        let now_ms = self.now_ms.max(self.state.time_ms);
        match wanted {
            ProviderRequest::Bring => {
                let pool = self.config.pools.iter().find(|pool| pool.named(name));
                if let Some(pool) = pool {
                    self.pools.on_brought(pool, name, ok, self.state, now_ms);
                }
            }
            ProviderRequest::TakeAway => {
                self.pools.leaving.on_answer(name, ok, now_ms);
                let node = self.state.node_named(name);
                // One that was lost before: from now on the log knows that it will not come back.
                if let Some(lost) = node.filter(|node| ok && node.lost && !is_given_back(node)) {
                    let (node, drain) = (lost.id, Some(given_back()));
                    self.proposals.push(Command::SetDrain { node, drain }, None);
                }
            }
        }
    }

    /// Whether people may say if a node takes work.
    pub(super) fn check_is_staying(&self, name: &str) -> Result<(), ApiError> {
        if !self.pools.leaving.has(name) {
            return Ok(());
        }
        let what = format!("node {name} is being removed: its pool is scaling down");
        let hint =
            "jobs that need a node get another one; raise `min_nodes` of the pool to keep more";
        let kind = ErrorKind::FailedPrecondition;
        Err(ApiError::new(kind, "NODE_LEAVING", what, hint))
    }
}
