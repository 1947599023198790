//! The learned policy: how much say it has, its artifacts, and why it wants what it wants.

use std::path::Path;

use berth_types::{
    Canary, MAX_ARTIFACT_BYTES, PolicyArtifact, PolicyChange, PolicyMode, PolicyView, SHIPPED,
};
use serde_json::json;

use crate::args::{PolicyAction, Why};
use crate::context::Context;
use crate::failure::{Failure, Outcome};
use crate::show::policy;

/// `berth policy …`.
pub(crate) async fn run(context: &Context, action: Option<PolicyAction>) -> Outcome {
    let mode = PolicyChange::Mode;
    let (change, why) = match action.unwrap_or(PolicyAction::Show { artifact: None }) {
        PolicyAction::Show { artifact } => return show(context, artifact.as_deref()).await,
        PolicyAction::List => {
            let view = context.client()?.policy().await?;
            let view = policy::artifacts(&context.screen, &view);
            context.screen.print(&view)?;
            return Ok(0);
        }
        PolicyAction::Train { candidate, dry_run } => {
            return super::train::run(context, candidate.as_deref(), dry_run).await;
        }
        PolicyAction::Explain { job } => return explain(context, &job).await,
        PolicyAction::Load { file, why } => (PolicyChange::Load(read(&file)?), why),
        PolicyAction::Promote { artifact, why } => {
            let artifact = match artifact {
                Some(artifact) => artifact,
                None => newest(&context.client()?.policy().await?)?,
            };
            (PolicyChange::Promote(artifact), why)
        }
        PolicyAction::Off(why) => (mode(PolicyMode::Off), why),
        PolicyAction::Shadow(why) => (mode(PolicyMode::Shadow), why),
        PolicyAction::Canary(canary) => (mode(canary.mode()), canary.why),
        PolicyAction::Live(why) => (mode(PolicyMode::Live), why),
        PolicyAction::Rollback(why) => (PolicyChange::RollBack, why),
    };
    let Why { reason } = why;
    let client = context.client()?;
    let text = client
        .change_policy(&change, &reason, &context.user())
        .await?;
    let now = client.policy().await?;
    let text = match (&change, &now.stage.mode) {
        (PolicyChange::RollBack, _) => format!("{text}: {}", policy::stage_words(&now.stage)),
        (PolicyChange::Promote(_), PolicyMode::Off) => {
            format!(
                "{text}, once the learned policy is enabled: `berth policy shadow` evaluates it without applying its decisions"
            )
        }
        (PolicyChange::Mode(PolicyMode::Canary(Canary::Queue(queue))), _) => {
            let queues = client.queues().await?;
            let hint = match queues.iter().any(|known| known.name == *queue) {
                true => "",
                false => "; this queue is not configured and has no jobs",
            };
            text + hint
        }
        _ => text,
    };
    let value = json!({
        "text": text,
        "mode": now.stage.mode.name(),
        "artifact": now.stage.artifact,
    });
    context.screen.say(&text, value, now.stage.mode.name())?;
    Ok(0)
}

async fn show(context: &Context, artifact: Option<&str>) -> Outcome {
    let view = context.client()?.policy().await?;
    let view = match artifact {
        None => policy::rollout(&context.screen, &view),
        Some(version) => {
            let found = view.artifacts.iter().find(|a| a.version == version);
            let found = found.ok_or_else(|| {
                let hint = "`berth policy list` shows the loaded artifacts";
                Failure::Named {
                    what: format!("artifact {version} is not loaded"),
                    hint: hint.into(),
                }
            })?;
            policy::artifact(found)
        }
    };
    context.screen.print(&view)?;
    Ok(0)
}

async fn explain(context: &Context, job: &str) -> Outcome {
    let client = context.client()?;
    let job = berth_client::lookup::find(&client, job).await?;
    let explanation = client.explain_policy(job.id).await?;
    let view = policy::explanation(&context.screen, &explanation);
    context.screen.print(&view)?;
    Ok(0)
}

/// The masters read what is in it.
fn read(path: &Path) -> Result<PolicyArtifact, Failure> {
    let length = std::fs::metadata(path)
        .map_err(|source| Failure::file(path, source))?
        .len();
    if length > MAX_ARTIFACT_BYTES as u64 {
        return Err(Failure::local(
            format!("{} has {length} bytes", path.display()),
            format!("an artifact has at most {MAX_ARTIFACT_BYTES}"),
        ));
    }
    let file = std::fs::read(path).map_err(|source| Failure::file(path, source))?;
    Ok(PolicyArtifact {
        file,
        ..PolicyArtifact::default()
    })
}

fn newest(view: &PolicyView) -> Result<String, Failure> {
    let loaded = view.artifacts.iter().rfind(|a| a.version != SHIPPED);
    loaded.map(|a| a.version.clone()).ok_or_else(|| {
        let hint = "load one with `berth policy load FILE`, or name `shipped`";
        Failure::Named {
            what: "no artifact is loaded".into(),
            hint: hint.into(),
        }
    })
}
