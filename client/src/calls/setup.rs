//! Calls about secrets and uploads.

use berth_proto::v1;
use berth_proto::v1::secrets_client::SecretsClient;
use berth_proto::v1::supplies_client::SuppliesClient;

use crate::client::Client;
use crate::error::Error;

/// A call whose request and answer are those of the wire.
macro_rules! calls {
    ($($(#[$doc:meta])* $name:ident = $client:ident::$method:ident($request:ident) -> $answer:ident;)*) => {
        impl Client {$(
            $(#[$doc])*
            pub async fn $name(&self, request: v1::$request) -> Result<v1::$answer, Error> {
                let request = &request;
                self.call(|channel| async move { $client::new(channel).$method(request.clone()).await }).await
            }
        )*}
    };
}

calls! {
    /// Makes a secret, or gives it another value.
    set_secret = SecretsClient::set(SetSecretRequest) -> Done;
    /// Deletes a secret.
    delete_secret = SecretsClient::delete(DeleteSecretRequest) -> Done;
    /// Secrets, without their values.
    secrets = SecretsClient::list(ListSecretsRequest) -> ListSecretsResponse;
    /// Seals all secrets under the newest key.
    reseal = SecretsClient::reseal(ResealRequest) -> Done;
    /// Those of these chunks that the masters lack.
    missing_chunks = SuppliesClient::missing_chunks(ChunkNames) -> ChunkNames;
    /// Gives the masters chunks of an upload.
    put_chunks = SuppliesClient::put_chunks(Chunks) -> Done;
}
