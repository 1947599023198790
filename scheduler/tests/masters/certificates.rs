//! Tests of joining, job ownership, and certificate renewal and revocation, over real TLS connections.

use std::path::PathBuf;

use berth_proto::v1;
use berth_proto::v1::agents_client::AgentsClient;
use berth_proto::v1::cluster_client::ClusterClient;
use berth_proto::v1::jobs_client::JobsClient;
use berth_proto::v1::security_client::SecurityClient;
use berth_tls::{
    CertAuthority, MasterDialler, NamePattern, TlsError, lifetime_ms, now_ms, renew_if_due,
};
use berth_types::{AccessRole, ErrorKind};
use tonic::transport::Channel;

use crate::support::agent::node;
use crate::support::tls::{TlsCluster, dialler};
use crate::support::{expect_error, job, ok, one_master, spec, submission, submit, with_deadline};

async fn create_token(
    security: &mut SecurityClient<Channel>,
    role: AccessRole,
    name: &str,
    uses: u32,
) -> String {
    let request = v1::CreateTokenRequest {
        role: v1::Role::from(role).into(),
        name: name.to_owned(),
        // 0 selects the default lifetime.
        lifetime_ms: 0,
        uses,
        owners: Vec::new(),
    };
    ok(security.create_token(request)).await.token
}

/// Signs a token for one use within a minute, without calling a master.
fn sign_token(authority: &CertAuthority, role: AccessRole, name: &str) -> String {
    let names = NamePattern::Exactly(name.into());
    let token = authority.issue_token(role, names, Vec::new(), 1, now_ms() + 60_000);
    token.unwrap()
}

fn reason(error: TlsError) -> String {
    match error {
        TlsError::Call(error) => error.reason,
        other => panic!("{other:?}"),
    }
}

/// Joins through the master at index `master`, and stores the certificate under `dir_name`. `name` may be empty if the
/// token admits only one.
async fn join(
    cluster: &TlsCluster,
    master: usize,
    token: &str,
    name: &str,
    dir_name: &str,
) -> Result<MasterDialler, TlsError> {
    let tls_dir = cluster.identity_dir(dir_name);
    let address = &cluster.masters[master].address;
    with_deadline(berth_tls::join(address, token, name, &tls_dir)).await?;
    Ok(dialler(&tls_dir))
}

#[tokio::test(flavor = "multi_thread")]
async fn token_admits_only_matching_names_up_to_its_use_count() {
    let cluster = TlsCluster::start(1).await;
    let mut security = SecurityClient::new(cluster.connect_as(AccessRole::Admin, "root"));
    let uses = 2;
    let token = create_token(&mut security, AccessRole::Node, "gpu-*", uses).await;
    let first = join(&cluster, 0, &token, "gpu-1", "gpu-1").await.unwrap();
    assert_eq!(first.leaf().unwrap().identity.to_string(), "node gpu-1");
    // A name that is taken is refused, without spending a use.
    let taken = join(&cluster, 0, &token, "gpu-1", "thief").await;
    assert_eq!(reason(taken.unwrap_err()), "IDENTITY_TAKEN");
    join(&cluster, 0, &token, "gpu-2", "gpu-2").await.unwrap();
    let third = join(&cluster, 0, &token, "gpu-3", "gpu-3").await;
    assert_eq!(reason(third.unwrap_err()), "TOKEN_USED");
    let other_name = join(&cluster, 0, &token, "cpu-1", "cpu-1").await;
    assert!(
        matches!(other_name, Err(TlsError::Token(_))),
        "{other_name:?}"
    );

    // An expired token.
    let expired = cluster.authority.issue_token(
        AccessRole::Node,
        NamePattern::Exactly("x".into()),
        Vec::new(),
        1,
        now_ms() - 1,
    );
    let expired = join(&cluster, 0, &expired.unwrap(), "", "x").await;
    assert_eq!(reason(expired.unwrap_err()), "TOKEN_INVALID");
    // Another cluster's token pins another CA, so it is never sent to this master.
    let other = CertAuthority::generate(now_ms()).unwrap();
    let foreign_token = sign_token(&other, AccessRole::Node, "x");
    let foreign = join(&cluster, 0, &foreign_token, "", "x").await;
    assert!(
        matches!(foreign, Err(TlsError::Connect { .. })),
        "{foreign:?}"
    );

    let listed = ok(security.list_certificates(v1::ListCertificatesRequest {})).await;
    let names = Vec::from_iter(listed.certificates.into_iter().map(|issued| issued.name));
    assert_eq!(names, ["gpu-1", "gpu-2"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn join_with_unusable_directory_does_not_consume_token() {
    let cluster = TlsCluster::start(1).await;
    let address = &cluster.masters[0].address;
    let token = |role, name: &str| sign_token(&cluster.authority, role, name);
    let node = token(AccessRole::Node, "n1");
    let master = token(AccessRole::Master, "2");
    cluster.issue(AccessRole::Submitter, "ada");
    let ada_dir = cluster.identity_dir("ada");
    let foreign_dir = cluster.identity_dir("other");
    let other = CertAuthority::generate(now_ms()).unwrap();
    other.save(&foreign_dir).unwrap();
    // Token, directory, and expected error.
    let cases = [
        (&node, &ada_dir, "holds the certificate of submitter ada"),
        (&node, &foreign_dir, "holds the key of another cluster"),
        (&master, &foreign_dir, "holds the key of another cluster"),
        // Not even root can create files in `/proc`.
        (&node, &PathBuf::from("/proc"), "cannot write into /proc"),
    ];
    for (token, tls_dir, expected) in cases {
        let refused = with_deadline(berth_tls::join(address, token, "", tls_dir)).await;
        let refused = refused.unwrap_err().to_string();
        assert!(refused.contains(expected), "{refused}");
        assert!(refused.contains(tls_dir.to_str().unwrap()), "{refused}");
    }

    // Both tokens are still valid. Joining again under the same name replaces the files.
    let joined = join(&cluster, 0, &node, "", "n1").await.unwrap();
    let before = joined.leaf().unwrap().serial;
    let again = token(AccessRole::Node, "n1");
    let joined = join(&cluster, 0, &again, "", "n1").await.unwrap();
    assert!(joined.leaf().unwrap().serial > before);

    // A master's files may share a directory with a node's.
    let node_dir = cluster.identity_dir("n1");
    for token in [master, token(AccessRole::Master, "2")] {
        let joined = with_deadline(berth_tls::join(address, &token, "", &node_dir)).await;
        assert_eq!(joined.unwrap().identity.to_string(), "master 2");
        CertAuthority::load(&node_dir).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn job_is_owned_by_the_certificate_holder() {
    let cluster = TlsCluster::start(1).await;
    let jobs = |name| JobsClient::new(cluster.connect_as(AccessRole::Submitter, name));
    let mut ada = jobs("ada");
    let mut bob = jobs("bob");
    // The user in the spec is ignored.
    let mut claimed = spec("mine", 0);
    claimed.user = "bob".into();
    let id = submit(&mut ada, 1, &claimed).await;
    assert_eq!(job(&mut bob, id).await.spec.user, "ada");

    // Another submitter can neither cancel the job nor read its output.
    let cancel = |user: &str| v1::CancelJobRequest {
        job: id,
        user: user.to_owned(),
    };
    let refused = expect_error(bob.cancel(cancel("ada"))).await;
    assert_eq!(refused.kind, ErrorKind::PermissionDenied);
    assert_eq!(refused.reason, "NOT_OWNER");
    assert_eq!(
        refused.message,
        format!("job {id} is ada's: bob may not cancel it")
    );
    assert_eq!(refused.hint, "ask ada or an admin");
    let logs = v1::LogsRequest {
        job: id,
        ..Default::default()
    };
    let refused = expect_error(bob.logs(logs)).await;
    assert_eq!(refused.reason, "NOT_OWNER");
    // The owner passes the access check, but the job has no output yet.
    let refused = expect_error(ada.logs(logs)).await;
    assert_eq!(refused.reason, "NOT_STARTED");
    ok(ada.cancel(cancel("ada"))).await;

    // An admin may cancel anyone's job.
    let id = submit(&mut ada, 2, &spec("again", 0)).await;
    let mut admin = JobsClient::new(cluster.connect_as(AccessRole::Admin, "root"));
    let cancel = v1::CancelJobRequest {
        job: id,
        user: String::new(),
    };
    ok(admin.cancel(cancel)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_cannot_register_under_another_name() {
    let cluster = TlsCluster::start(1).await;
    let channel = cluster.connect_as(AccessRole::Node, "n1");
    let registration = |name: &str| {
        let register = v1::Register {
            spec: Some((&node(name, 0)).into()),
            incarnation: 1,
            ..Default::default()
        };
        let kind = Some(v1::agent_message::Kind::Register(register));
        futures_util::stream::iter([v1::AgentMessage { kind }])
    };
    let mut agent = AgentsClient::new(channel);
    let refused = expect_error(agent.session(registration("n2"))).await;
    assert_eq!(refused.kind, ErrorKind::PermissionDenied);
    assert_eq!(refused.reason, "NAME");
    with_deadline(agent.session(registration("n1")))
        .await
        .expect("a node may register under its own name");
}

#[tokio::test(flavor = "multi_thread")]
async fn revocation_closes_connections_on_every_master() {
    let mut cluster = TlsCluster::start(3).await;
    let mut security = SecurityClient::new(cluster.connect_as(AccessRole::Admin, "root"));
    let token = create_token(&mut security, AccessRole::Viewer, "vic", 1).await;
    let vic = join(&cluster, 1, &token, "", "vic").await.unwrap();
    let mut watches = Vec::new();
    for master in 0..3 {
        let mut jobs = JobsClient::new(cluster.channel(&vic, master));
        watches.push(ok(jobs.watch(v1::WatchRequest::default())).await);
    }

    let request = v1::RevokeRequest {
        role: v1::Role::Viewer.into(),
        name: "vic".into(),
    };
    ok(security.revoke(request)).await;
    for (master, watch) in watches.iter_mut().enumerate() {
        // Drain the remaining events until the stream closes.
        with_deadline(async { while let Ok(Some(_)) = watch.message().await {} }).await;
        let mut client = ClusterClient::new(cluster.channel(&vic, master));
        let refused = expect_error(client.status(v1::StatusRequest {})).await;
        assert_eq!(refused.kind, ErrorKind::Unauthenticated);
        assert_eq!(refused.reason, "CERTIFICATE_REVOKED");
    }
    let renewal = berth_tls::renew(&vic, &cluster.masters[0].address).await;
    assert_eq!(reason(renewal.unwrap_err()), "CERTIFICATE_REVOKED");

    // A new token lets the same name in again, also while a master is away.
    with_deadline(cluster.masters.remove(2).stop()).await;
    let vic = with_deadline(async {
        loop {
            // Use a new token each time, since a join whose reply was lost consumes it.
            let token = sign_token(&cluster.authority, AccessRole::Viewer, "vic");
            match join(&cluster, 0, &token, "", "vic").await {
                Ok(vic) => break vic,
                // The cluster may be choosing another leader.
                Err(TlsError::Call(e)) if e.kind == ErrorKind::Unavailable => {}
                Err(other) => panic!("{other:?}"),
            }
        }
    })
    .await;
    let mut client = ClusterClient::new(cluster.channel(&vic, 1));
    ok(client.status(v1::StatusRequest {})).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn renewal_happens_when_due_and_keeps_streams_open() {
    let cluster = TlsCluster::start(1).await;
    let lifetime = lifetime_ms(AccessRole::Viewer);
    let address = &cluster.masters[0].address;
    let aged = |name: &str, age_ms: u64| {
        cluster.issue_at(AccessRole::Viewer, name, now_ms() - age_ms, lifetime)
    };
    // Renewal is due after two thirds of the lifetime.
    let young = aged("young", lifetime / 2);
    assert!(!with_deadline(renew_if_due(&young, address)).await.unwrap());

    let old = aged("old", lifetime / 3 * 2);
    let before = old.leaf().unwrap();
    let mut jobs = JobsClient::new(cluster.channel(&old, 0));
    let mut watch = ok(jobs.watch(v1::WatchRequest::default())).await;
    assert!(with_deadline(renew_if_due(&old, address)).await.unwrap());
    let after = old.leaf().unwrap();
    assert_eq!(after.identity, before.identity);
    assert!(after.serial > before.serial && after.not_after_ms > before.not_after_ms);

    // The stream opened before the renewal still receives events.
    let mut admin = JobsClient::new(cluster.connect_as(AccessRole::Admin, "root"));
    submit(&mut admin, 1, &spec("news", 0)).await;
    assert!(with_deadline(watch.message()).await.unwrap().is_some());
    let mut again = JobsClient::new(cluster.channel(&old, 0));
    ok(again.list(v1::ListJobsRequest::default())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn certificate_expiry_closes_connections() {
    let cluster = TlsCluster::start(1).await;
    let short_lived = cluster.issue_at(AccessRole::Viewer, "brief", now_ms(), 3_000);
    let mut jobs = JobsClient::new(cluster.channel(&short_lived, 0));
    let mut watch = ok(jobs.watch(v1::WatchRequest::default())).await;
    // Events arrive until the certificate expires.
    while let Ok(event) = with_deadline(watch.message()).await {
        assert!(event.is_some(), "the connection ends with an error");
    }
    let refused = expect_error(jobs.list(v1::ListJobsRequest::default())).await;
    // In the second of expiry the call is rejected. After that, the connection itself is.
    let expected = [ErrorKind::Unauthenticated, ErrorKind::Unavailable];
    assert!(expected.contains(&refused.kind), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn plaintext_and_foreign_clients_are_rejected() {
    let cluster = TlsCluster::start(1).await;
    let address = &cluster.masters[0].address;
    // The connection breaks without a response, which tonic reports as either of these.
    let transport_errors = [ErrorKind::Unavailable, ErrorKind::Internal];
    let mut plain = ClusterClient::new(berth_proto::connect(address).unwrap());
    let refused = expect_error(plain.status(v1::StatusRequest {})).await;
    assert!(transport_errors.contains(&refused.kind), "{refused:?}");
    // An admin of another cluster.
    let other = TlsCluster::start(1).await;
    let stranger = other.issue(AccessRole::Admin, "root");
    let mut client = ClusterClient::new(cluster.channel(&stranger, 0));
    let refused = expect_error(client.status(v1::StatusRequest {})).await;
    assert!(transport_errors.contains(&refused.kind), "{refused:?}");
    // A node's certificate belongs to the cluster, but its role may not submit jobs.
    let request = submission(1, &spec("x", 0));
    let mut jobs = JobsClient::new(cluster.connect_as(AccessRole::Node, "n1"));
    let refused = expect_error(jobs.submit(request)).await;
    assert_eq!(refused.reason, "ROLE");
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_without_a_ca_suggests_berth_init() {
    let (_dir, master) = one_master().await;
    let mut security = SecurityClient::new(master.channel());
    let refused = expect_error(security.list_certificates(v1::ListCertificatesRequest {})).await;
    assert_eq!(refused.kind, ErrorKind::FailedPrecondition);
    assert_eq!(refused.reason, "NO_AUTHORITY");
    assert!(refused.hint.contains("berth init"));
}

#[tokio::test(flavor = "multi_thread")]
async fn outlines_hide_private_settings_from_every_caller() {
    let cluster = TlsCluster::start(1).await;
    let client = |role, name: &str| JobsClient::new(cluster.connect_as(role, name));
    let mut owner = client(AccessRole::Submitter, "ada");
    submit(&mut owner, 1, &spec("own", 0)).await;
    let admin = client(AccessRole::Admin, "root");
    let other = client(AccessRole::Submitter, "bob");
    for (mut jobs, may_see) in [(owner, true), (admin, true), (other, false)] {
        for outlines in [false, true] {
            let request = v1::ListJobsRequest {
                outlines,
                ..Default::default()
            };
            let page = ok(jobs.list(request)).await;
            let listed = page.jobs[0].spec.as_ref().unwrap();
            assert_eq!(listed.name, "own");
            assert_eq!(listed.groups[0].command.is_empty(), outlines || !may_see);
        }
    }
}
