//! API keys over gRPC.

use berth_proto::v1;
use berth_proto::v1::services_client::ServicesClient;
use berth_proto::v1::update_key_request::{Expiry, Scope};

use crate::support::{error, ok, one_master, within};

fn update(scope: Option<Scope>, expiry: Option<Expiry>) -> v1::UpdateKeyRequest {
    v1::UpdateKeyRequest {
        user: "ada".into(),
        name: "laptop".into(),
        scope,
        expiry,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_is_updated_and_never_deleted_by_mistake() {
    within(async {
        let (_dir, master) = one_master().await;
        let mut client = ServicesClient::new(master.channel());
        let (user, name) = (|| "ada".to_owned(), || "laptop".to_owned());
        let list = async || {
            ok(ServicesClient::new(master.channel())
                .list_keys(v1::ListKeysRequest { user: user() }))
            .await
            .keys
        };
        let key = v1::AccessKey {
            user: user(),
            name: name(),
            sha256: "ab".repeat(32),
            ..Default::default()
        };
        // A new master takes a moment to raise the cluster's version.
        while client.change_key(key.clone()).await.is_err() {
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
        let edited = v1::AccessKey {
            expires_ms: Some(9),
            ..list().await.remove(0)
        };
        let refusal = error(client.change_key(edited.clone()).await);
        assert_eq!(refusal.reason, "KEY_INVALID");

        let services = vec!["chat".to_owned()];
        let expires_ms = Some(9);
        ok(client.update_key(update(None, Some(Expiry { expires_ms })))).await;
        ok(client.update_key(update(
            Some(Scope {
                services: services.clone(),
            }),
            None,
        )))
        .await;
        assert_eq!(list().await, [v1::AccessKey { services, ..edited }]);
        ok(client.update_key(update(None, Some(Expiry::default())))).await;
        assert_eq!(list().await[0].expires_ms, None);
        let too_wide = Scope {
            services: vec!["chat".into(); 65],
        };
        let refusal = error(client.update_key(update(Some(too_wide), None)).await);
        assert_eq!(refusal.reason, "KEY_INVALID");

        // A listed key that is sent back unchanged is a deletion, as released.
        ok(client.change_key(list().await.remove(0))).await;
        let refusal = error(client.update_key(update(None, None)).await);
        assert_eq!(refusal.reason, "KEY_NOT_FOUND");
        ok(client.change_key(key)).await;
        let delete = v1::DeleteKeyRequest {
            user: user(),
            name: name(),
        };
        ok(client.delete_key(delete.clone())).await;
        let refusal = error(client.delete_key(delete).await);
        assert_eq!(refusal.reason, "KEY_NOT_FOUND");
        drop(client);
        master.stop().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reflection_v1alpha_describes_the_calls() {
    use tonic_reflection::pb::v1alpha::ServerReflectionRequest;
    use tonic_reflection::pb::v1alpha::server_reflection_client::ServerReflectionClient;
    use tonic_reflection::pb::v1alpha::server_reflection_request::MessageRequest;
    use tonic_reflection::pb::v1alpha::server_reflection_response::MessageResponse;

    within(async {
        let (_dir, master) = one_master().await;
        let mut client = ServerReflectionClient::new(master.channel());
        let symbol = MessageRequest::FileContainingSymbol("berth.v1.Services.UpdateKey".into());
        let request = ServerReflectionRequest {
            host: String::new(),
            message_request: Some(symbol),
        };
        let mut answers =
            ok(client.server_reflection_info(futures_util::stream::iter([request]))).await;
        let answer = answers.message().await.unwrap().unwrap().message_response;
        assert!(
            matches!(answer, Some(MessageResponse::FileDescriptorResponse(_))),
            "{answer:?}"
        );
        drop((answers, client));
        master.stop().await;
    })
    .await;
}
