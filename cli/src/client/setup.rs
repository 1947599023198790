//! Calls about secrets and uploads.

use berth_proto::v1;
use berth_proto::v1::secrets_client::SecretsClient;
use berth_proto::v1::supplies_client::SuppliesClient;

use super::Client;
use crate::failure::Failure;

/// A call whose request and answer are those of the wire.
macro_rules! calls {
    ($($name:ident = $client:ident::$method:ident($request:ident) -> $answer:ident;)*) => {
        impl Client {$(
            pub(crate) async fn $name(&self, request: v1::$request) -> Result<v1::$answer, Failure> {
                let request = &request;
                self.call(|channel| async move { $client::new(channel).$method(request.clone()).await }).await
            }
        )*}
    };
}

calls! {
    set_secret = SecretsClient::set(SetSecretRequest) -> Done;
    delete_secret = SecretsClient::delete(DeleteSecretRequest) -> Done;
    secrets = SecretsClient::list(ListSecretsRequest) -> ListSecretsResponse;
    reseal = SecretsClient::reseal(ResealRequest) -> Done;
    missing_chunks = SuppliesClient::missing_chunks(ChunkNames) -> ChunkNames;
    put_chunks = SuppliesClient::put_chunks(Chunks) -> Done;
}
