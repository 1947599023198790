//! Constraints among the pods of one job.
//!
//! The masters can keep a whole job within one domain of a layer. For all else, such as a zone, one role alone or a spread, the bridge
//! looks for a valid arrangement and lets the job's selectors match only its domains or nodes. The masters still decide when it starts.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use berth_types::pods::{PodJob, StopKind};
use berth_types::{JobId, Within};

use crate::Bridge;
use crate::explain::Why;
use crate::inter_pod::View;
use crate::pod_request::{Ask, Selector};
use crate::read::claim::gpus_in;
use crate::read::node::{HOSTNAME, Node, WITHIN};
use crate::subgroups::{self, MAX_PER_NODE, Subgroup, Subgroups};

/// Between two searches for one job, and a twentieth more for each steered selector.
const REPLAN_MS: u64 = 2_000;
/// The masters may withhold nodes from a job, as for a reservation. So free domains are tried in turn, and busy ones more slowly.
const TURN_MS: [u64; 3] = [30_000, 1_800_000, 1_800_000];
/// Most domains that one search fills.
const MAX_TRIES: u32 = 1_024;

/// GPUs, thousandths of CPUs, and bytes of memory.
pub(crate) type Room = [u64; 3];

/// By node: the selector itself, or those of its subgroups that go there.
type Nodes = BTreeMap<String, BTreeSet<u64>>;

/// The nodes that a selector matches while its job waits.
pub(crate) struct Route {
    pub(crate) nodes: Nodes,
    since_ms: u64,
    planned_ms: u64,
}

/// What a job must say for the constraints among its pods to hold.
#[derive(Default)]
pub(crate) struct Steering {
    pub(crate) within: Option<Within>,
    /// By the index of the group, for those that are spread.
    pub(crate) subgroups: BTreeMap<usize, Subgroups>,
    /// By selector.
    nodes: BTreeMap<u64, Nodes>,
}

impl Steering {
    fn of(groups: &[Group], hosts: &[Host], draft: &Draft) -> Self {
        let mut steering = Self::default();
        for (at, group) in groups.iter().enumerate() {
            let is_followed = groups.iter().any(|other| {
                shared_keys(other.selector, group.selector).any(|key| {
                    shared_keys(group.selector, other.selector).all(|mutual| mutual != key)
                })
            });
            let ordinal = groups[..at]
                .iter()
                .filter(|other| other.id == group.id)
                .count();
            let nodes = steering.nodes.entry(group.id).or_default();
            for (index, host) in hosts.iter().enumerate() {
                let id = match draft.used.get(&(at, index)) {
                    Some(&per_node) if group.is_scattered && group.selector.shared.is_empty() => {
                        let id = subgroups::selector_of(group.id, ordinal, per_node);
                        let all = steering.subgroups.entry(group.index).or_default();
                        all.entry(id).or_insert(Subgroup { per_node, pods: 0 }).pods +=
                            per_node as usize;
                        id
                    }
                    None if group.is_scattered
                        || is_followed
                        || draft.views[at].breach(group.selector, host.node).is_some() =>
                    {
                        continue;
                    }
                    _ => group.id,
                };
                nodes.entry(host.node.name.clone()).or_default().insert(id);
            }
        }
        steering
    }

    /// True if a job whose pods have these selectors has its subgroups.
    fn suits(&self, submitted: &[u64]) -> bool {
        self.subgroups.values().flatten().all(|(id, subgroup)| {
            submitted.iter().filter(|other| *other == id).count() == subgroup.pods
        })
    }
}

struct Group<'b> {
    /// Among the job's groups.
    index: usize,
    id: u64,
    selector: &'b Selector,
    count: u64,
    each: Room,
    /// The GPUs of the shared claims that no earlier group has. All its pods are then on one node.
    shared_gpus: u64,
    /// A spread or anti-affinity relates it to pods of the job.
    is_scattered: bool,
}

struct Host<'b> {
    node: &'b Node,
    /// See [`Site::room`](crate::joined_node::Site::room).
    room: [Room; 3],
    /// How many pods of each group it holds by their selectors.
    holds: Vec<u64>,
}

/// A partial arrangement.
#[derive(Clone)]
struct Draft {
    /// By host.
    room: Vec<Room>,
    /// By group.
    views: Vec<View>,
    /// Pods by group and host.
    used: BTreeMap<(usize, usize), u32>,
}

struct Search<'b> {
    groups: &'b [Group<'b>],
    hosts: &'b [Host<'b>],
    per_node: u32,
    turn: usize,
    tries: u32,
}

/// The topology keys by which a pod must share a domain with another of its job.
fn shared_keys<'s>(pod: &'s Selector, other: &'s Selector) -> impl Iterator<Item = &'s String> {
    let near = pod
        .ties
        .affinity
        .near
        .iter()
        .filter(|term| pod.is_drawn(term, other));
    let together = pod.ties.together.intersection(&other.ties.together);
    near.map(|term| &term.key)
        .chain(together.map(|together| &together.key))
}

/// What the pods of a gang are told if no arrangement exists. `keys` are those by which they share domains.
fn unarrangeable(groups: &[Group], keys: BTreeSet<&String>) -> String {
    let terms = groups
        .iter()
        .flat_map(|group| group.selector.ties.affinity.terms());
    let keys = BTreeSet::from_iter(terms.map(|term| &term.key).chain(keys).map(String::as_str));
    let keys = Vec::from_iter(keys).join(", ");
    let or_wait = match groups.iter().any(|group| group.is_scattered) {
        true => "wait for the pods that it must avoid, ",
        false => "",
    };
    format!(
        "the nodes cannot hold its gang as its affinity, spread, required topology or shared claim asks by {keys}: {or_wait}label or add nodes, or relax that constraint"
    )
}

fn rotate<T>(all: &mut [T], turn: usize) {
    all.rotate_left(turn % all.len().max(1));
}

impl Search<'_> {
    /// The sets of hosts that can hold a group, each host with its number of pods.
    fn candidates(&self, at: usize, draft: &Draft) -> Vec<Vec<(usize, u64)>> {
        let group = &self.groups[at];
        let keys = Vec::from_iter(self.groups.iter().flat_map(|other| {
            shared_keys(group.selector, other.selector)
                .chain(shared_keys(other.selector, group.selector))
        }));
        let mut domains: BTreeMap<_, Vec<(usize, u64)>> = BTreeMap::new();
        for (index, host) in self.hosts.iter().enumerate() {
            let [gpus, millicpu, mem_bytes] = draft.room[index];
            let Some(gpus) = gpus.checked_sub(group.shared_gpus) else {
                continue;
            };
            let room = [gpus, millicpu, mem_bytes];
            let by_room = room
                .iter()
                .zip(group.each)
                .filter_map(|(room, each)| room.checked_div(each));
            let most = by_room
                .chain(group.is_scattered.then_some(self.per_node.into()))
                .fold(host.holds[at], u64::min);
            if most > 0
                && (group.is_scattered
                    || draft.views[at].breach(group.selector, host.node).is_none())
            {
                let domain = keys.iter().map(|key| match key.strip_prefix(WITHIN) {
                    Some(layer) => host.node.topology.get(layer),
                    None => host.node.domain(key),
                });
                domains
                    .entry(Vec::from_iter(domain))
                    .or_default()
                    .push((index, most));
            }
        }
        let mut sets = Vec::from_iter(
            domains
                .into_values()
                .filter(|set| set.iter().map(|host| host.1).sum::<u64>() >= group.count),
        );
        sets.sort_by_cached_key(|set| {
            Reverse(
                set.iter()
                    .map(|host| self.hosts[host.0].room[0][0])
                    .sum::<u64>(),
            )
        });
        rotate(&mut sets, self.turn);
        sets
    }

    fn fill(&self, at: usize, mut set: Vec<(usize, u64)>, mut draft: Draft) -> Option<Draft> {
        let group = &self.groups[at];
        rotate(&mut set, self.turn);
        for _ in 0..group.count {
            let is_valid = |host: usize| {
                draft.views[at]
                    .breach(group.selector, self.hosts[host].node)
                    .is_none()
            };
            let (host, left) = set
                .iter_mut()
                .find(|(host, left)| *left > 0 && is_valid(*host))?;
            *left -= 1;
            draft.room[*host]
                .iter_mut()
                .zip(group.each)
                .for_each(|(room, each)| *room -= each);
            let here = draft.used.entry((at, *host)).or_default();
            if *here == 0 {
                draft.room[*host][0] -= group.shared_gpus;
            }
            *here += 1;
            for (view, viewer) in draft.views.iter_mut().zip(self.groups) {
                view.add(viewer.selector, group.selector, self.hosts[*host].node);
            }
        }
        Some(draft)
    }

    /// Arranges the groups from `at` on.
    fn arrange(&mut self, at: usize, draft: Draft) -> Option<Draft> {
        if at == self.groups.len() {
            return Some(draft);
        }
        self.candidates(at, &draft).into_iter().find_map(|set| {
            self.tries = self.tries.checked_sub(1)?;
            self.arrange(at + 1, self.fill(at, set, draft.clone())?)
        })
    }
}

impl Bridge {
    fn groups(&self, asks: &[(Ask, u64)]) -> Vec<Group<'_>> {
        let known = Vec::from_iter(asks.iter().enumerate().filter_map(|(index, (ask, count))| {
            Some((index, ask, *count, &self.selectors.get(&ask.selector)?.0))
        }));
        let scatters = |pod: &Selector, other: &Selector| {
            pod.ties
                .affinity
                .scattering()
                .any(|term| term.means(other.load.looks()))
        };
        let tied = known.iter().filter_map(|(index, ask, count, selector)| {
            Some(Group {
                index: *index,
                shared_gpus: 0,
                id: ask.selector,
                selector,
                count: *count,
                each: [
                    selector.ties.gang.as_ref()?.1.into(),
                    ask.millicpu.into(),
                    ask.mem_bytes,
                ],
                is_scattered: known
                    .iter()
                    .any(|(.., other)| scatters(selector, other) || scatters(other, selector)),
            })
        });
        let mut groups = Vec::from_iter(tied);
        // A group that follows others comes after them. An exclusive Job is arranged whole before the next.
        groups.sort_by_key(|&Group { selector, each, .. }| {
            let follows = selector
                .ties
                .affinity
                .near
                .iter()
                .any(|term| !term.means(selector.load.looks()));
            (
                follows,
                Reverse(selector.exclusive_job()),
                selector.ties.is_expected,
                Reverse(each),
            )
        });
        let mut claims = BTreeSet::new();
        for group in &mut groups {
            let first = group
                .selector
                .shared
                .iter()
                .filter(|(name, _)| claims.insert(*name));
            group.shared_gpus = first.map(|(_, requests)| gpus_in(requests)).sum();
        }
        groups
    }

    /// The layer whose domains the masters know by this label.
    fn within_of(&self, key: &str) -> Option<Within> {
        if key == HOSTNAME {
            return Some(Within::Node);
        }
        let (layer, _) = self
            .settings
            .topology_labels
            .iter()
            .find(|(_, label)| self.knows_workloads && label == key)?;
        let agrees = |node: &Node| {
            node.labels
                .get(key)
                .is_none_or(|domain| node.topology.get(layer.name()) == Some(domain))
        };
        let within = Within::ALL
            .into_iter()
            .map(|(_, within)| within)
            .find(|within| within.layer() == Some(*layer));
        within.filter(|_| self.mirror.nodes.values().all(agrees))
    }

    fn hosts(&self, groups: &[Group]) -> Vec<Host<'_>> {
        let open = self
            .agents
            .values()
            .filter(|agent| !agent.is_closed && !agent.is_lost);
        let mut hosts =
            Vec::from_iter(open.filter_map(|agent| self.site(&agent.name)).map(|site| {
                let holds = groups.iter().map(
                    |Group {
                         id,
                         selector,
                         count,
                         ..
                     }| match site.refusal_here(*id, selector) {
                        Some(_) => 0,
                        None if selector.load.clash(&selector.load).is_some() => 1,
                        None => site.holds(selector).min(*count),
                    },
                );
                Host {
                    node: site.node,
                    room: site.room(),
                    holds: holds.collect(),
                }
            }));
        hosts.sort_by_key(|host| Reverse(host.room[0][0]));
        hosts
    }

    /// `None` if the job would not fit even on empty nodes. It prefers an arrangement for the subgroups that were submitted.
    fn search(&self, groups: &[Group], waited_ms: u64, submitted: &[u64]) -> Option<Steering> {
        let hosts = &self.hosts(groups);
        let views = Vec::from_iter(groups.iter().map(|group| self.view(group.selector, &[])));
        let arrange = |basis: usize, per_node| {
            let draft = Draft {
                room: hosts.iter().map(|host| host.room[basis]).collect(),
                views: views.clone(),
                used: BTreeMap::new(),
            };
            Search {
                groups,
                hosts,
                per_node,
                turn: (waited_ms / TURN_MS[basis]) as usize,
                tries: MAX_TRIES,
            }
            .arrange(0, draft)
        };
        let most = if groups.iter().any(|group| group.is_scattered) {
            MAX_PER_NODE
        } else {
            1
        };
        let (per_node, later) = (1..=2).find_map(|basis| {
            (1..=most).find_map(|per_node| Some((per_node, arrange(basis, per_node)?)))
        })?;
        let drafts = (per_node..=most)
            .find_map(|per_node| arrange(0, per_node))
            .into_iter()
            .chain([later]);
        drafts
            .map(|draft| Steering::of(groups, hosts, &draft))
            .min_by_key(|steering| !steering.suits(submitted))
    }

    /// Steers a job with these groups and sizes. `has_strayed` if the masters' domains have turned out to differ from the labels.
    /// `submitted` has the selectors of its pods, once the masters have the job.
    pub(crate) fn steer(
        &mut self,
        asks: &[(Ask, u64)],
        has_strayed: bool,
        submitted: &[u64],
    ) -> Result<Steering, Why> {
        if matches!(asks, [(_, 1)]) {
            return Ok(Steering::default());
        }
        let groups = self.groups(asks);
        let pairs = || {
            groups.iter().flat_map(|group| {
                groups
                    .iter()
                    .map(|other| shared_keys(group.selector, other.selector))
            })
        };
        let keys = BTreeSet::from_iter(pairs().flatten().filter(|key| !key.starts_with(WITHIN)));
        let layers = Vec::from_iter(keys.iter().map(|key| {
            let is_common = groups.len() == asks.len()
                && pairs().all(|mut keys| keys.any(|other| other == *key));
            self.within_of(key).filter(|_| is_common)
        }));
        let within = layers.iter().flatten().min().copied();
        if !has_strayed && !layers.contains(&None) && groups.iter().all(|group| !group.is_scattered)
        {
            return Ok(Steering {
                within,
                ..Steering::default()
            });
        }
        let before = asks
            .iter()
            .find_map(|(ask, _)| self.routes.get(&ask.selector));
        let since_ms = before.map_or(self.now_ms, |route| route.since_ms);
        let Some(mut steering) = self.search(&groups, self.now_ms - since_ms, submitted) else {
            let why = unarrangeable(&groups, keys);
            return Err(Why::unschedulable(
                why + &self.nodes_for(asks[0].0.selector).1,
            ));
        };
        if !submitted.is_empty() && !steering.suits(submitted) {
            return Err(Why::waiting(
                "its pods must be spread differently now".into(),
            ));
        }
        for (id, nodes) in std::mem::take(&mut steering.nodes) {
            self.mirror.due.all_nodes |= self
                .routes
                .get(&id)
                .is_none_or(|route| route.nodes != nodes);
            self.routes.insert(
                id,
                Route {
                    nodes,
                    since_ms,
                    planned_ms: self.now_ms,
                },
            );
        }
        Ok(Steering { within, ..steering })
    }

    /// Lets a job's selectors match what their views allow again.
    pub(crate) fn end_steering(&mut self, job: &PodJob) {
        for task in &job.tasks {
            self.mirror.due.all_nodes |= self.routes.remove(&task.pod.selector).is_some();
        }
    }

    /// Keeps the arrangement of a waiting job up to date.
    pub(crate) fn review_steering(&mut self, id: JobId) {
        let waits = |job: &PodJob| job.tasks.len() > 1 && job.tasks[0].node.is_empty();
        let Some(job) = self
            .jobs
            .get(&id)
            .filter(|job| !self.views.is_empty() && waits(job))
            .cloned()
        else {
            return;
        };
        let pause_ms = REPLAN_MS + REPLAN_MS * self.routes.len() as u64 / 20;
        let route = job
            .tasks
            .iter()
            .find_map(|task| self.routes.get(&task.pod.selector));
        if route.is_some_and(|route| self.now_ms < route.planned_ms + pause_ms) {
            return;
        }
        // A steered selector has the number of GPUs.
        let asks = Vec::from_iter(job.tasks.iter().map(|task| Ask {
            selector: task.pod.selector,
            gpus: 0,
            slice_milligpu: task.slice_milligpu,
            millicpu: task.millicpu,
            mem_bytes: task.mem_bytes,
        }));
        let groups = Vec::from_iter(
            asks.chunk_by(Ask::eq)
                .map(|group| (group[0], group.len() as u64)),
        );
        let submitted = self
            .subgroups
            .get(&id)
            .cloned()
            .unwrap_or_else(|| asks.iter().map(|ask| ask.selector).collect());
        if let Err(why) = self.steer(&groups, self.strayed.contains(&id), &submitted) {
            self.stop(&job, StopKind::Withdraw, why.text);
        }
    }
}
