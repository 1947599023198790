//! Executes calls to the API server concurrently. Informational calls have a separate, lower concurrency limit.

use std::sync::Arc;

use berth_pods::{ApiCall, ApiVerb, CallOutcome};
use kube::api::{DeleteParams, GetParams, Patch, PatchParams, PostParams};
use kube::core::Request;
use serde_json::Value;
use tokio::sync::Semaphore;
use tokio::time::timeout;

/// The concurrency limits for normal calls and for informational calls.
const MAX_IN_FLIGHT: [usize; 2] = [16, 2];
/// Events beyond this limit are dropped, as Kubernetes' own components do.
const MAX_QUEUED_EVENTS: usize = 2_000;

pub(crate) struct ApiCaller {
    kube: kube::Client,
    call_permits: [Semaphore; 2],
    event_permits: Semaphore,
}

/// The API server's message, or else the error's root cause.
pub(crate) fn error_message(error: &kube::Error) -> String {
    let causes = std::iter::successors(Some(error as &dyn std::error::Error), |cause| {
        cause.source()
    });
    match error {
        kube::Error::Api(status) => status.message.clone(),
        _ => causes.last().map(ToString::to_string).unwrap_or_default(),
    }
}

impl ApiCaller {
    pub(crate) fn new(kube: kube::Client) -> Arc<Self> {
        Arc::new(Self {
            kube,
            call_permits: MAX_IN_FLIGHT.map(Semaphore::new),
            event_permits: Semaphore::new(MAX_QUEUED_EVENTS),
        })
    }

    pub(crate) async fn write(self: Arc<Self>, mut write: ApiCall) -> (ApiCall, CallOutcome) {
        let _permit = self.call_permits[usize::from(write.is_informational)]
            .acquire()
            .await;
        let has_other_uid = |pod: &str| {
            serde_json::from_str::<Value>(pod)
                .is_ok_and(|object| object["metadata"]["uid"] != write.pod_uid)
        };
        let outcome = match timeout(crate::CALL_TIMEOUT, self.send_request(&write)).await {
            Ok(Ok(text)) if write.kind.is_fetched() => {
                serde_json::from_str(&text).map_or(CallOutcome::Lost, CallOutcome::Found)
            }
            Ok(Ok(pod)) if write.verb == ApiVerb::Get && has_other_uid(&pod) => {
                CallOutcome::Missing
            }
            Ok(Ok(_)) => CallOutcome::Done,
            Ok(Err(kube::Error::Api(status))) => match status.code {
                // A 404 from a proxy does not prove that the pod is missing.
                404 if status.reason == "NotFound" => CallOutcome::Missing,
                409 => CallOutcome::Conflict,
                // An API server that has just started does not know the bridge's role yet.
                403 if status.message.contains("is forbidden: User") => {
                    CallOutcome::Failed(status.message)
                }
                400 | 403 | 422 => CallOutcome::Refused(status.message),
                429 => CallOutcome::Lost,
                _ => CallOutcome::Failed(status.message),
            },
            Ok(Err(_)) | Err(_) => CallOutcome::Lost,
        };
        let verb = write.verb;
        let kind = write.kind;
        let (namespace, name) = &write.name;
        match &outcome {
            CallOutcome::Refused(reason) | CallOutcome::Failed(reason) => {
                tracing::warn!(?verb, ?kind, namespace, name, "{reason}")
            }
            // Not logged: a ConfigMap may contain credentials.
            CallOutcome::Found(_) => {}
            outcome => tracing::debug!(?verb, ?kind, namespace, name, ?outcome),
        }
        for event in write
            .events
            .drain(..)
            .filter(|_| outcome == CallOutcome::Done)
        {
            tokio::spawn(Arc::clone(&self).create_event(namespace.clone(), event));
        }
        (write, outcome)
    }

    async fn send_request(&self, write: &ApiCall) -> kube::Result<String> {
        let (group, plural, _) = write.kind.resource();
        let (namespace, name) = &write.name;
        let root = if group.is_empty() { "api" } else { "apis/" };
        let url = Request::new(if namespace.is_empty() {
            format!("/{root}{group}/v1/{plural}")
        } else {
            format!("/{root}{group}/v1/namespaces/{namespace}/{plural}")
        });
        let body = || write.body.to_string().into_bytes();
        let patch = Patch::Strategic(&write.body);
        let request = match write.verb {
            ApiVerb::Get => url.get(name, &GetParams::default()),
            ApiVerb::Create => url.create(&PostParams::default(), body()),
            ApiVerb::Bind => {
                url.create_subresource("binding", name, &PostParams::default(), body())
            }
            ApiVerb::TryBind => {
                let params = PostParams {
                    dry_run: true,
                    ..PostParams::default()
                };
                url.create_subresource("binding", name, &params, body())
            }
            ApiVerb::Patch => url.patch(name, &PatchParams::default(), &patch),
            ApiVerb::PatchStatus => {
                url.patch_subresource("status", name, &PatchParams::default(), &patch)
            }
            ApiVerb::Delete => url
                .delete(name, &DeleteParams::default())
                .map(|request| request.map(|_| body())),
        };
        self.kube
            .request_text(request.map_err(kube::Error::BuildRequest)?)
            .await
    }

    async fn create_event(self: Arc<Self>, namespace: String, event: Value) -> Option<()> {
        let _queued = self.event_permits.try_acquire().ok()?;
        let _permit = self.call_permits[1].acquire().await;
        let url = Request::new(format!("/api/v1/namespaces/{namespace}/events"));
        let request = url
            .create(&PostParams::default(), event.to_string().into_bytes())
            .ok()?;
        let error = timeout(crate::CALL_TIMEOUT, self.kube.request_text(request))
            .await
            .ok()?
            .err()?;
        tracing::warn!(
            namespace,
            "an event was not written: {}",
            error_message(&error)
        );
        None
    }
}
