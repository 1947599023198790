//! The `berth.v1.Policies` service: rollout and explanations of the learned policy.

use berth_api::Request as ApiRequest;
use berth_policy::learned::{self, ModelArtifact};
use berth_proto::{to_status, v1};
use berth_types::{ApiError, ErrorKind, PolicyArtifact, PolicyChange, SHIPPED_ARTIFACT};
use tonic::{Request, Response, Status};

use super::access::caller;
use crate::shared::MasterContext;

pub(super) struct PoliciesService(pub(super) MasterContext);

#[tonic::async_trait]
impl v1::policies_server::Policies for PoliciesService {
    async fn get(
        &self,
        request: Request<v1::GetPolicyRequest>,
    ) -> Result<Response<v1::PolicyRollout>, Status> {
        let mut rollout: Response<v1::PolicyRollout> = self.0.serve_redacted(request).await?;
        // The shipped model is built into the binary, so the replicated state does not list it.
        let shipped = PolicyArtifact {
            version: SHIPPED_ARTIFACT.to_owned(),
            ..to_policy_artifact(learned::shipped(), Vec::new())
        };
        rollout.get_mut().artifacts.insert(0, (&shipped).into());
        Ok(rollout)
    }

    async fn change(
        &self,
        request: Request<v1::ChangePolicyRequest>,
    ) -> Result<Response<v1::Done>, Status> {
        let leaf = caller(&request);
        let mut call = ApiRequest::try_from(request.into_inner())?;
        if let ApiRequest::ChangePolicy { change, user, .. } = &mut call {
            if let Some(leaf) = leaf {
                user.clone_from(&leaf.identity.name);
            }
            if let PolicyChange::Load(artifact) = change {
                // Only the file is trusted. The metadata is read from it again.
                let file = std::mem::take(&mut artifact.file);
                *artifact = parse_artifact(file).map_err(|e| to_status(&e))?;
            }
        }
        self.0.respond(call).await
    }

    async fn explain(
        &self,
        request: Request<v1::ExplainPolicyRequest>,
    ) -> Result<Response<v1::PolicyExplanation>, Status> {
        self.0.serve(request.into_inner()).await
    }
}

/// Parses an artifact file, and checks that this master can run it.
pub(crate) fn parse_artifact(file: Vec<u8>) -> Result<PolicyArtifact, ApiError> {
    let artifact = ModelArtifact::from_bytes(&file).map_err(|error| {
        ApiError::new(
            ErrorKind::InvalidArgument,
            "ARTIFACT_INVALID",
            error.problem(),
            error.hint().unwrap_or_default(),
        )
    })?;
    Ok(to_policy_artifact(artifact, file))
}

/// Combines `file` with the metadata from the artifact's model card.
fn to_policy_artifact(artifact: ModelArtifact, file: Vec<u8>) -> PolicyArtifact {
    let sha256 = artifact.weights_hash();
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
