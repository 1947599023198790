//! Calls to the API server, several at a time. What only tells people something has a narrow lane of its own.

use std::sync::Arc;

use berth_pods::{Kind, Outcome, Verb, Write};
use kube::api::{DeleteParams, GetParams, Patch, PatchParams, PostParams};
use kube::core::Request;
use serde_json::Value;
use tokio::sync::Semaphore;
use tokio::time::timeout;

/// Calls under way in the two lanes.
const AT_ONCE: [usize; 2] = [16, 2];
/// Further events are dropped, as Kubernetes' own programs do.
const WAITING_EVENTS: usize = 2_000;

pub(crate) struct Writer {
    kube: kube::Client,
    lanes: [Semaphore; 2],
    events: Semaphore,
}

/// The part of an error that helps.
pub(crate) fn words(error: &kube::Error) -> String {
    let causes = std::iter::successors(Some(error as &dyn std::error::Error), |own| own.source());
    match error {
        kube::Error::Api(status) => status.message.clone(),
        _ => causes.last().map(ToString::to_string).unwrap_or_default(),
    }
}

impl Writer {
    pub(crate) fn new(kube: kube::Client) -> Arc<Self> {
        Arc::new(Self {
            kube,
            lanes: AT_ONCE.map(Semaphore::new),
            events: Semaphore::new(WAITING_EVENTS),
        })
    }

    pub(crate) async fn write(self: Arc<Self>, mut write: Write) -> (Write, Outcome) {
        let _turn = self.lanes[usize::from(write.can_wait)].acquire().await;
        let is_other = |pod: &str| {
            serde_json::from_str::<Value>(pod).is_ok_and(|own| own["metadata"]["uid"] != write.pod)
        };
        let outcome = match timeout(crate::TIMEOUT, self.call(&write)).await {
            Ok(Ok(text)) if write.kind == Kind::Spark => {
                serde_json::from_str(&text).map_or(Outcome::Lost, Outcome::Found)
            }
            Ok(Ok(pod)) if write.verb == Verb::Get && is_other(&pod) => Outcome::Missing,
            Ok(Ok(_)) => Outcome::Done,
            Ok(Err(kube::Error::Api(status))) => match status.code {
                // A proxy's 404 says nothing of a pod.
                404 if status.reason == "NotFound" => Outcome::Missing,
                409 => Outcome::Conflict,
                // An API server that has just started does not know the bridge's role yet.
                403 if status.message.contains("is forbidden: User") => {
                    Outcome::Failed(status.message)
                }
                400 | 403 | 422 => Outcome::Refused(status.message),
                429 => Outcome::Lost,
                _ => Outcome::Failed(status.message),
            },
            Ok(Err(_)) | Err(_) => Outcome::Lost,
        };
        let (verb, kind, (namespace, name)) = (write.verb, write.kind, &write.name);
        match &outcome {
            Outcome::Refused(why) | Outcome::Failed(why) => {
                tracing::warn!(?verb, ?kind, namespace, name, "{why}")
            }
            // Spark's properties may hold credentials.
            Outcome::Found(_) => {}
            outcome => tracing::debug!(?verb, ?kind, namespace, name, ?outcome),
        }
        for event in write.events.drain(..).filter(|_| outcome == Outcome::Done) {
            tokio::spawn(Arc::clone(&self).tell(namespace.clone(), event));
        }
        (write, outcome)
    }

    async fn call(&self, write: &Write) -> kube::Result<String> {
        let ((group, plural, _), (namespace, name)) = (write.kind.resource(), &write.name);
        let root = if group.is_empty() { "api" } else { "apis/" };
        let url = Request::new(match namespace.is_empty() {
            true => format!("/{root}{group}/v1/{plural}"),
            false => format!("/{root}{group}/v1/namespaces/{namespace}/{plural}"),
        });
        let (body, patch) = (
            || write.body.to_string().into_bytes(),
            Patch::Strategic(&write.body),
        );
        let request = match write.verb {
            Verb::Get => url.get(name, &GetParams::default()),
            Verb::Create => url.create(&PostParams::default(), body()),
            Verb::Bind => url.create_subresource("binding", name, &PostParams::default(), body()),
            Verb::TryBind => {
                let dry = PostParams {
                    dry_run: true,
                    ..PostParams::default()
                };
                url.create_subresource("binding", name, &dry, body())
            }
            Verb::Patch => url.patch(name, &PatchParams::default(), &patch),
            Verb::PatchStatus => {
                url.patch_subresource("status", name, &PatchParams::default(), &patch)
            }
            Verb::Delete => url
                .delete(name, &DeleteParams::default())
                .map(|own| own.map(|_| body())),
        };
        self.kube
            .request_text(request.map_err(kube::Error::BuildRequest)?)
            .await
    }

    async fn tell(self: Arc<Self>, namespace: String, event: Value) -> Option<()> {
        let _waits = self.events.try_acquire().ok()?;
        let _turn = self.lanes[1].acquire().await;
        let url = Request::new(format!("/api/v1/namespaces/{namespace}/events"));
        let request = url
            .create(&PostParams::default(), event.to_string().into_bytes())
            .ok()?;
        let error = timeout(crate::TIMEOUT, self.kube.request_text(request))
            .await
            .ok()?
            .err()?;
        tracing::warn!(namespace, "an event was not written: {}", words(&error));
        None
    }
}
