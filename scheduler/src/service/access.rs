//! Who may call what. One row per call; a call without a row is refused, and a test holds that there is none.

use std::sync::Arc;

use berth_tls::Leaf;
use berth_types::{ApiError, ErrorKind, Role};

/// What a call asks of its caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    /// Nothing: joining.
    Anyone,
    /// A certificate of any role.
    Certified,
    /// One of these roles.
    Roles(&'static [Role]),
    /// Whoever may see the cluster, and a node: its hooks call `squeue`, `sinfo` and `scontrol show`.
    ViewerOrNode,
}

const ADMIN: Access = Access::Roles(&[Role::Admin]);
/// Masters pass these on as they are; the first one has looked at who calls.
const ADMIN_AND_MASTER: Access = Access::Roles(&[Role::Admin, Role::Master]);
const SUBMITTER: Access = Access::Roles(&[Role::Admin, Role::Submitter]);
const SUBMITTER_AND_MASTER: Access = Access::Roles(&[Role::Admin, Role::Submitter, Role::Master]);
const VIEWER: Access = Access::Roles(Role::MAY_SEE);
const BRIDGE: Access = Access::Roles(&[Role::Admin, Role::Bridge]);
const MASTER: Access = Access::Roles(&[Role::Master]);

/// Every call, by its path.
pub(crate) const ACCESS: &[(&str, Access)] = &[
    ("/berth.v1.Jobs/Submit", SUBMITTER),
    ("/berth.v1.Jobs/SubmitWorkflow", SUBMITTER),
    ("/berth.v1.Jobs/Get", Access::ViewerOrNode),
    ("/berth.v1.Jobs/List", Access::ViewerOrNode),
    // Submitters: their own jobs, which the call itself checks.
    ("/berth.v1.Jobs/Cancel", SUBMITTER),
    ("/berth.v1.Jobs/Scale", SUBMITTER),
    ("/berth.v1.Jobs/Change", SUBMITTER),
    ("/berth.v1.Jobs/Why", VIEWER),
    ("/berth.v1.Jobs/Watch", VIEWER),
    // Submitters: their own jobs. What a job prints may be secret, so viewers do not see it.
    ("/berth.v1.Jobs/Logs", SUBMITTER_AND_MASTER),
    ("/berth.v1.Jobs/Attach", SUBMITTER_AND_MASTER),
    ("/berth.v1.Jobs/GetLedger", VIEWER),
    // Submitters: their own.
    ("/berth.v1.Secrets/Set", SUBMITTER),
    ("/berth.v1.Secrets/Delete", SUBMITTER),
    ("/berth.v1.Secrets/List", SUBMITTER),
    ("/berth.v1.Secrets/Reseal", ADMIN),
    ("/berth.v1.Supplies/MissingChunks", SUBMITTER_AND_MASTER),
    ("/berth.v1.Supplies/PutChunks", SUBMITTER_AND_MASTER),
    (
        "/berth.v1.Supplies/GetChunks",
        Access::Roles(&[Role::Node, Role::Master]),
    ),
    ("/berth.v1.Supplies/Locate", Access::Roles(&[Role::Node])),
    ("/berth.v1.Services/List", VIEWER),
    (
        "/berth.v1.Services/Route",
        Access::Roles(&[Role::Admin, Role::Gateway]),
    ),
    // Submitters: their own.
    ("/berth.v1.Services/ChangeKey", SUBMITTER),
    ("/berth.v1.Services/UpdateKey", SUBMITTER),
    ("/berth.v1.Services/DeleteKey", SUBMITTER),
    ("/berth.v1.Services/ListKeys", SUBMITTER),
    // Submitters: their own.
    ("/berth.v1.Messages/Subscribe", SUBMITTER),
    ("/berth.v1.Messages/GetSubscription", SUBMITTER),
    ("/berth.v1.Messages/Test", SUBMITTER),
    ("/berth.v1.Views/GetCaller", VIEWER),
    ("/berth.v1.Views/GetOverview", VIEWER),
    ("/berth.v1.Views/GetCurves", VIEWER),
    ("/berth.v1.Views/ListHoldings", VIEWER),
    ("/berth.v1.Pods/Submit", BRIDGE),
    ("/berth.v1.Pods/List", BRIDGE),
    ("/berth.v1.Pods/Report", BRIDGE),
    ("/berth.v1.Nodes/List", Access::ViewerOrNode),
    ("/berth.v1.Nodes/Get", VIEWER),
    ("/berth.v1.Nodes/Drain", ADMIN),
    ("/berth.v1.Nodes/Undrain", ADMIN),
    ("/berth.v1.Nodes/Fence", ADMIN),
    ("/berth.v1.Nodes/Quarantine", ADMIN),
    ("/berth.v1.Nodes/Return", ADMIN),
    ("/berth.v1.Nodes/Reboot", ADMIN),
    ("/berth.v1.Nodes/Remove", ADMIN),
    ("/berth.v1.Queues/List", Access::ViewerOrNode),
    ("/berth.v1.Queues/Set", ADMIN),
    ("/berth.v1.Queues/Delete", ADMIN),
    ("/berth.v1.Queues/ListReservations", Access::ViewerOrNode),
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
    ("/berth.v1.Cluster/Events", VIEWER),
    ("/berth.v1.Cluster/Report", VIEWER),
    // A node speaks for itself alone, which the call itself checks.
    ("/berth.v1.Agents/Session", Access::Roles(&[Role::Node])),
    // A master speaks for itself alone, which the call itself checks.
    ("/berth.v1.Peers/Stream", MASTER),
    ("/berth.v1.Peers/SnapshotInstall", MASTER),
    ("/berth.v1.Peers/FetchHistory", MASTER),
    ("/berth.v1.Security/Join", Access::Anyone),
    // Masters sign their own.
    (
        "/berth.v1.Security/Renew",
        Access::Roles(&[
            Role::Admin,
            Role::Submitter,
            Role::Viewer,
            Role::Node,
            Role::Gateway,
            Role::Page,
            Role::Bridge,
        ]),
    ),
    ("/berth.v1.Security/CreateToken", ADMIN),
    ("/berth.v1.Security/ListCertificates", ADMIN),
    ("/berth.v1.Security/Revoke", ADMIN),
    ("/grpc.health.v1.Health/Check", Access::Certified),
    ("/grpc.health.v1.Health/Watch", Access::Certified),
    (
        "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
        Access::Certified,
    ),
    (
        "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
        Access::Certified,
    ),
];

type Guarded = Result<(), ApiError>;

pub(super) fn check(path: &str, leaf: Option<&Leaf>) -> Guarded {
    let row = ACCESS.iter().find(|(call, _)| *call == path);
    let access = row.map(|(_, access)| match access {
        Access::ViewerOrNode if leaf.is_some_and(|leaf| leaf.identity.role == Role::Node) => {
            Access::Certified
        }
        Access::ViewerOrNode => VIEWER,
        other => *other,
    });
    match (access, leaf) {
        (Some(Access::Anyone), _) | (Some(Access::Certified), Some(_)) => Ok(()),
        (Some(Access::Roles(roles)), Some(leaf)) if roles.contains(&leaf.identity.role) => Ok(()),
        (_, None) => Err(ApiError::new(
            ErrorKind::Unauthenticated,
            "NO_CERTIFICATE",
            "this cluster asks for a certificate and there was none",
            "join with `berth join --token TOKEN`, then name its directory with --tls-dir or BERTH_TLS_DIR; an admin makes the token",
        )),
        (access, Some(leaf)) => {
            let call = path.trim_start_matches('/');
            let who = match access {
                Some(Access::Roles(roles)) => {
                    let roles: Vec<&str> = roles.iter().map(|r| r.as_str()).collect();
                    roles.join(", ")
                }
                _ => "nobody".to_owned(),
            };
            let message = format!("{} may not call {call}", leaf.identity);
            let hint = format!("it is for: {who}");
            Err(denied("ROLE", message, hint))
        }
    }
}

/// An error for who may not do this.
pub(crate) fn denied(
    reason: &str,
    message: impl Into<String>,
    hint: impl Into<String>,
) -> ApiError {
    ApiError::new(ErrorKind::PermissionDenied, reason, message, hint)
}

/// Who calls, by certificate or by the kernel's word; `None` for an admin of this host, who may speak for anybody.
pub(crate) fn caller<T>(request: &tonic::Request<T>) -> Option<Arc<Leaf>> {
    request.extensions().get().cloned()
}

/// Refuses a node or a master that says that it is another one.
pub(crate) fn speaks_for(leaf: Option<&Leaf>, name: &str) -> Guarded {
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
    fn calls() -> BTreeSet<String> {
        let sets = [
            berth_proto::DESCRIPTORS,
            tonic_health::pb::FILE_DESCRIPTOR_SET,
            tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
            tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET,
        ];
        let mut calls = BTreeSet::new();
        for set in sets {
            for file in FileDescriptorSet::decode(set).unwrap().file {
                // Agents serve copies of checkpoints, to each other; the simulator serves policies.
                let elsewhere = ["Copies", "Policy"];
                let services = file.service.iter();
                for service in services.filter(|s| !elsewhere.contains(&s.name())) {
                    for method in &service.method {
                        calls.insert(format!(
                            "/{}.{}/{}",
                            file.package(),
                            service.name(),
                            method.name()
                        ));
                    }
                }
            }
        }
        calls
    }

    #[test]
    fn every_call_has_one_row_and_every_row_a_call() {
        let rows: BTreeSet<String> = ACCESS.iter().map(|(path, _)| (*path).to_owned()).collect();
        assert_eq!(rows.len(), ACCESS.len(), "a call has two rows");
        assert_eq!(rows, calls());
    }

    #[test]
    fn what_has_no_row_is_refused() {
        let leaf = Leaf {
            identity: berth_types::Identity::new(Role::Admin, "ada").unwrap(),
            serial: 1,
            from_ms: 0,
            until_ms: u64::MAX,
            job: None,
        };
        let refused = check("/berth.v1.Jobs/Frobnicate", Some(&leaf)).unwrap_err();
        assert_eq!(refused.kind, ErrorKind::PermissionDenied);
    }
}
