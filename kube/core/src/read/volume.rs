//! Persistent volumes, their claims and their classes.

use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::Value;

use super::amounts::Amounts;
use super::node_constraints::Terms;
use super::{Name, api};

/// Tells a provisioner where a volume is needed. It removes this if it cannot make one there.
pub(crate) const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";

/// What a volume is, or the least that a claim takes.
#[derive(Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Storage {
    pub(crate) class: String,
    bytes: u64,
    pub(crate) access: Vec<String>,
    /// `volumeMode` and the class of attributes.
    form: [String; 2],
}

/// What a claim wants that has no volume yet.
#[derive(Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Want {
    pub(crate) storage: Storage,
    labels: Terms,
}

pub(crate) struct Volume {
    pub(crate) version: String,
    pub(crate) reach: Terms,
    storage: Storage,
    labels: BTreeMap<String, String>,
    pub(crate) is_free: bool,
    pub(crate) is_csi: bool,
    /// The claim that it is meant for, whose UID may be empty.
    pub(crate) claim: Option<(Name, String)>,
}

pub(crate) struct VolumeClaim {
    pub(crate) uid: String,
    pub(crate) version: String,
    /// The UID of its controller.
    pub(crate) owner: String,
    pub(crate) is_deleting: bool,
    pub(crate) is_bound: bool,
    /// It may name one before it is bound.
    pub(crate) volume: String,
    /// See [`SELECTED_NODE`].
    pub(crate) node: String,
    pub(crate) want: Want,
    /// Since when a place is held while its volume is on its way.
    pub(crate) awaited_ms: Option<u64>,
}

pub(crate) struct StorageClass {
    /// Its claims get their volumes once a scheduler has chosen a node.
    pub(crate) waits: bool,
    /// Where a provisioner makes volumes; `None` without one.
    pub(crate) makes: Option<Terms>,
}

impl Storage {
    fn read(api::Volume { metadata, spec, .. }: &api::Volume, amounts: &api::Quantities) -> Self {
        let old = metadata
            .annotations
            .get("volume.beta.kubernetes.io/storage-class");
        Self {
            class: old.unwrap_or(&spec.storage_class_name).clone(),
            bytes: Amounts::read(amounts).of("storage"),
            access: spec.access_modes.clone(),
            form: [
                spec.volume_mode.clone(),
                spec.volume_attributes_class_name.clone(),
            ],
        }
    }
}

impl Volume {
    pub(crate) fn read(volume: &Value) -> Self {
        let volume: api::Volume = api::parse(volume);
        Self {
            reach: Terms::of_volume(&volume),
            storage: Storage::read(&volume, &volume.spec.capacity),
            version: volume.metadata.resource_version,
            labels: volume.metadata.labels,
            is_csi: volume.spec.csi.is_some(),
            is_free: volume.status.phase == "Available"
                && volume.spec.claim_ref.is_none()
                && volume.metadata.deletion_timestamp.is_none(),
            claim: volume
                .spec
                .claim_ref
                .map(|claim| ((claim.namespace, claim.name), claim.uid)),
        }
    }

    /// The bytes that it has too many, if it will do.
    pub(crate) fn surplus(&self, want: &Want) -> Option<u64> {
        let (own, least) = (&self.storage, &want.storage);
        let is_like = (&own.class, &own.form) == (&least.class, &least.form)
            && least.access.iter().all(|mode| own.access.contains(mode))
            && want.labels.hold(None, &self.labels);
        own.bytes.checked_sub(least.bytes).filter(|_| is_like)
    }
}

impl VolumeClaim {
    pub(crate) fn read(claim: &Value) -> Self {
        let mut claim: api::Volume = api::parse(claim);
        Self {
            want: Want {
                storage: Storage::read(&claim, &claim.spec.resources.requests),
                labels: Terms::of_selector(&claim.spec.selector),
            },
            owner: claim.metadata.controller().uid.clone(),
            uid: claim.metadata.uid,
            version: claim.metadata.resource_version,
            is_deleting: claim.metadata.deletion_timestamp.is_some(),
            is_bound: claim.status.phase == "Bound",
            volume: claim.spec.volume_name,
            node: claim
                .metadata
                .annotations
                .remove(SELECTED_NODE)
                .unwrap_or_default(),
            awaited_ms: None,
        }
    }
}

impl StorageClass {
    pub(crate) fn read(class: &Value) -> Self {
        let class: api::StorageClass = api::parse(class);
        Self {
            waits: class.volume_binding_mode == "WaitForFirstConsumer",
            makes: (class.provisioner != "kubernetes.io/no-provisioner")
                .then(|| Terms::of_topologies(&class.allowed_topologies)),
        }
    }
}
