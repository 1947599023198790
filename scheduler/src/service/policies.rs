//! `berth.v1.Policies`.

use berth_api::Request as Call;
use berth_policy::learned::{self, Artifact};
use berth_proto::{to_status, v1};
use berth_types::{ApiError, ErrorKind, PolicyArtifact, PolicyChange, SHIPPED};
use tonic::{Request, Response, Status};

use super::access::caller;
use crate::shared::Shared;

pub(super) struct Policies(pub(super) Shared);

#[tonic::async_trait]
impl v1::policies_server::Policies for Policies {
    async fn get(
        &self,
        request: Request<v1::GetPolicyRequest>,
    ) -> Result<Response<v1::PolicyRollout>, Status> {
        let mut rollout: Response<v1::PolicyRollout> = self.0.show(request).await?;
        let shipped = PolicyArtifact {
            version: SHIPPED.to_owned(),
            ..carded(learned::shipped(), Vec::new())
        };
        rollout.get_mut().artifacts.insert(0, (&shipped).into());
        Ok(rollout)
    }

    async fn change(
        &self,
        request: Request<v1::ChangePolicyRequest>,
    ) -> Result<Response<v1::Done>, Status> {
        let leaf = caller(&request);
        let mut call = Call::try_from(request.into_inner())?;
        if let Call::ChangePolicy { change, user, .. } = &mut call {
            if let Some(leaf) = leaf {
                user.clone_from(&leaf.identity.name);
            }
            if let PolicyChange::Load(artifact) = change {
                *artifact = read(std::mem::take(&mut artifact.file)).map_err(|e| to_status(&e))?;
            }
        }
        self.0.answer(call).await
    }

    async fn explain(
        &self,
        request: Request<v1::ExplainPolicyRequest>,
    ) -> Result<Response<v1::PolicyExplanation>, Status> {
        self.0.serve(request.into_inner()).await
    }
}

/// The artifact in a file, if this master could decide by it.
pub(crate) fn read(file: Vec<u8>) -> Result<PolicyArtifact, ApiError> {
    let artifact = Artifact::read(&file).map_err(|error| {
        let text = error.to_string();
        let (message, hint) = text.split_once("; hint: ").unwrap_or((&text, ""));
        ApiError::new(
            ErrorKind::InvalidArgument,
            "ARTIFACT_INVALID",
            message,
            hint,
        )
    })?;
    Ok(carded(artifact, file))
}

/// With what its card says.
fn carded(artifact: Artifact, file: Vec<u8>) -> PolicyArtifact {
    let sha256 = artifact.hash();
    let card = artifact.card;
    PolicyArtifact {
        version: card.version,
        sha256,
        schema: card.schema,
        recipe: card.recipe,
        results: card.results,
        file,
    }
}
