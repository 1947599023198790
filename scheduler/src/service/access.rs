//! Role-based access control, with one rule per gRPC method. A method without a rule is denied; a test checks that each
//! has one.

use std::sync::Arc;

use berth_tls::LeafCert;
use berth_types::{AccessRole, ApiError, CertIdentity, ErrorKind};

/// The credentials that a method requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AccessRule {
    /// No credentials. Used for joining the cluster.
    Anyone,
    /// A certificate of any role.
    Authenticated,
    /// One of these roles.
    Roles(&'static [AccessRole]),
    /// Any role that may view the cluster, and nodes, whose hooks call `squeue`, `sinfo` and `scontrol show`.
    ViewerOrNode,
}

const ADMIN: AccessRule = AccessRule::Roles(&[AccessRole::Admin]);
/// For calls that masters forward unchanged. The first master has already checked the caller.
const ADMIN_AND_MASTER: AccessRule = AccessRule::Roles(&[AccessRole::Admin, AccessRole::Master]);
const SUBMITTER: AccessRule = AccessRule::Roles(&[AccessRole::Admin, AccessRole::Submitter]);
const SUBMITTER_AND_MASTER: AccessRule =
    AccessRule::Roles(&[AccessRole::Admin, AccessRole::Submitter, AccessRole::Master]);
const VIEWER: AccessRule = AccessRule::Roles(AccessRole::READERS);
const BRIDGE: AccessRule = AccessRule::Roles(&[AccessRole::Admin, AccessRole::Bridge]);
const MASTER: AccessRule = AccessRule::Roles(&[AccessRole::Master]);
const NODE: AccessRule = AccessRule::Roles(&[AccessRole::Node]);
const NODE_AND_MASTER: AccessRule = AccessRule::Roles(&[AccessRole::Node, AccessRole::Master]);
const GATEWAY: AccessRule = AccessRule::Roles(&[AccessRole::Admin, AccessRole::Gateway]);

/// The rule for each method, by gRPC path.
pub(crate) const ACCESS_RULES: &[(&str, AccessRule)] = &[
    ("/berth.v1.Jobs/Submit", SUBMITTER),
    ("/berth.v1.Jobs/SubmitBatch", SUBMITTER),
    ("/berth.v1.Jobs/SubmitWorkflow", SUBMITTER),
    ("/berth.v1.Jobs/SubmitFile", SUBMITTER),
    ("/berth.v1.Jobs/Get", AccessRule::ViewerOrNode),
    ("/berth.v1.Jobs/List", AccessRule::ViewerOrNode),
    // The handlers restrict submitters to their own jobs.
    ("/berth.v1.Jobs/Cancel", SUBMITTER),
    ("/berth.v1.Jobs/Scale", SUBMITTER),
    ("/berth.v1.Jobs/Change", SUBMITTER),
    ("/berth.v1.Jobs/Requeue", SUBMITTER),
    ("/berth.v1.Jobs/Why", VIEWER),
    ("/berth.v1.Jobs/Watch", VIEWER),
    // Submitters are restricted to their own jobs. A job's output may be secret, so viewers cannot read it.
    ("/berth.v1.Jobs/Logs", SUBMITTER_AND_MASTER),
    ("/berth.v1.Jobs/Attach", SUBMITTER_AND_MASTER),
    ("/berth.v1.Jobs/GetLedger", VIEWER),
    // Submitters are restricted to their own secrets and uploads.
    ("/berth.v1.Secrets/Set", SUBMITTER),
    ("/berth.v1.Secrets/Delete", SUBMITTER),
    ("/berth.v1.Secrets/List", SUBMITTER),
    ("/berth.v1.Secrets/Reseal", ADMIN),
    ("/berth.v1.Supplies/MissingChunks", SUBMITTER_AND_MASTER),
    ("/berth.v1.Supplies/PutChunks", SUBMITTER_AND_MASTER),
    ("/berth.v1.Supplies/GetChunks", NODE_AND_MASTER),
    ("/berth.v1.Supplies/Locate", NODE),
    ("/berth.v1.Services/List", VIEWER),
    ("/berth.v1.Services/Route", GATEWAY),
    // Submitters are restricted to their own API keys.
    ("/berth.v1.Services/ChangeKey", SUBMITTER),
    ("/berth.v1.Services/UpdateKey", SUBMITTER),
    ("/berth.v1.Services/DeleteKey", SUBMITTER),
    ("/berth.v1.Services/ListKeys", SUBMITTER),
    // Submitters are restricted to their own subscriptions.
    ("/berth.v1.Messages/Subscribe", SUBMITTER),
    ("/berth.v1.Messages/GetSubscription", SUBMITTER),
    ("/berth.v1.Messages/Test", SUBMITTER),
    ("/berth.v1.Views/GetCaller", VIEWER),
    ("/berth.v1.Views/GetOverview", VIEWER),
    ("/berth.v1.Views/GetCurves", VIEWER),
    ("/berth.v1.Views/ListHoldings", VIEWER),
    ("/berth.v1.Pods/Submit", BRIDGE),
    ("/berth.v1.Pods/SubmitBatch", BRIDGE),
    ("/berth.v1.Pods/List", BRIDGE),
    ("/berth.v1.Pods/Report", BRIDGE),
    ("/berth.v1.Nodes/List", AccessRule::ViewerOrNode),
    ("/berth.v1.Nodes/Get", VIEWER),
    ("/berth.v1.Nodes/Drain", ADMIN),
    ("/berth.v1.Nodes/Undrain", ADMIN),
    ("/berth.v1.Nodes/Fence", ADMIN),
    ("/berth.v1.Nodes/Quarantine", ADMIN),
    ("/berth.v1.Nodes/Return", ADMIN),
    ("/berth.v1.Nodes/Reboot", ADMIN),
    ("/berth.v1.Nodes/Remove", ADMIN),
    ("/berth.v1.Nodes/ListPools", VIEWER),
    ("/berth.v1.Nodes/PausePool", ADMIN),
    ("/berth.v1.Nodes/ResumePool", ADMIN),
    ("/berth.v1.Queues/List", AccessRule::ViewerOrNode),
    ("/berth.v1.Queues/Set", ADMIN),
    ("/berth.v1.Queues/Delete", ADMIN),
    (
        "/berth.v1.Queues/ListReservations",
        AccessRule::ViewerOrNode,
    ),
    ("/berth.v1.Queues/SetReservation", ADMIN),
    ("/berth.v1.Queues/DeleteReservation", ADMIN),
    ("/berth.v1.Queues/GetConfig", VIEWER),
    ("/berth.v1.Queues/ApplyConfig", ADMIN),
    ("/berth.v1.Queues/ListTeams", VIEWER),
    ("/berth.v1.Queues/GetTeamUsage", VIEWER),
    ("/berth.v1.Policies/Get", VIEWER),
    ("/berth.v1.Policies/Change", ADMIN),
    ("/berth.v1.Policies/Explain", VIEWER),
    ("/berth.v1.Cluster/Status", VIEWER),
    ("/berth.v1.Cluster/Members", VIEWER),
    ("/berth.v1.Cluster/AddMaster", ADMIN),
    ("/berth.v1.Cluster/RemoveMaster", ADMIN),
    ("/berth.v1.Cluster/Snapshot", ADMIN_AND_MASTER),
    ("/berth.v1.Cluster/CheckProviders", ADMIN_AND_MASTER),
    ("/berth.v1.Cluster/Events", VIEWER),
    ("/berth.v1.Cluster/Report", VIEWER),
    // The handler checks that a node acts only as itself.
    ("/berth.v1.Agents/Session", NODE),
    // The handlers check that a master acts only as itself.
    ("/berth.v1.Peers/Stream", MASTER),
    ("/berth.v1.Peers/SnapshotInstall", MASTER),
    ("/berth.v1.Peers/FetchHistory", MASTER),
    ("/berth.v1.Security/Join", AccessRule::Anyone),
    // Masters are absent because they sign their own certificates.
    (
        "/berth.v1.Security/Renew",
        AccessRule::Roles(&[
            AccessRole::Admin,
            AccessRole::Submitter,
            AccessRole::Viewer,
            AccessRole::Node,
            AccessRole::Gateway,
            AccessRole::Page,
            AccessRole::Bridge,
        ]),
    ),
    ("/berth.v1.Security/CreateToken", ADMIN),
    ("/berth.v1.Security/ListCertificates", ADMIN),
    ("/berth.v1.Security/Revoke", ADMIN),
    ("/grpc.health.v1.Health/Check", AccessRule::Authenticated),
    ("/grpc.health.v1.Health/Watch", AccessRule::Authenticated),
    (
        "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
        AccessRule::Authenticated,
    ),
    (
        "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
        AccessRule::Authenticated,
    ),
];

type AccessResult = Result<(), ApiError>;

/// Checks that the holder of `leaf` may call the method at `path`. Here `None` is a caller without a certificate.
pub(super) fn check(path: &str, leaf: Option<&LeafCert>) -> AccessResult {
    let row = ACCESS_RULES.iter().find(|(method, _)| *method == path);
    let rule = row.map(|(_, rule)| *rule);
    if rule == Some(AccessRule::Anyone) {
        return Ok(());
    }
    let Some(LeafCert { identity, .. }) = leaf else {
        return Err(ApiError::new(
            ErrorKind::Unauthenticated,
            "NO_CERTIFICATE",
            "this cluster asks for a certificate and there was none",
            "join with `berth join --token TOKEN`, then name its directory with --tls-dir or BERTH_TLS_DIR; an admin makes the token",
        ));
    };
    let roles: &[AccessRole] = match rule {
        Some(AccessRule::Anyone | AccessRule::Authenticated) => return Ok(()),
        Some(AccessRule::ViewerOrNode) if identity.role == AccessRole::Node => return Ok(()),
        Some(AccessRule::ViewerOrNode) => AccessRole::READERS,
        Some(AccessRule::Roles(roles)) => roles,
        None => &[],
    };
    if roles.contains(&identity.role) {
        return Ok(());
    }

    let allowed = match roles {
        [] => "nobody".to_owned(),
        _ => Vec::from_iter(roles.iter().map(|role| role.as_str())).join(", "),
    };
    let message = format!("{identity} may not call {}", path.trim_start_matches('/'));
    Err(denied("ROLE", message, format!("it is for: {allowed}")))
}

/// Stands in for the certificate of a caller who was identified by other means.
pub(super) fn synthetic_leaf(identity: CertIdentity) -> Arc<LeafCert> {
    Arc::new(LeafCert {
        identity,
        serial: 0,
        not_before_ms: 0,
        not_after_ms: u64::MAX,
        job: None,
        owners: Vec::new(),
    })
}

pub(crate) fn denied(
    reason: &str,
    message: impl Into<String>,
    hint: impl Into<String>,
) -> ApiError {
    ApiError::new(ErrorKind::PermissionDenied, reason, message, hint)
}

/// The caller, identified by certificate or by the socket's peer credentials. `None` for a local admin, who may act as
/// anyone.
pub(crate) fn caller<T>(request: &tonic::Request<T>) -> Option<Arc<LeafCert>> {
    request.extensions().get().cloned()
}

/// Rejects a node or master that claims a name other than the one in its certificate.
pub(crate) fn check_identity(leaf: Option<&LeafCert>, name: &str) -> AccessResult {
    match leaf {
        Some(leaf) if leaf.identity.name != name => {
            let message = format!("{} may not act as `{name}`", leaf.identity);
            let hint = "give it the name in its certificate, or a certificate for its name";
            Err(denied("NAME", message, hint))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use prost::Message;
    use prost_types::FileDescriptorSet;

    use super::*;

    /// Every call that a master serves, from the descriptors of its services.
    fn served_methods() -> BTreeSet<String> {
        let sets = [
            berth_proto::DESCRIPTORS,
            tonic_health::pb::FILE_DESCRIPTOR_SET,
            tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
            tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET,
        ];
        let mut calls = BTreeSet::new();
        for set in sets {
            for file in FileDescriptorSet::decode(set).unwrap().file {
                // Masters serve neither: `Copies` runs between agents, and `Policy` belongs to the simulator.
                let not_served = ["Copies", "Policy"];
                let services = file.service.iter();
                for service in services.filter(|s| !not_served.contains(&s.name())) {
                    let prefix = format!("/{}.{}", file.package(), service.name());
                    for method in &service.method {
                        calls.insert(format!("{prefix}/{}", method.name()));
                    }
                }
            }
        }
        calls
    }

    #[test]
    fn every_method_has_exactly_one_rule() {
        let rows: BTreeSet<String> = ACCESS_RULES
            .iter()
            .map(|(path, _)| (*path).to_owned())
            .collect();
        assert_eq!(rows.len(), ACCESS_RULES.len(), "a call has two rows");
        assert_eq!(rows, served_methods());
    }

    #[test]
    fn method_without_a_rule_is_denied() {
        let leaf = synthetic_leaf(CertIdentity::new(AccessRole::Admin, "ada").unwrap());
        let refused = check("/berth.v1.Jobs/Frobnicate", Some(&leaf)).unwrap_err();
        assert_eq!(refused.kind, ErrorKind::PermissionDenied);
    }
}
