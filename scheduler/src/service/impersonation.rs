//! Calls that the web UI makes for a signed-in user, or an admin for the owner of a job. They have that person's name and role.

use std::sync::Arc;

use berth_api::{Request, Response};
use berth_tls::Leaf;
use berth_types::{ApiError, Identity, Role};

use super::access::denied;
use crate::shared::Shared;

/// What a page needs. It can make no certificate, read no secret and submit no job.
const CALLS: [&str; 21] = [
    "Jobs/Get",
    "Jobs/List",
    "Jobs/Why",
    "Jobs/GetLedger",
    "Jobs/Logs",
    "Jobs/Attach",
    "Jobs/Cancel",
    "Jobs/Scale",
    "Jobs/Change",
    "Services/List",
    "Nodes/Get",
    "Nodes/Drain",
    "Nodes/Undrain",
    "Policies/Get",
    "Policies/Change",
    "Policies/Explain",
    "Cluster/Events",
    "Cluster/Report",
    "Cluster/Snapshot",
    "Views/GetCaller",
    "Views/GetCurves",
];

/// What an admin needs to resubmit another user's job. It is no new right: admins can issue a certificate of any name.
const ADMIN_CALLS: [&str; 2] = ["Jobs/Submit", "Cluster/Status"];

fn leaf(identity: Identity) -> Arc<Leaf> {
    Arc::new(Leaf {
        identity,
        serial: 0,
        from_ms: 0,
        until_ms: u64::MAX,
        job: None,
    })
}

/// Fails unless this certificate may make this call for another person.
fn check_call(page: Option<&Leaf>, path: &str) -> Result<(), ApiError> {
    let call = path.strip_prefix("/berth.v1.").unwrap_or_default();
    let is_admin = |leaf: &Leaf| leaf.identity.role == Role::Admin && leaf.job.is_none();
    let resubmits = page.is_some_and(is_admin) && ADMIN_CALLS.contains(&call);
    if let Some(other) = page.filter(|leaf| leaf.identity.role != Role::Page && !resubmits) {
        let hint = "join with a token of `berth token create --role page`";
        return Err(denied(
            "ROLE",
            format!("{} may not call for others", other.identity),
            hint,
        ));
    }
    if !resubmits && !CALLS.contains(&call) {
        return Err(denied(
            "ROLE",
            format!("{path} cannot be called for others"),
            "use `berth`",
        ));
    }
    Ok(())
}

/// The person of this name. `page` is `None` for an admin of this host, whose people have the roles of its accounts.
pub(super) async fn person(
    shared: &Shared,
    page: Option<&Leaf>,
    name: &str,
    path: &str,
) -> Result<Arc<Leaf>, ApiError> {
    check_call(page, path)?;
    let hint = "have the proxy send another name, with `berth ui --user-header`";
    let mut identity =
        Identity::new(Role::Submitter, name).map_err(|what| denied("NAME", what, hint))?;
    let unknown = |hint: String| {
        denied(
            "UNKNOWN_PERSON",
            format!("{name} has no role in this cluster"),
            hint,
        )
    };
    if page.is_none() {
        let people = &shared.people;
        if people
            .admins
            .iter()
            .any(|admin| admin == name || admin == "*")
        {
            identity.role = Role::Admin;
        } else if (people.users.as_ref()).is_some_and(|users| !users.contains(&identity.name)) {
            return Err(unknown(
                "an admin adds the name to `users` of the master's configuration".to_owned(),
            ));
        }
        return Ok(leaf(identity));
    }
    let known = match shared
        .call(Request::FindPerson {
            name: identity.name,
        })
        .await?
    {
        Response::Certificates(known) => known,
        Response::Error(error) => return Err(error),
        _ => Vec::new(),
    };
    match known.iter().find(|one| !one.revoked) {
        Some(good) => Ok(leaf(good.identity.clone())),
        None if known.is_empty() => Err(unknown(format!(
            "an admin runs `berth token create --role submitter --name {name}`, and you `berth join` with it"
        ))),
        None => Err(denied(
            "CERTIFICATE_REVOKED",
            format!("the certificate of {name} is revoked"),
            "join again with a new token from an admin",
        )),
    }
}
