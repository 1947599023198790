//! Nodes, and the GPUs that a DRA driver publishes for them.

use std::collections::BTreeMap;

use serde_json::Value;

use super::amounts::Amounts;
use super::rules::Taint;
use super::{find, items, text, texts};
use crate::Settings;

pub(crate) struct Node {
    pub(crate) name: String,
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) taints: Vec<Taint>,
    pub(crate) is_ready: bool,
    pub(crate) is_cordoned: bool,
    pub(crate) allocatable: Amounts,
    /// Those of a device plugin, healthy or not.
    pub(crate) plugin_gpus: u64,
}

/// Pool and name.
pub(crate) type DeviceId = (String, String);

pub(crate) struct Device {
    pub(crate) id: DeviceId,
    /// Of the whole GPU.
    pub(crate) uuid: String,
    /// False for a MIG device, and for a GPU as virtual machines get it.
    pub(crate) is_whole: bool,
    /// Only the newest of a pool counts.
    pub(crate) generation: u64,
    /// Tainted, or in need of steps that only kube-scheduler takes.
    pub(crate) is_withheld: bool,
}

impl Node {
    pub(crate) fn read(node: &Value, settings: &Settings) -> Self {
        let status = &node["status"];
        Self {
            name: text(&node["metadata"]["name"]),
            labels: texts(&node["metadata"]["labels"]),
            taints: Taint::all_of(&node["spec"]),
            is_ready: find(&status["conditions"], "type", "Ready")["status"] == "True",
            is_cordoned: node["spec"]["unschedulable"] == true,
            allocatable: Amounts::read(&status["allocatable"]),
            plugin_gpus: Amounts::read(&status["capacity"]).sum(&settings.gpu_resources),
        }
    }
}

impl Device {
    /// Those in the spec of a slice.
    pub(crate) fn all_of(spec: &Value) -> Vec<Self> {
        let attribute = |device: &Value, name: &str| {
            let (all, long) = (
                &device["attributes"],
                format!("{}/{name}", text(&spec["driver"])),
            );
            text(&all.get(name).unwrap_or(&all[long])["string"])
        };
        let is_whole = |own: &Value| {
            !["mig", "vfio"]
                .iter()
                .any(|other| attribute(own, "type").starts_with(other))
        };
        items(&spec["devices"])
            .iter()
            .map(|device| Self {
                id: (text(&spec["pool"]["name"]), text(&device["name"])),
                uuid: Some(attribute(device, "parentUUID"))
                    .filter(|own| !own.is_empty())
                    .unwrap_or_else(|| attribute(device, "uuid")),
                is_whole: is_whole(device),
                generation: spec["pool"]["generation"].as_u64().unwrap_or(0),
                is_withheld: !Taint::all_of(device).is_empty()
                    || !items(&device["bindingConditions"]).is_empty(),
            })
            .collect()
    }
}
