//! What a pod takes of its node, counted as the kubelet does.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::Serialize;
use serde_json::Value;

use super::affinity::{Affinity, Looks, Term};
use super::api;
use super::node::HOSTNAME;
use super::node_constraints::Terms;

/// Resources by name; CPUs in thousandths.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct Amounts(pub(crate) BTreeMap<String, u64>);

/// A port of the host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Port {
    number: u64,
    protocol: String,
    /// Empty for all.
    address: String,
}

/// Of one pod, or of several.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct Load {
    pub(crate) amounts: Amounts,
    ports: Vec<Port>,
    pub(crate) shuns: Vec<Term>,
    /// No part of what a pod demands, or each of a StatefulSet would have a shape of its own.
    #[serde(skip)]
    looks: Vec<Arc<Looks>>,
}

/// Why a pod cannot share a node with others, however large it is.
pub(crate) enum Clash {
    Port(u64),
    AntiAffinity,
}

/// A quantity times 10^`scale`, rounded up.
pub(super) fn quantity(text: &str, scale: i32) -> Option<u64> {
    let end = text.find(|c: char| c.is_ascii_alphabetic());
    let (number, suffix) = text.split_at(end.unwrap_or(text.len()));
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits: u128 = format!("{whole}{fraction}").parse().ok()?;
    let binary = (1..)
        .zip(["Ki", "Mi", "Gi", "Ti", "Pi", "Ei"])
        .find(|own| own.1 == suffix);
    let decimal = (-3..)
        .zip(["n", "u", "m", "", "k", "M", "G", "T", "P", "E"])
        .find(|own| own.1 == suffix);
    let (factor, power): (u128, i32) = match (binary, decimal) {
        (Some((power, _)), _) => (1024u128.pow(power), 0),
        (_, Some((power, _))) => (1, 3 * power),
        _ => (1, suffix.strip_prefix(['e', 'E'])?.parse().ok()?),
    };
    let power = power.checked_add(scale - i32::try_from(fraction.len()).ok()?)?;
    let (value, ten) = (
        digits.checked_mul(factor)?,
        10u128.checked_pow(power.unsigned_abs())?,
    );
    let value = if power < 0 {
        value.div_ceil(ten)
    } else {
        value.checked_mul(ten)?
    };
    value.try_into().ok()
}

impl Amounts {
    /// A limit stands for a missing request, as the API server has it. Pod templates lack that default.
    pub(super) fn requested(resources: &api::Resources) -> Self {
        let limits = resources
            .limits
            .iter()
            .filter(|(name, _)| !resources.requests.contains_key(*name));
        Self::read(resources.requests.iter().chain(limits))
    }

    pub(super) fn read<'v>(list: impl IntoIterator<Item = (&'v String, &'v Value)>) -> Self {
        let pairs = list.into_iter().map(|(name, value)| {
            let scale = if name == "cpu" { 3 } else { 0 };
            let amount = match value {
                Value::String(text) => quantity(text, scale),
                number => quantity(&number.to_string(), scale),
            };
            (name.clone(), amount.unwrap_or(u64::MAX))
        });
        Self(pairs.filter(|(_, amount)| *amount > 0).collect())
    }

    pub(crate) fn of(&self, name: &str) -> u64 {
        self.0.get(name).copied().unwrap_or(0)
    }

    pub(crate) fn sum(&self, names: &[String]) -> u64 {
        names
            .iter()
            .map(|name| self.of(name))
            .fold(0, u64::saturating_add)
    }

    fn join(&mut self, other: &Self, both: fn(u64, u64) -> u64) {
        for (name, amount) in &other.0 {
            match self.0.get_mut(name) {
                Some(own) => *own = both(*own, *amount),
                None => _ = self.0.insert(name.clone(), *amount),
            }
        }
    }
}

impl Load {
    pub(super) fn of_pod(pod: &api::Pod, affinity: &Affinity) -> Self {
        let (spec, mut load, mut peak) = (&pod.spec, Self::default(), Amounts::default());
        let resize = api::condition(&pod.status.conditions, "PodResizePending");
        for (container, lasts) in spec.all_containers() {
            let mut own = Amounts::requested(&container.resources);
            // One that is being resized may still have more.
            if let Some(status) = pod
                .status
                .containers()
                .find(|status| status.name == container.name)
            {
                if resize.is_some_and(|resize| resize.reason == "Infeasible") {
                    own.0.retain(|name, _| name != "cpu" && name != "memory");
                }
                own.join(&Amounts::read(&status.allocated_resources), u64::max);
                own.join(&Amounts::read(&status.resources.requests), u64::max);
            }
            own.join(&load.amounts, u64::saturating_add);
            peak.join(&own, u64::max);
            if lasts {
                load.amounts = own;
                load.ports.extend(
                    container
                        .ports
                        .iter()
                        .filter_map(|port| Port::read(port, spec.host_network)),
                );
            }
        }
        peak.0.extend(Amounts::read(&spec.resources.requests).0);
        peak.join(&Amounts::read(&spec.overhead), u64::saturating_add);
        peak.0.insert("pods".into(), 1);
        Self {
            amounts: peak,
            shuns: affinity
                .apart
                .iter()
                .filter(|term| term.key == HOSTNAME)
                .cloned()
                .collect(),
            looks: vec![Arc::new(Looks {
                namespace: pod.metadata.namespace.clone(),
                labels: pod.metadata.labels.clone(),
            })],
            ..load
        }
    }

    /// The namespace and labels of the one pod whose load this is.
    pub(crate) fn looks(&self) -> &Looks {
        static NONE: Looks = Looks {
            namespace: String::new(),
            labels: BTreeMap::new(),
        };
        self.looks.first().map_or(&NONE, |looks| looks)
    }

    pub(crate) fn add(&mut self, other: &Self) {
        self.amounts.join(&other.amounts, u64::saturating_add);
        self.ports.extend_from_slice(&other.ports);
        self.looks.extend_from_slice(&other.looks);
    }

    /// What keeps this pod away from those.
    pub(crate) fn clash(&self, others: &Self) -> Option<Clash> {
        let is_taken = |own: &&Port| others.ports.iter().any(|port| own.overlaps(port));
        match self.ports.iter().find(is_taken) {
            Some(port) => Some(Clash::Port(port.number)),
            None => self.shuns_any(others).then_some(Clash::AntiAffinity),
        }
    }

    pub(crate) fn has_labels(&self, selector: &Terms) -> bool {
        self.looks
            .iter()
            .any(|pod| selector.hold(None, &pod.labels))
    }

    pub(crate) fn shuns_any(&self, others: &Self) -> bool {
        (self.shuns.iter()).any(|own| others.looks.iter().any(|pod| own.means(pod)))
    }
}

impl Port {
    fn read(port: &api::Port, is_on_host: bool) -> Option<Self> {
        let number = if is_on_host && port.host_port == 0 {
            port.container_port
        } else {
            port.host_port
        };
        (number > 0).then(|| Self {
            number,
            protocol: port.protocol.as_deref().unwrap_or("TCP").into(),
            address: Some(port.host_ip.clone())
                .filter(|own| own != "0.0.0.0")
                .unwrap_or_default(),
        })
    }

    fn overlaps(&self, other: &Self) -> bool {
        let is_any = self.address.is_empty() || other.address.is_empty();
        (self.number, &self.protocol) == (other.number, &other.protocol)
            && (is_any || self.address == other.address)
    }
}
