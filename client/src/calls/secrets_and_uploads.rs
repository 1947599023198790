//! Calls about secrets and uploads.

use berth_proto::{rpc, v1};

use crate::client::Client;
use crate::error::Error;

/// A call whose request and answer are those of the wire.
macro_rules! calls {
    ($($(#[$doc:meta])* $name:ident = $method:ident($request:ident) -> $answer:ident;)*) => {
        impl Client {$(
            $(#[$doc])*
            pub async fn $name(&self, request: v1::$request) -> Result<v1::$answer, Error> {
                self.unary(rpc::$method, request).await
            }
        )*}
    };
}

calls! {
    /// Makes a secret, or gives it another value.
    set_secret = SECRETS_SET(SetSecretRequest) -> Done;
    /// Deletes a secret.
    delete_secret = SECRETS_DELETE(DeleteSecretRequest) -> Done;
    /// Secrets, without their values.
    secrets = SECRETS_LIST(ListSecretsRequest) -> ListSecretsResponse;
    /// Seals all secrets under the newest key.
    reseal = SECRETS_RESEAL(ResealRequest) -> Done;
    /// Those of these chunks that the masters lack.
    missing_chunks = SUPPLIES_MISSING_CHUNKS(ChunkNames) -> ChunkNames;
    /// Gives the masters chunks of an upload.
    put_chunks = SUPPLIES_PUT_CHUNKS(Chunks) -> Done;
}
