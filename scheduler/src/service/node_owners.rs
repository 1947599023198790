//! Holds a personal node to the owners in its certificate, whatever its agent reports.

use std::sync::atomic::Ordering;

use berth_proto::to_status;
use berth_tls::{LeafCert, NamePattern};
use berth_types::admission::MAX_NODE_USERS;
use berth_types::cluster_version::RELEASE_0_5;
use berth_types::{AccessRole, CertIdentity, ErrorKind, NodeAdmission};
use tonic::Status;

use super::access::denied;
use super::api_status;
use super::security::invalid_field;
use crate::shared::MasterContext;

/// Validates the owners of a new join token.
pub(super) fn check_token(
    shared: &MasterContext,
    role: AccessRole,
    names: &NamePattern,
    owners: &[String],
) -> Result<(), Status> {
    if owners.is_empty() {
        return Ok(());
    }
    // With a pattern, the owner could take the name that a pool is about to launch.
    if role != AccessRole::Node || names.exact_name().is_none() {
        let message = "only a single node has owners".to_owned();
        return Err(invalid_field(
            "owners",
            message,
            "give the role `node`, and a name without `*`",
        ));
    }
    if owners.len() > MAX_NODE_USERS {
        let hint = format!("at most {MAX_NODE_USERS}");
        return Err(invalid_field(
            "owners",
            format!("{} users", owners.len()),
            &hint,
        ));
    }
    for owner in owners {
        if let Err(message) = CertIdentity::new(AccessRole::Submitter, owner) {
            return Err(invalid_field(
                "owners",
                message,
                "give the name in the user's certificate",
            ));
        }
    }
    if shared.cluster_version.load(Ordering::Relaxed) < RELEASE_0_5 {
        let message = "older masters would ignore a node's owners";
        let hint = "upgrade every master, or start it";
        return Err(api_status(
            ErrorKind::FailedPrecondition,
            "CLUSTER_NOT_UPGRADED",
            message,
            hint,
        ));
    }
    Ok(())
}

/// Narrows the users whom a registering agent accepts to its owners.
pub(super) fn restrict(
    caller: Option<&LeafCert>,
    admission: &mut NodeAdmission,
) -> Result<(), Status> {
    let Some(leaf) = caller.filter(|leaf| !leaf.owners.is_empty()) else {
        return Ok(());
    };
    let mut users = leaf.owners.clone();
    if !admission.users.is_empty() {
        users.retain(|owner| admission.users.contains(owner));
    }
    // An empty list would mean everybody.
    if users.is_empty() {
        return Err(refusal(
            leaf,
            "its agent accepts none of them: set `accounts = \"agent\"` there",
        ));
    }
    admission.users = users;
    admission.owners.clone_from(&leaf.owners);
    Ok(())
}

/// Refuses a personal node the data of other users.
pub(super) fn check_user(caller: Option<&LeafCert>, user: &str) -> Result<(), Status> {
    if let Some(leaf) = caller
        && !leaf.owners.is_empty()
        && !leaf.owners.iter().any(|owner| owner == user)
    {
        return Err(refusal(
            leaf,
            "an admin names a node's owners with `berth token create --owner`",
        ));
    }
    Ok(())
}

/// True if the caller may learn a cached item's hash, for which any holder serves it. A name of the form `KIND:HASH` has
/// it already, whereas anybody can name another user's private image in a registry.
pub(super) fn may_locate(caller: Option<&LeafCert>, item: &str) -> bool {
    caller.is_none_or(|leaf| leaf.owners.is_empty()) || item.matches(':').count() == 1
}

fn refusal(leaf: &LeafCert, hint: &str) -> Status {
    let message = format!("{} serves only {}", leaf.identity, leaf.owners.join(", "));
    to_status(&denied("NODE_OWNERS", message, hint))
}
