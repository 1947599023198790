//! `berth.v1.Secrets`. A value is sealed where it comes in, and opened where it leaves for a task of its user.

use berth_agent_protocol::Directive;
use berth_api::{Request as Call, Response as Answer};
use berth_proto::{to_status, v1};
use berth_tls::SealingKeys;
use berth_types::secret::{MAX_SECRET_BYTES, variable_fault};
use berth_types::{
    ApiError, ErrorKind, Fault, Role, SealedSecret, SecretChange, SecretValue, TaskSecret,
};
use tonic::{Request, Response, Status};

use super::access::{caller, denied};
use crate::shared::Shared;

pub(super) struct Secrets(pub(super) Shared);

/// Opens the secrets of the tasks that a node is to start.
pub(super) fn open_for_tasks(shared: &Shared, directive: &mut Directive) {
    let mut keys = None;
    for launch in directive
        .launch
        .iter_mut()
        .filter(|launch| !launch.secrets.is_empty())
    {
        let keys = keys.get_or_insert_with(|| {
            let unread = |error| {
                let why = berth_tls::why(&error);
                tracing::error!(why, "`secret_keys` cannot be used: tasks get no secrets");
                format!(
                    "master {} cannot use its `secret_keys`, ask an admin: {why}",
                    shared.id
                )
            };
            shared.sealing_keys().map_err(unread)
        });
        let unknown = |name: &str| {
            let hint = "set it again, or ask an admin about `secret_keys`";
            format!(
                "master {} has no key that decrypts the secret `{name}`: {hint}",
                shared.id
            )
        };
        let open = |TaskSecret { name, value }: TaskSecret| {
            let value = value.and_then(|sealed| {
                let keys = keys.as_ref().map_err(String::clone)?;
                match name == berth_types::slurm_job::PARCEL {
                    true => super::script_payloads::open(keys, &launch.user, &sealed),
                    false => keys.open(&launch.user, &name, &sealed),
                }
                .ok_or_else(|| unknown(&name))
            });
            TaskSecret { name, value }
        };
        launch.secrets = launch.secrets.iter().cloned().map(open).collect();
    }
}

/// Whose secrets or keys a call means.
pub(super) fn user_of<T>(request: &Request<T>, named: &str) -> Result<String, Status> {
    match caller(request) {
        Some(leaf) if named.is_empty() => Ok(leaf.identity.name.clone()),
        Some(leaf) if leaf.identity.role != Role::Admin && leaf.identity.name != named => {
            crate::audit::note(|| Some(format!("secrets of {named}")));
            let what = format!("{} may not handle the secrets of {named}", leaf.identity);
            Err(to_status(&denied("NOT_OWNER", what, "name no user")))
        }
        None if named.is_empty() => Err(invalid(Fault::new(
            "user",
            "missing",
            "say whose secret it is",
        ))),
        _ => Ok(named.to_owned()),
    }
}

fn invalid(fault: Fault) -> Status {
    to_status(&ApiError::faults("SECRET_INVALID", vec![fault]))
}

fn no_key(what: impl ToString) -> Status {
    let hint = "an admin runs `berth secret new-key FILE`, copies the file to every master, and sets `secret_keys` to it";
    to_status(&ApiError::new(
        ErrorKind::FailedPrecondition,
        "NO_SECRET_KEY",
        what.to_string(),
        hint,
    ))
}

impl Secrets {
    fn keys(&self) -> Result<SealingKeys, Status> {
        self.0.sealing_keys().map_err(no_key)
    }

    async fn kept(&self, user: Option<String>) -> Result<Vec<SealedSecret>, Status> {
        match self.0.call(Call::ListSecrets { user }).await {
            Ok(Answer::Secrets(secrets)) => Ok(secrets),
            Ok(Answer::Error(error)) | Err(error) => Err(to_status(&error)),
            Ok(_) => Err(Status::internal("the answer does not belong to the call")),
        }
    }

    async fn change(&self, change: SecretChange, done: &str) -> Result<Response<v1::Done>, Status> {
        // Before the log has it: somebody may have typed the value into the name.
        if let Some(fault) = variable_fault("name", &change.name) {
            return Err(invalid(fault));
        }
        let text = format!("secret {} of {} is {done}", change.name, change.user);
        self.0
            .answer::<v1::Done>(Call::ChangeSecret(change))
            .await?;
        Ok(Response::new(v1::Done { text }))
    }
}

#[tonic::async_trait]
impl v1::secrets_server::Secrets for Secrets {
    async fn set(
        &self,
        request: Request<v1::SetSecretRequest>,
    ) -> Result<Response<v1::Done>, Status> {
        let user = user_of(&request, &request.get_ref().user)?;
        let v1::SetSecretRequest { name, value, .. } = request.into_inner();
        if !(1..=MAX_SECRET_BYTES).contains(&value.len()) {
            let what = if value.is_empty() {
                "empty"
            } else {
                "too large"
            };
            return Err(invalid(Fault::new(
                "value",
                what,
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
        let user = user_of(&request, &request.get_ref().user)?;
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
        let kept = self
            .kept(Some(user_of(&request, &request.get_ref().user)?))
            .await?;
        let info = |SealedSecret { name, set_ms, .. }| v1::SecretInfo { name, set_ms };
        Ok(Response::new(v1::ListSecretsResponse {
            secrets: kept.into_iter().map(info).collect(),
        }))
    }

    async fn reseal(&self, _: Request<v1::ResealRequest>) -> Result<Response<v1::Done>, Status> {
        let (keys, kept) = (self.keys()?, self.kept(None).await?);
        let scripts = super::script_payloads::reseal_all(&self.0, &keys)
            .await
            .map_err(|error| to_status(&error))?;
        let text = format!(
            "all secrets ({}) and batch scripts ({scripts}) are encrypted with the first key",
            kept.len()
        );
        // A call that is repeated goes on where the last one ran out of time.
        for SealedSecret {
            user,
            name,
            sealed: old,
            ..
        } in kept
        {
            if keys.is_under_first(&user, &name, &old) {
                continue;
            }
            let sealed = keys
                .open(&user, &name, &old)
                .and_then(|value| keys.seal(&user, &name, &value));
            if sealed.is_none() {
                let what = format!("no key of this master decrypts the secret {name} of {user}");
                let hint = format!(
                    "put its key back into the file, or run `berth secret delete --user {user} {name}`"
                );
                return Err(to_status(&ApiError::new(
                    ErrorKind::FailedPrecondition,
                    "NO_SECRET_KEY",
                    what,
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
