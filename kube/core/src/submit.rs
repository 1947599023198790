//! The job of some pods: those that ask for the same are a group.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_types::job::{MAX_GRACE_MS, MAX_GROUPS, MAX_NAME_LEN};
use berth_types::pods::{PodRef, Pods};
use berth_types::{Booking, GroupSpec, JobSpec, MILLI, Resources};

use crate::Bridge;
use crate::explain::Why;
use crate::pod_request::{Ask, Gpus};
use crate::read::claim::gpus_in;
use crate::read::hints::{ACCOUNTING, Accounting};
use crate::read::pod::Pod;
use crate::read::workload::{GangId, with_accounting};
use crate::steer::Steering;

/// So many nodes tell how many pods one holds.
const SAMPLE: usize = 16;
/// Pods that go one by one wait so long for the one before them to be bound. Then there is no room anyway.
const PACE_MS: u64 = 2_000;

/// Pods that ask for the same, with what that is.
fn groups_of(pods: &[(Arc<Pod>, Ask)]) -> Result<Vec<(Ask, Vec<&Pod>)>, Why> {
    let mut groups = Vec::<(Ask, Vec<&Pod>)>::new();
    for (pod, ask) in pods {
        // Only the pods of one group can be kept on nodes of their own, as a host port or anti-affinity needs.
        let is_loner = pod.load.clash(&pod.load).is_some();
        let is_like = |own: &Ask| {
            own == ask || (is_loner && (own.selector, own.gpus) == (ask.selector, ask.gpus))
        };
        match groups.iter_mut().find(|(own, _)| is_like(own)) {
            Some((own, others)) => {
                own.millicpu = own.millicpu.max(ask.millicpu);
                own.mem_bytes = own.mem_bytes.max(ask.mem_bytes);
                others.push(pod);
            }
            None => groups.push((*ask, vec![pod])),
        }
        if groups.len() > MAX_GROUPS {
            return Err(Why::unsupported(format!(
                "the pods of its gang ask for resources and nodes in more than {MAX_GROUPS} different ways"
            )));
        }
    }
    Ok(groups)
}

impl Bridge {
    pub(crate) fn submit(
        &mut self,
        id: &GangId,
        pods: &[(Arc<Pod>, Ask)],
        completes_gang: bool,
        workload: &str,
    ) -> Result<(), Why> {
        if pods
            .first()
            .is_some_and(|(pod, ask)| self.is_early(pod, ask))
        {
            self.mirror.due.gangs.insert(id.clone());
            return Ok(());
        }
        let pods = &self.count_claims_once(pods)?;
        let groups = groups_of(pods)?;
        let accounting = self.common_accounting(pods)?;
        let sizes = groups.iter().map(|(ask, pods)| (*ask, pods.len() as u64));
        let steering = self.steer(&Vec::from_iter(sizes), false, &[])?;
        let (groups, members) = self.split(&groups, &steering);
        let members = members
            .into_iter()
            .enumerate()
            .map(|(rank, (selector, pod))| PodRef {
                name: pod.name.clone(),
                uid: if pod.uid.is_empty() {
                    format!("{}/{rank}", pods[0].0.uid)
                } else {
                    pod.uid.clone()
                },
                selector,
                role: if workload.is_empty() { "" } else { pod.role() }.into(),
                is_vacant: pod.uid.is_empty(),
                is_late: false,
            });
        let wishes = || pods.iter().map(|(pod, _)| &pod.wish);
        let all = Pods {
            cluster: self.settings.cluster.clone(),
            namespace: id.namespace.clone(),
            members: members.collect(),
            never_preempts: wishes().any(|own| own.never_preempts),
            completes_gang,
            workload: with_accounting(workload, &accounting),
            ..Pods::default()
        };
        let [queue, team, qos] = accounting;
        let spec = JobSpec {
            name: format!("{:.MAX_NAME_LEN$}", id.name),
            queue: queue.unwrap_or_else(|| id.namespace.clone()),
            booking: (team.is_some() || qos.is_some()).then(|| {
                Arc::new(Booking {
                    account: team.unwrap_or_default(),
                    qos: qos.unwrap_or_default(),
                    ..Booking::default()
                })
            }),
            priority: wishes().map(|own| own.priority).max().unwrap_or(0),
            groups,
            expected_ms: wishes().map(|own| own.expected_ms).max().unwrap_or(0),
            grace_ms: wishes()
                .map(|own| own.grace_ms.min(MAX_GRACE_MS))
                .max()
                .unwrap_or(0),
            ..all.into_job()
        };
        self.submissions
            .push((wishes().map(|own| own.created_ms).max().unwrap_or(0), spec));
        Ok(())
    }

    /// Leaves the GPUs of a shared claim to the first pod that has it.
    fn count_claims_once(&self, pods: &[(Arc<Pod>, Ask)]) -> Result<Vec<(Arc<Pod>, Ask)>, Why> {
        let (mut pods, mut seen) = (pods.to_vec(), BTreeMap::new());
        for (pod, ask) in &mut pods {
            let Some((selector, _)) = self.selectors.get(&ask.selector) else {
                continue;
            };
            for name in pod
                .wish
                .claims
                .iter()
                .flatten()
                .filter(|name| !selector.joined.contains_key(*name))
            {
                // Each would have room made for all the claim's GPUs.
                if !seen.contains_key(name)
                    && let Some(first) = self.first_claimant(pod, name, *ask)
                {
                    return Err(Why::waiting(format!(
                        "pod {} allocates their shared ResourceClaim {name} first",
                        first.name
                    )));
                }
                let shared = selector.shared.get(name);
                match (seen.insert(name.clone(), shared.is_some()), shared) {
                    (None, _) => {}
                    (Some(true), Some(requests)) => ask.gpus -= gpus_in(requests) as u32,
                    _ => {
                        return Err(Why::unsupported(format!(
                            "its gang shares the ResourceClaim {name} with pods that are yet to be created: a ResourceClaimTemplate gives each its own"
                        )));
                    }
                }
            }
        }
        Ok(pods)
    }

    /// The groups as the masters get them, and the pods by rank with their selectors.
    fn split<'p>(
        &self,
        groups: &[(Ask, Vec<&'p Pod>)],
        steering: &Steering,
    ) -> (Vec<GroupSpec>, Vec<(u64, &'p Pod)>) {
        let (mut specs, mut members) = (Vec::new(), Vec::new());
        for (index, (ask, pods)) in groups.iter().enumerate() {
            let mut add = |selector: u64, pods: &[&'p Pod], per_node| {
                specs.push(Self::group(specs.len(), *ask, pods, per_node, steering));
                members.extend(pods.iter().map(|pod| (selector, *pod)));
            };
            let Some(subgroups) = steering.subgroups.get(&index) else {
                let per_node = pods.get(1).and_then(|_| self.most_on_a_node(*ask, pods));
                add(ask.selector, pods, per_node);
                continue;
            };
            let mut rest = pods.iter().copied();
            for (selector, subgroup) in subgroups {
                add(
                    *selector,
                    &Vec::from_iter(rest.by_ref().take(subgroup.pods)),
                    Some(subgroup.per_node),
                );
            }
        }
        (specs, members)
    }

    fn common_accounting(&self, pods: &[(Arc<Pod>, Ask)]) -> Result<Accounting, Why> {
        let mut common = Accounting::default();
        let named = pods
            .iter()
            .flat_map(|(pod, _)| self.accounting(pod).into_iter().enumerate());
        for (at, name) in named.filter_map(|(at, name)| Some((at, name?))) {
            let first = common[at].get_or_insert_with(|| name.clone());
            if *first != name {
                return Err(Why::unsupported(format!(
                    "{} is both `{first:.60}` and `{name:.60}` in its gang: give all pods the same",
                    ACCOUNTING[at]
                )));
            }
        }
        Ok(common)
    }

    /// Replicas that shun each other, are spread, share a claim, or need a free volume each, go one by one. The masters would put them on one node, and back
    /// off after each attempt.
    fn is_early(&mut self, pod: &Pod, ask: &Ask) -> bool {
        let mut wants = self
            .selectors
            .get(&ask.selector)
            .into_iter()
            .flat_map(|own| &own.0.wants);
        if !pod.load.shuns_any(&pod.load)
            && !pod
                .affinity
                .scattering()
                .any(|term| term.means(pod.load.looks()))
            && pod
                .wish
                .claims
                .iter()
                .flatten()
                .all(|name| self.rivals(pod, name).next().is_none())
            && wants.all(|want| self.mirror.volumes.makes(want).is_some())
        {
            return false;
        }
        match self.ahead.get(&ask.selector) {
            Some((uid, until_ms)) if *uid != pod.uid && self.mirror.waiting.contains(uid) => {
                self.now_ms < *until_ms
            }
            _ => {
                self.ahead
                    .insert(ask.selector, (pod.uid.clone(), self.now_ms + PACE_MS));
                false
            }
        }
    }

    fn group(
        number: usize,
        ask: Ask,
        pods: &[&Pod],
        per_node: Option<u32>,
        steering: &Steering,
    ) -> GroupSpec {
        let workers = pods.len() as u32;
        GroupSpec {
            name: format!("pods-{number}"),
            // Nobody runs it. It tells people and the policy what the program is.
            command: vec![pods[0].wish.image.clone()],
            min_workers: workers,
            max_workers: workers,
            within: pods
                .iter()
                .filter_map(|pod| pod.wish.within)
                .chain(steering.within)
                .min(),
            resources: Resources {
                milligpu: ask.gpus * MILLI,
                slice_milligpu: ask.slice_milligpu,
                millicpu: ask.millicpu,
                mem_bytes: ask.mem_bytes,
                per_node: per_node.filter(|most| *most < workers).unwrap_or(0),
                ..Resources::default()
            },
            ..GroupSpec::default()
        }
    }

    /// By what the masters do not count, such as network adapters and free volumes. A smaller node is found out before anything is bound.
    fn most_on_a_node(&self, ask: Ask, pods: &[&Pod]) -> Option<u32> {
        let (selector, _) = self.selectors.get(&ask.selector)?;
        if pods.iter().any(|pod| pod.load.clash(&pod.load).is_some()) {
            return Some(1);
        }
        let (volumes, all) = (&self.mirror.volumes, pods.len() as u64);
        let wants = volumes.own_wants(pods.first()?, pods.last()?);
        let sites = self.agents.keys().filter_map(|name| self.site(name));
        let suitable = sites.filter(|site| site.mismatch(selector).is_none());
        // No pod is preempted for a replica, so only the free ones count, if they are enough.
        if matches!(selector.gpus, Gpus::Replicas { .. }) && wants.is_empty() {
            let free = Vec::from_iter(
                suitable
                    .clone()
                    .map(|site| site.holds_beside(selector, &site.load(|_| true)).min(all)),
            );
            let is_enough =
                |each: &u64| free.iter().filter(|free| *free >= each).count() as u64 * each >= all;
            if let Some(each) = (1..=free.iter().copied().max().unwrap_or(0)).rfind(is_enough) {
                return each.try_into().ok();
            }
        }
        suitable
            .take(SAMPLE)
            .map(|site| volumes.holds(&wants, site.node, site.holds(selector).min(all)))
            .max()?
            .try_into()
            .ok()
    }
}
