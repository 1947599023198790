//! What a pod takes of its node, counted as the kubelet does.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::Serialize;
use serde_json::Value;

use super::rules::{Looks, Shunned, Terms};
use super::{find, items, text};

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
    pub(crate) shuns: Vec<Shunned>,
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
fn quantity(text: &str, scale: i32) -> Option<u64> {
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
    pub(crate) fn read(list: &Value) -> Self {
        let pairs = list.as_object().into_iter().flatten().map(|(name, value)| {
            let amount = quantity(&text(value), if name == "cpu" { 3 } else { 0 });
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

/// Each container in the order of its start, and whether it runs beside those that follow.
pub(super) fn containers(spec: &Value) -> impl Iterator<Item = (&Value, bool)> {
    let first = items(&spec["initContainers"])
        .iter()
        .map(|own| (own, own["restartPolicy"] == "Always"));
    first.chain(items(&spec["containers"]).iter().map(|own| (own, true)))
}

pub(super) fn statuses(pod: &Value) -> impl Iterator<Item = &Value> + Clone {
    ["containerStatuses", "initContainerStatuses"]
        .into_iter()
        .flat_map(|key| items(&pod["status"][key]))
}

impl Load {
    pub(super) fn of_pod(pod: &Value) -> Self {
        let (spec, mut load, mut peak) = (&pod["spec"], Self::default(), Amounts::default());
        let resize = find(&pod["status"]["conditions"], "type", "PodResizePending");
        for (container, lasts) in containers(spec) {
            let mut own = Amounts::read(&container["resources"]["requests"]);
            // One that is being resized may still have more.
            let status = statuses(pod)
                .find(|own| own["name"] == container["name"])
                .unwrap_or(&Value::Null);
            if resize["reason"] == "Infeasible" && status.is_object() {
                own.0.retain(|name, _| name != "cpu" && name != "memory");
            }
            own.join(&Amounts::read(&status["allocatedResources"]), u64::max);
            own.join(&Amounts::read(&status["resources"]["requests"]), u64::max);
            own.join(&load.amounts, u64::saturating_add);
            peak.join(&own, u64::max);
            if lasts {
                load.amounts = own;
                load.ports
                    .extend(items(&container["ports"]).iter().filter_map(Port::read));
            }
        }
        peak.0
            .extend(Amounts::read(&spec["resources"]["requests"]).0);
        peak.join(&Amounts::read(&spec["overhead"]), u64::saturating_add);
        peak.0.insert("pods".into(), 1);
        Self {
            amounts: peak,
            shuns: Shunned::all_of(pod).flatten().collect(),
            looks: vec![Arc::new(Looks::read(&pod["metadata"]))],
            ..load
        }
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
    fn read(port: &Value) -> Option<Self> {
        Some(Self {
            number: port["hostPort"].as_u64().filter(|number| *number > 0)?,
            protocol: text(&port["protocol"]),
            address: Some(text(&port["hostIP"]))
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
