//! Tests of joining, job ownership, and certificate renewal and revocation, over real TLS connections.

use crate::support::tls::{TlsCluster, dialler};
use crate::support::{expect_error, job, ok, spec, submission, submit, with_deadline};
use berth_proto::v1;
use berth_proto::v1::agents_client::AgentsClient;
use berth_proto::v1::cluster_client::ClusterClient;
use berth_proto::v1::jobs_client::JobsClient;
use berth_proto::v1::security_client::SecurityClient;
use berth_tls::{Dialler, NamePattern, TlsError, lifetime_ms, now_ms};
use berth_types::{AccessRole, ErrorKind};
use tonic::transport::Channel;

async fn create_token(
    security: &mut SecurityClient<Channel>,
    role: AccessRole,
    name: &str,
    uses: u32,
) -> String {
    let request = v1::CreateTokenRequest {
        role: v1::Role::from(role).into(),
        name: name.to_owned(),
        lifetime_ms: 0,
        uses,
    };
    ok(security.create_token(request)).await.token
}

fn reason(error: TlsError) -> String {
    match error {
        TlsError::Call(error) => error.reason,
        other => panic!("{other:?}"),
    }
}

/// Joins through the master at index `master`, and stores the certificate under `dir_name`.
async fn join(
    cluster: &TlsCluster,
    master: usize,
    token: &str,
    name: &str,
    dir_name: &str,
) -> Result<Dialler, TlsError> {
    let tls_dir = cluster.identity_dir(dir_name);
    berth_tls::join(&cluster.masters[master].address, token, name, &tls_dir).await?;
    Ok(dialler(&tls_dir))
}

fn security(cluster: &TlsCluster, dialler: &Dialler) -> SecurityClient<Channel> {
    SecurityClient::new(cluster.channel(dialler, 0))
}

#[tokio::test(flavor = "multi_thread")]
async fn token_admits_only_matching_names_up_to_its_use_count() {
    let cluster = with_deadline(TlsCluster::start(1)).await;
    let admin = cluster.issue(AccessRole::Admin, "root");
    let mut security = security(&cluster, &admin);
    let token = create_token(&mut security, AccessRole::Node, "gpu-*", 2).await;
    let first = with_deadline(join(&cluster, 0, &token, "gpu-1", "gpu-1"))
        .await
        .unwrap();
    assert_eq!(
        first.leaf().map(|leaf| leaf.identity.to_string()),
        Some("node gpu-1".into())
    );
    let taken = with_deadline(join(&cluster, 0, &token, "gpu-1", "thief")).await;
    assert_eq!(reason(taken.unwrap_err()), "IDENTITY_TAKEN");
    with_deadline(join(&cluster, 0, &token, "gpu-2", "gpu-2"))
        .await
        .unwrap();
    let third = with_deadline(join(&cluster, 0, &token, "gpu-3", "gpu-3")).await;
    assert_eq!(reason(third.unwrap_err()), "TOKEN_USED");
    let other_name = with_deadline(join(&cluster, 0, &token, "cpu-1", "cpu-1")).await;
    assert!(
        matches!(other_name, Err(TlsError::Token(_))),
        "{other_name:?}"
    );

    let expired = cluster.authority.issue_token(
        AccessRole::Node,
        NamePattern::Exactly("x".into()),
        1,
        now_ms() - 1,
    );
    let expired = with_deadline(join(&cluster, 0, &expired.unwrap(), "", "x")).await;
    assert_eq!(reason(expired.unwrap_err()), "TOKEN_INVALID");
    // Another cluster's token pins another CA, so it is never sent to this master.
    let other = berth_tls::CertAuthority::generate(now_ms()).unwrap();
    let foreign = other.issue_token(
        AccessRole::Node,
        NamePattern::Exactly("x".into()),
        1,
        now_ms() + 60_000,
    );
    let foreign = with_deadline(join(&cluster, 0, &foreign.unwrap(), "", "x")).await;
    assert!(
        matches!(foreign, Err(TlsError::Connect { .. })),
        "{foreign:?}"
    );

    let listed = ok(security.list_certificates(v1::ListCertificatesRequest {})).await;
    let names: Vec<&str> = listed
        .certificates
        .iter()
        .map(|c| c.name.as_str())
        .collect();
    assert_eq!(names, ["gpu-1", "gpu-2"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn join_with_unusable_directory_does_not_consume_token() {
    let cluster = with_deadline(TlsCluster::start(1)).await;
    let address = &cluster.masters[0].address;
    let token = |role, name: &str| {
        let names = NamePattern::Exactly(name.into());
        let token = cluster
            .authority
            .issue_token(role, names, 1, now_ms() + 60_000);
        token.unwrap()
    };
    let node = token(AccessRole::Node, "n1");
    let master = token(AccessRole::Master, "2");
    cluster.issue(AccessRole::Submitter, "ada");
    let other = berth_tls::CertAuthority::generate(now_ms()).unwrap();
    other.save(&cluster.identity_dir("other")).unwrap();
    let cases = [
        (
            &node,
            cluster.identity_dir("ada"),
            "holds the certificate of submitter ada",
        ),
        (
            &node,
            cluster.identity_dir("other"),
            "holds the key of another cluster",
        ),
        (
            &master,
            cluster.identity_dir("other"),
            "holds the key of another cluster",
        ),
        // Not even root can create files in `/proc`.
        (&node, "/proc".into(), "cannot write into /proc"),
    ];
    for (token, tls_dir, expected) in cases {
        let refused = with_deadline(berth_tls::join(address, token, "", &tls_dir)).await;
        let refused = refused.unwrap_err().to_string();
        assert!(refused.contains(expected), "{refused}");
        assert!(refused.contains(tls_dir.to_str().unwrap()), "{refused}");
    }
    // Both tokens are still valid. Joining again under the same name replaces the files.
    let joined = with_deadline(join(&cluster, 0, &node, "", "n1"))
        .await
        .unwrap();
    let before = joined.leaf().unwrap().serial;
    let again = token(AccessRole::Node, "n1");
    let joined = with_deadline(join(&cluster, 0, &again, "", "n1"))
        .await
        .unwrap();
    assert!(joined.leaf().unwrap().serial > before);
    // A master's files may share a directory with a node's.
    for token in [master, token(AccessRole::Master, "2")] {
        let joined = with_deadline(berth_tls::join(
            address,
            &token,
            "",
            &cluster.identity_dir("n1"),
        ))
        .await;
        assert_eq!(joined.unwrap().identity.to_string(), "master 2");
        berth_tls::CertAuthority::load(&cluster.identity_dir("n1")).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn job_is_owned_by_the_certificate_holder() {
    let cluster = with_deadline(TlsCluster::start(1)).await;
    let jobs =
        |name| JobsClient::new(cluster.channel(&cluster.issue(AccessRole::Submitter, name), 0));
    let mut ada = jobs("ada");
    let mut bob = jobs("bob");
    let mut claimed = spec("mine", 0);
    claimed.user = "bob".into();
    let id = with_deadline(submit(&mut ada, 1, &claimed)).await;
    assert_eq!(job(&mut bob, id).await.spec.user, "ada");
    let cancel = |user: &str| v1::CancelJobRequest {
        job: id,
        user: user.to_owned(),
    };
    let refused = expect_error(with_deadline(bob.cancel(cancel("ada"))).await);
    assert_eq!(
        (refused.kind, refused.reason.as_str()),
        (ErrorKind::PermissionDenied, "NOT_OWNER")
    );
    assert_eq!(
        refused.message,
        format!("job {id} is ada's: bob may not cancel it")
    );
    assert_eq!(refused.hint, "ask ada or an admin");
    let logs = v1::LogsRequest {
        job: id,
        ..Default::default()
    };
    assert_eq!(
        expect_error(with_deadline(bob.logs(logs)).await).reason,
        "NOT_OWNER"
    );
    // The owner passes the access check, but the job has no output yet.
    assert_eq!(
        expect_error(with_deadline(ada.logs(logs)).await).reason,
        "NOT_STARTED"
    );
    with_deadline(ok(ada.cancel(cancel("ada")))).await;
    let id = with_deadline(submit(&mut ada, 2, &spec("again", 0))).await;
    let mut admin = JobsClient::new(cluster.channel(&cluster.issue(AccessRole::Admin, "root"), 0));
    let cancel = v1::CancelJobRequest {
        job: id,
        user: String::new(),
    };
    with_deadline(ok(admin.cancel(cancel))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_cannot_register_under_another_name() {
    let cluster = with_deadline(TlsCluster::start(1)).await;
    let channel = cluster.channel(&cluster.issue(AccessRole::Node, "n1"), 0);
    let registration = |name: &str| {
        let spec = berth_types::NodeSpec {
            name: name.to_owned(),
            ..crate::support::agent::node("n1", 0)
        };
        let register = v1::Register {
            spec: Some((&spec).into()),
            incarnation: 1,
            ..Default::default()
        };
        let kind = Some(v1::agent_message::Kind::Register(register));
        futures_util::stream::iter([v1::AgentMessage { kind }])
    };
    let mut agent = AgentsClient::new(channel);
    let refused = expect_error(with_deadline(agent.session(registration("n2"))).await);
    assert_eq!(
        (refused.kind, refused.reason.as_str()),
        (ErrorKind::PermissionDenied, "NAME")
    );
    with_deadline(agent.session(registration("n1")))
        .await
        .expect("its own name");
}

#[tokio::test(flavor = "multi_thread")]
async fn revocation_closes_connections_on_every_master() {
    let cluster = with_deadline(TlsCluster::start(3)).await;
    let admin = cluster.issue(AccessRole::Admin, "root");
    let mut security = security(&cluster, &admin);
    let token = create_token(&mut security, AccessRole::Viewer, "vic", 1).await;
    let vic = with_deadline(join(&cluster, 1, &token, "", "vic"))
        .await
        .unwrap();
    let mut watches = Vec::new();
    for master in 0..3 {
        let mut jobs = JobsClient::new(cluster.channel(&vic, master));
        watches.push(with_deadline(ok(jobs.watch(v1::WatchRequest::default()))).await);
    }
    let request = v1::RevokeRequest {
        role: v1::Role::Viewer.into(),
        name: "vic".into(),
    };
    with_deadline(ok(security.revoke(request.clone()))).await;
    for (master, watch) in watches.iter_mut().enumerate() {
        // Drain the remaining events until the stream closes.
        with_deadline(async { while let Ok(Some(_)) = watch.message().await {} }).await;
        let mut client = ClusterClient::new(cluster.channel(&vic, master));
        let refused = expect_error(with_deadline(client.status(v1::StatusRequest {})).await);
        assert_eq!(
            (refused.kind, refused.reason.as_str()),
            (ErrorKind::Unauthenticated, "CERTIFICATE_REVOKED")
        );
    }
    let renewal = berth_tls::renew(&vic, &cluster.masters[0].address).await;
    assert_eq!(reason(renewal.unwrap_err()), "CERTIFICATE_REVOKED");
    // A new token lets the same name in again, also while a master is away.
    let mut cluster = cluster;
    with_deadline(cluster.masters.remove(2).stop()).await;
    let vic = with_deadline(async {
        loop {
            // Use a new token each time, since a join whose reply was lost consumes it.
            let names = NamePattern::Exactly("vic".into());
            let until_ms = now_ms() + 60_000;
            let token = cluster
                .authority
                .issue_token(AccessRole::Viewer, names, 1, until_ms)
                .unwrap();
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
    with_deadline(ok(client.status(v1::StatusRequest {}))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn renewal_happens_when_due_and_keeps_streams_open() {
    let cluster = with_deadline(TlsCluster::start(1)).await;
    let lifetime = lifetime_ms(AccessRole::Viewer);
    let address = cluster.masters[0].address.clone();
    let young = cluster.issue_at(
        AccessRole::Viewer,
        "young",
        now_ms() - lifetime / 2,
        lifetime,
    );
    assert!(
        !with_deadline(berth_tls::renew_if_due(&young, &address))
            .await
            .unwrap()
    );
    let old = cluster.issue_at(
        AccessRole::Viewer,
        "old",
        now_ms() - lifetime / 3 * 2,
        lifetime,
    );
    let before = old.leaf().unwrap();
    let mut jobs = JobsClient::new(cluster.channel(&old, 0));
    let mut watch = with_deadline(ok(jobs.watch(v1::WatchRequest::default()))).await;
    assert!(
        with_deadline(berth_tls::renew_if_due(&old, &address))
            .await
            .unwrap()
    );
    let after = old.leaf().unwrap();
    assert_eq!(after.identity, before.identity);
    assert!(after.serial > before.serial && after.not_after_ms > before.not_after_ms);
    // The stream opened before the renewal still receives events.
    let mut admin = JobsClient::new(cluster.channel(&cluster.issue(AccessRole::Admin, "root"), 0));
    with_deadline(submit(&mut admin, 1, &spec("news", 0))).await;
    assert!(
        with_deadline(watch.message())
            .await
            .expect("no failure")
            .is_some()
    );
    let mut again = JobsClient::new(cluster.channel(&old, 0));
    with_deadline(ok(again.list(v1::ListJobsRequest::default()))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn certificate_expiry_closes_connections() {
    let cluster = with_deadline(TlsCluster::start(1)).await;
    let short_lived = cluster.issue_at(AccessRole::Viewer, "brief", now_ms(), 3_000);
    let mut jobs = JobsClient::new(cluster.channel(&short_lived, 0));
    let mut watch = with_deadline(ok(jobs.watch(v1::WatchRequest::default()))).await;
    // Events arrive until the certificate expires.
    while let Ok(event) = with_deadline(watch.message()).await {
        assert!(event.is_some(), "the connection ends with an error");
    }
    let refused = expect_error(with_deadline(jobs.list(v1::ListJobsRequest::default())).await);
    // In the second of expiry the call is rejected. After that, the connection itself is.
    let expected = [ErrorKind::Unauthenticated, ErrorKind::Unavailable];
    assert!(expected.contains(&refused.kind), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn plaintext_and_foreign_clients_are_rejected() {
    let cluster = with_deadline(TlsCluster::start(1)).await;
    let address = &cluster.masters[0].address;
    // The connection breaks without a response, which tonic reports as either of these.
    let transport_errors = [ErrorKind::Unavailable, ErrorKind::Internal];
    let mut plain = ClusterClient::new(berth_proto::connect(address).unwrap());
    let refused = expect_error(with_deadline(plain.status(v1::StatusRequest {})).await);
    assert!(transport_errors.contains(&refused.kind), "{refused:?}");
    let other = with_deadline(TlsCluster::start(1)).await;
    let stranger = other.issue(AccessRole::Admin, "root");
    let mut client = ClusterClient::new(cluster.channel(&stranger, 0));
    let refused = expect_error(with_deadline(client.status(v1::StatusRequest {})).await);
    assert!(transport_errors.contains(&refused.kind), "{refused:?}");
    // A node's certificate belongs to the cluster, but its role may not submit jobs.
    let request = submission(1, &spec("x", 0));
    let node = cluster.issue(AccessRole::Node, "n1");
    let mut jobs = JobsClient::new(cluster.channel(&node, 0));
    assert_eq!(
        expect_error(with_deadline(jobs.submit(request)).await).reason,
        "ROLE"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_without_a_ca_suggests_berth_init() {
    let (_dir, master) = with_deadline(crate::support::one_master()).await;
    let mut security = SecurityClient::new(master.channel());
    let refused = expect_error(
        with_deadline(security.list_certificates(v1::ListCertificatesRequest {})).await,
    );
    assert_eq!(
        (refused.kind, refused.reason.as_str()),
        (ErrorKind::FailedPrecondition, "NO_AUTHORITY")
    );
    assert!(refused.hint.contains("berth init"));
}

#[tokio::test(flavor = "multi_thread")]
async fn outlines_hide_private_settings_from_every_caller() {
    let cluster = with_deadline(TlsCluster::start(1)).await;
    let client = |role, name: &str| JobsClient::new(cluster.channel(&cluster.issue(role, name), 0));
    let mut owner = client(AccessRole::Submitter, "ada");
    with_deadline(submit(&mut owner, 1, &spec("own", 0))).await;
    let admin = client(AccessRole::Admin, "root");
    let other = client(AccessRole::Submitter, "bob");
    for (mut jobs, may_see) in [(owner, true), (admin, true), (other, false)] {
        for outlines in [false, true] {
            let request = v1::ListJobsRequest {
                outlines,
                ..Default::default()
            };
            let page = with_deadline(ok(jobs.list(request))).await;
            let listed = page.jobs[0].spec.as_ref().unwrap();
            assert_eq!(listed.name, "own");
            assert_eq!(listed.groups[0].command.is_empty(), outlines || !may_see);
        }
    }
}
