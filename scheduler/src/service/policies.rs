//! The `berth.v1.Policies` service: rollout and explanations of the learned policy.

use std::sync::Arc;
use std::time::Duration;

use berth_api::Request as ApiRequest;
use berth_policy::learned::{self, ModelArtifact};
use berth_proto::{to_status, v1};
use berth_state::PolicyRollout;
use berth_types::cluster_version::RELEASE_0_5;
use berth_types::{ApiError, ErrorKind, PolicyArtifact, PolicyChange, SHIPPED_ARTIFACT};
use tokio::sync::oneshot;
use tonic::{Request, Response, Status};

use super::access::caller;
use super::admission::supports_version;
use super::changes::ReturnPreference;
use crate::inbox::InboxMessage;
use crate::shared::MasterContext;

/// Right after a cluster starts, its masters need this long to exchange their versions.
const VERSION_EXCHANGE: Duration = Duration::from_secs(2);

pub(super) struct PoliciesService(pub(super) MasterContext);

impl v1::policies_server::Policies for PoliciesService {
    async fn get(
        &self,
        request: Request<v1::GetPolicyRequest>,
    ) -> Result<Response<v1::PolicyRollout>, Status> {
        let mut rollout: Response<v1::PolicyRollout> = self.0.serve_redacted(request).await?;
        complete_rollout(&self.0, rollout.get_mut()).await;
        Ok(rollout)
    }

    async fn change(
        &self,
        request: Request<v1::ChangePolicyRequest>,
    ) -> Result<Response<v1::Done>, Status> {
        let preference = ReturnPreference::of(&request);
        let leaf = caller(&request);
        let mut call = ApiRequest::try_from(request.into_inner())?;
        let mut notice = None;
        if let ApiRequest::ChangePolicy { change, user, .. } = &mut call {
            if let Some(leaf) = leaf {
                user.clone_from(&leaf.identity.name);
            }
            if let PolicyChange::Load(artifact) = change {
                // Only the file is trusted. The metadata is read from it again.
                let file = std::mem::take(&mut artifact.file);
                *artifact = admit_artifact(&self.0, file)
                    .await
                    .map_err(|e| to_status(&e))?;
                notice = notice_for_file(&artifact.file);
            }
        }
        let mut done = self.0.make_change(call, preference).await?;
        if let Some(notice) = notice {
            done.get_mut().text.push_str(&format!("; {notice}"));
        }
        Ok(done)
    }

    async fn explain(
        &self,
        request: Request<v1::ExplainPolicyRequest>,
    ) -> Result<Response<v1::PolicyExplanation>, Status> {
        self.0.serve(request.into_inner()).await
    }
}

/// Adds what the replica's response lacks.
pub(super) async fn complete_rollout(shared: &MasterContext, rollout: &mut v1::PolicyRollout) {
    let stored = stored_rollout(shared).await;
    for artifact in &mut rollout.artifacts {
        // Listings show the first line of the results, which were measured with the retired networks.
        if let Some(notice) = retirement_notice(&stored, &artifact.version) {
            artifact.results = format!("{notice}\n\n{}", artifact.results);
        }
    }
    // The shipped model is built into the binary, so the replicated state does not list it.
    let shipped = PolicyArtifact {
        version: SHIPPED_ARTIFACT.to_owned(),
        ..to_policy_artifact(learned::shipped(), Vec::new())
    };
    rollout.artifacts.insert(0, (&shipped).into());
    rollout.train_objective = shared.train_objective.into();
}

/// Returns this master's copy of the rollout, or an empty one if the master is stopping.
async fn stored_rollout(shared: &MasterContext) -> Arc<PolicyRollout> {
    let (reply, answer) = oneshot::channel();
    shared.inbox.send(InboxMessage::ReadRollout(reply)).await;
    answer.await.unwrap_or_default()
}

/// Says which networks of a loaded artifact are no longer used, if any.
pub(crate) fn retirement_notice(rollout: &PolicyRollout, version: &str) -> Option<String> {
    notice_for_file(&rollout.artifact(version)?.file)
}

fn notice_for_file(file: &[u8]) -> Option<String> {
    ModelArtifact::from_bytes(file).ok()?.retirement_notice()
}

/// Masters before 0.5 take a file with an agent for damaged. As leaders, they would demote the learned policy.
async fn check_agent_support(shared: &MasterContext) -> Result<(), ApiError> {
    for delay in [Duration::ZERO, VERSION_EXCHANGE] {
        tokio::time::sleep(delay).await;
        if supports_version(shared, RELEASE_0_5).await? {
            return Ok(());
        }
    }
    Err(ApiError::new(
        ErrorKind::FailedPrecondition,
        "CLUSTER_NOT_UPGRADED",
        "the artifact has a placement agent, which needs Berth 0.5 or later on every master",
        "upgrade every master, or start it, and load the artifact again",
    ))
}

/// Parses an artifact file, and checks that every master can run it.
pub(crate) async fn admit_artifact(
    shared: &MasterContext,
    file: Vec<u8>,
) -> Result<PolicyArtifact, ApiError> {
    let artifact = ModelArtifact::from_bytes(&file).map_err(|error| {
        ApiError::new(
            ErrorKind::InvalidArgument,
            "ARTIFACT_INVALID",
            error.problem(),
            error.hint().unwrap_or_default(),
        )
    })?;
    if artifact.agent.is_some() {
        check_agent_support(shared).await?;
    }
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
