//! Claims of devices.

use serde_json::Value;

use super::node::DeviceId;
use super::{items, text};
use crate::Settings;

/// The claim that the bridge makes for a pod which asks for GPUs by number.
pub(crate) fn own_name(uid: &str) -> String {
    format!("berth-{uid}")
}

pub(crate) struct Claim {
    pub(crate) version: String,
    pub(crate) finalizers: Vec<String>,
    pub(crate) is_deleting: bool,
    /// The pod for which the bridge has made it.
    pub(crate) made_for: Option<String>,
    /// Name and number of GPUs of each request, or what of it is not supported.
    pub(crate) requests: Result<Vec<(String, u64)>, String>,
    /// For the driver.
    pub(crate) config: Vec<Value>,
    /// Its GPUs, once it is allocated.
    pub(crate) devices: Option<Vec<DeviceId>>,
    /// UIDs of those for whom it is reserved.
    pub(crate) users: Vec<String>,
}

pub(crate) struct DeviceClass {
    /// The extended resource that it stands for, if any.
    pub(crate) resource: String,
    pub(crate) config: Vec<Value>,
}

fn requests(devices: &Value, class: &str) -> Result<Vec<(String, u64)>, String> {
    let one = |request: &Value| {
        let own = &request["exactly"];
        let unsupported = [
            (own.is_null(), "firstAvailable"),
            (
                own["deviceClassName"] != class,
                &format!("the device class {}", text(&own["deviceClassName"])),
            ),
            (!items(&own["selectors"]).is_empty(), "selectors"),
            (!items(&devices["constraints"]).is_empty(), "constraints"),
            (own["allocationMode"] == "All", "allocationMode All"),
            (own["adminAccess"] == true, "adminAccess"),
            (!own["capacity"].is_null(), "capacity"),
        ];
        match unsupported.iter().find(|(is_there, _)| *is_there) {
            Some((_, what)) => Err((*what).to_owned()),
            None => Ok((text(&request["name"]), own["count"].as_u64().unwrap_or(1))),
        }
    };
    items(&devices["requests"]).iter().map(one).collect()
}

impl Claim {
    pub(crate) fn read(claim: &Value, settings: &Settings) -> Self {
        let (meta, allocation) = (&claim["metadata"], &claim["status"]["allocation"]);
        let results = items(&allocation["devices"]["results"]).iter();
        let gpus =
            results.filter(|own| own["driver"] == settings.driver && own["adminAccess"] != true);
        let gpus = gpus.map(|own| (text(&own["pool"]), text(&own["device"])));
        Self {
            version: text(&meta["resourceVersion"]),
            finalizers: items(&meta["finalizers"]).iter().map(text).collect(),
            is_deleting: !meta["deletionTimestamp"].is_null(),
            made_for: Some(text(&meta["ownerReferences"][0]["uid"]))
                .filter(|uid| meta["name"] == own_name(uid)),
            requests: requests(&claim["spec"]["devices"], &settings.device_class),
            config: items(&claim["spec"]["devices"]["config"]).to_vec(),
            devices: allocation.is_object().then(|| gpus.collect()),
            users: items(&claim["status"]["reservedFor"])
                .iter()
                .map(|own| text(&own["uid"]))
                .collect(),
        }
    }

    /// The one pod that it is for.
    pub(crate) fn holder(&self) -> Option<&String> {
        self.made_for
            .as_ref()
            .or(self.users.first().filter(|_| self.users.len() == 1))
    }
}

impl DeviceClass {
    pub(crate) fn read(class: &Value) -> Self {
        Self {
            resource: text(&class["spec"]["extendedResourceName"]),
            config: items(&class["spec"]["config"]).to_vec(),
        }
    }
}
