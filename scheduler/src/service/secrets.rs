//! The `berth.v1.Secrets` service. A value is sealed (encrypted) on arrival, and unsealed when it is sent to one of its
//! user's tasks.

use berth_agent_protocol::Directive;
use berth_api::{Request as ApiRequest, Response as ApiResponse};
use berth_proto::{to_status, v1};
use berth_tls::SealingKeys;
use berth_types::secret::{MAX_SECRET_BYTES, variable_name_error};
use berth_types::{
    AccessRole, ApiError, ErrorKind, SealedSecret, SecretChange, SecretValue, TaskSecret,
    ValidationError,
};
use tonic::{Request, Response, Status};

use super::access::{caller, denied};
use crate::shared::MasterContext;

pub(super) struct SecretsService(pub(super) MasterContext);

/// Decrypts the secrets of the tasks that `directive` launches.
pub(super) fn unseal_for_launches(shared: &MasterContext, directive: &mut Directive) {
    let mut keys = None;
    for launch in directive
        .launch
        .iter_mut()
        .filter(|launch| !launch.secrets.is_empty())
    {
        let keys = keys.get_or_insert_with(|| {
            let key_error = |error| {
                let reason = berth_tls::describe_failure(&error);
                tracing::error!(
                    why = reason,
                    "`secret_keys` cannot be used: tasks get no secrets"
                );
                format!(
                    "master {} cannot use its `secret_keys`, ask an admin: {reason}",
                    shared.id
                )
            };
            shared.sealing_keys().map_err(key_error)
        });
        let missing_key = |name: &str| {
            let hint = "set it again, or ask an admin about `secret_keys`";
            format!(
                "master {} has no key that decrypts the secret `{name}`: {hint}",
                shared.id
            )
        };
        let open = |TaskSecret { name, value }: TaskSecret| {
            let value = value.and_then(|sealed| {
                let keys = keys.as_ref().map_err(String::clone)?;
                match name == berth_types::slurm_job::PAYLOAD_SECRET {
                    true => super::script_payloads::unseal(keys, &launch.user, &sealed),
                    false => keys.open(&launch.user, &name, &sealed),
                }
                .ok_or_else(|| missing_key(&name))
            });
            TaskSecret { name, value }
        };
        launch.secrets = launch.secrets.iter().cloned().map(open).collect();
    }
}

/// Returns the user whose secrets or keys a call refers to: the caller by default. Only admins may name another user.
pub(super) fn target_user<T>(request: &Request<T>, requested: &str) -> Result<String, Status> {
    match caller(request) {
        Some(leaf) if requested.is_empty() => Ok(leaf.identity.name.clone()),
        Some(leaf)
            if leaf.identity.role != AccessRole::Admin && leaf.identity.name != requested =>
        {
            crate::audit::set_object(|| Some(format!("secrets of {requested}")));
            let message = format!(
                "{} may not handle the secrets of {requested}",
                leaf.identity
            );
            Err(to_status(&denied("NOT_OWNER", message, "name no user")))
        }
        None if requested.is_empty() => Err(invalid(ValidationError::new(
            "user",
            "missing",
            "say whose secret it is",
        ))),
        _ => Ok(requested.to_owned()),
    }
}

fn invalid(error: ValidationError) -> Status {
    to_status(&ApiError::validation("SECRET_INVALID", vec![error]))
}

fn no_key(message: impl ToString) -> Status {
    let hint = "an admin runs `berth secret new-key FILE`, copies the file to every master, and sets `secret_keys` to it";
    to_status(&ApiError::new(
        ErrorKind::FailedPrecondition,
        "NO_SECRET_KEY",
        message.to_string(),
        hint,
    ))
}

impl SecretsService {
    fn keys(&self) -> Result<SealingKeys, Status> {
        self.0.sealing_keys().map_err(no_key)
    }

    async fn list_sealed(&self, user: Option<String>) -> Result<Vec<SealedSecret>, Status> {
        match self.0.call(ApiRequest::ListSecrets { user }).await {
            Ok(ApiResponse::Secrets(secrets)) => Ok(secrets),
            Ok(ApiResponse::Error(error)) | Err(error) => Err(to_status(&error)),
            Ok(_) => Err(Status::internal("the answer does not belong to the call")),
        }
    }

    async fn change(
        &self,
        change: SecretChange,
        outcome: &str,
    ) -> Result<Response<v1::Done>, Status> {
        // Validate before the name enters the log, in case the value was typed into it.
        if let Some(error) = variable_name_error("name", &change.name) {
            return Err(invalid(error));
        }
        let text = format!("secret {} of {} is {outcome}", change.name, change.user);
        self.0
            .respond::<v1::Done>(ApiRequest::ChangeSecret(change))
            .await?;
        Ok(Response::new(v1::Done { text }))
    }
}

#[tonic::async_trait]
impl v1::secrets_server::Secrets for SecretsService {
    async fn set(
        &self,
        request: Request<v1::SetSecretRequest>,
    ) -> Result<Response<v1::Done>, Status> {
        let user = target_user(&request, &request.get_ref().user)?;
        let v1::SetSecretRequest { name, value, .. } = request.into_inner();
        if !(1..=MAX_SECRET_BYTES).contains(&value.len()) {
            let message = if value.is_empty() {
                "empty"
            } else {
                "too large"
            };
            return Err(invalid(ValidationError::new(
                "value",
                message,
                format!("1 to {MAX_SECRET_BYTES} bytes"),
            )));
        }
        let sealed = self.keys()?.seal(&user, &name, &SecretValue(value.into()));
        let sealed = Some(sealed.ok_or_else(|| no_key("this cluster has no key for secrets"))?);
        self.change(
            SecretChange {
                user,
                name,
                sealed,
                replaces: None,
            },
            "set",
        )
        .await
    }

    async fn delete(
        &self,
        request: Request<v1::DeleteSecretRequest>,
    ) -> Result<Response<v1::Done>, Status> {
        let user = target_user(&request, &request.get_ref().user)?;
        let name = request.into_inner().name;
        self.change(
            SecretChange {
                user,
                name,
                ..SecretChange::default()
            },
            "deleted",
        )
        .await
    }

    async fn list(
        &self,
        request: Request<v1::ListSecretsRequest>,
    ) -> Result<Response<v1::ListSecretsResponse>, Status> {
        let secrets = self
            .list_sealed(Some(target_user(&request, &request.get_ref().user)?))
            .await?;
        let info = |SealedSecret { name, set_ms, .. }| v1::SecretInfo { name, set_ms };
        Ok(Response::new(v1::ListSecretsResponse {
            secrets: secrets.into_iter().map(info).collect(),
        }))
    }

    async fn reseal(&self, _: Request<v1::ResealRequest>) -> Result<Response<v1::Done>, Status> {
        let keys = self.keys()?;
        let secrets = self.list_sealed(None).await?;
        let scripts = super::script_payloads::reseal_all(&self.0, &keys)
            .await
            .map_err(|error| to_status(&error))?;
        let text = format!(
            "all secrets ({}) and batch scripts ({scripts}) are encrypted with the first key",
            secrets.len()
        );
        // A retried call resumes where the previous one timed out.
        for SealedSecret {
            user,
            name,
            sealed: old,
            ..
        } in secrets
        {
            if keys.uses_current_key(&user, &name, &old) {
                continue;
            }
            let sealed = keys
                .open(&user, &name, &old)
                .and_then(|value| keys.seal(&user, &name, &value));
            if sealed.is_none() {
                let message = format!("no key of this master decrypts the secret {name} of {user}");
                let hint = format!(
                    "put its key back into the file, or run `berth secret delete --user {user} {name}`"
                );
                return Err(to_status(&ApiError::new(
                    ErrorKind::FailedPrecondition,
                    "NO_SECRET_KEY",
                    message,
                    hint,
                )));
            }
            self.change(
                SecretChange {
                    user,
                    name,
                    sealed,
                    replaces: Some(old),
                },
                "resealed",
            )
            .await?;
        }
        Ok(Response::new(v1::Done { text }))
    }
}
