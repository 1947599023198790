//! Tests of API keys and server reflection over gRPC.

use berth_proto::v1;
use berth_proto::v1::services_client::ServicesClient;
use berth_proto::v1::update_key_request::{Expiry, Scope};
use berth_types::gateway::MAX_KEY_SERVICES;

use crate::support::{expect_error, ok, one_master, with_deadline};

const USER: &str = "ada";
const KEY_NAME: &str = "laptop";

fn update(scope: Option<Scope>, expiry: Option<Expiry>) -> v1::UpdateKeyRequest {
    v1::UpdateKeyRequest {
        user: USER.into(),
        name: KEY_NAME.into(),
        scope,
        expiry,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn api_key_update_never_deletes_the_key() {
    with_deadline(async {
        let (_dir, master) = one_master().await;
        let mut client = ServicesClient::new(master.channel());
        let list = async || {
            let mut client = ServicesClient::new(master.channel());
            let request = v1::ListKeysRequest { user: USER.into() };
            ok(client.list_keys(request)).await.keys
        };
        let key = v1::AccessKey {
            user: USER.into(),
            name: KEY_NAME.into(),
            sha256: "ab".repeat(32),
            ..Default::default()
        };
        // A new master takes a moment to raise the cluster's version.
        while client.change_key(key.clone()).await.is_err() {
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }

        // A listed key has no hash, which to `ChangeKey` means deletion. So sending it back edited is refused.
        let edited = v1::AccessKey {
            expires_ms: Some(9),
            ..list().await.remove(0)
        };
        let refusal = expect_error(client.change_key(edited.clone())).await;
        assert_eq!(refusal.reason, "KEY_INVALID");

        // `UpdateKey` changes only the part that is given.
        let services = vec!["chat".to_owned()];
        let expires_ms = Some(9);
        ok(client.update_key(update(None, Some(Expiry { expires_ms })))).await;
        let scope = Scope {
            services: services.clone(),
        };
        ok(client.update_key(update(Some(scope), None))).await;
        assert_eq!(list().await, [v1::AccessKey { services, ..edited }]);
        ok(client.update_key(update(None, Some(Expiry::default())))).await;
        assert_eq!(list().await[0].expires_ms, None);

        // Too many services.
        let too_wide = Scope {
            services: vec!["chat".into(); MAX_KEY_SERVICES + 1],
        };
        let refusal = expect_error(client.update_key(update(Some(too_wide), None))).await;
        assert_eq!(refusal.reason, "KEY_INVALID");

        // Sending a listed key back unchanged deletes it, as in released versions.
        ok(client.change_key(list().await.remove(0))).await;
        let refusal = expect_error(client.update_key(update(None, None))).await;
        assert_eq!(refusal.reason, "KEY_NOT_FOUND");

        // `DeleteKey` succeeds only if the key exists.
        ok(client.change_key(key)).await;
        let delete = v1::DeleteKeyRequest {
            user: USER.into(),
            name: KEY_NAME.into(),
        };
        ok(client.delete_key(delete.clone())).await;
        let refusal = expect_error(client.delete_key(delete)).await;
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

    with_deadline(async {
        let (_dir, master) = one_master().await;
        let mut client = ServerReflectionClient::new(master.channel());
        let symbol = MessageRequest::FileContainingSymbol("berth.v1.Services.UpdateKey".into());
        let request = ServerReflectionRequest {
            host: String::new(),
            message_request: Some(symbol),
        };
        let mut responses =
            ok(client.server_reflection_info(futures_util::stream::iter([request]))).await;
        let response = responses.message().await.unwrap().unwrap().message_response;
        assert!(
            matches!(response, Some(MessageResponse::FileDescriptorResponse(_))),
            "{response:?}"
        );
        drop((responses, client));
        master.stop().await;
    })
    .await;
}
