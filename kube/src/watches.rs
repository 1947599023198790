//! One watch for each kind. A kind that Kubernetes does not have is empty until somebody installs it.

use std::time::Duration;

use berth_pods::Kind;
use futures_util::StreamExt;
use kube::api::{Api, ApiResource, DynamicObject};
use kube::runtime::watcher::{self, Event, watcher};
use prometheus_client::metrics::counter::Counter;
use serde_json::Value;
use tokio::sync::mpsc::Sender;
use tokio::sync::mpsc::error::SendError;
use tokio::time::{sleep, timeout};

use crate::writes::words;

/// Between two looks for a kind that is not there.
const LOOK_AGAIN: Duration = Duration::from_secs(5);

/// Between two attempts to list an optional kind that is forbidden.
const ASK_AGAIN: Duration = Duration::from_secs(60);

pub(crate) enum Seen {
    ListBegins,
    ListEnds,
    /// And whether it still exists.
    Object(Value, bool),
}

type News = (Kind, Seen);

/// The preferred version of the group that has the kind.
async fn discover(kube: &kube::Client, kind: Kind) -> kube::Result<Option<ApiResource>> {
    let (group, plural, only) = kind.resource();
    let resource = |version: &str, api_version: &str| ApiResource {
        group: group.into(),
        version: version.into(),
        api_version: api_version.into(),
        kind: String::new(),
        plural: plural.into(),
    };
    if group.is_empty() {
        return Ok(Some(resource("v1", "v1")));
    }
    let groups = kube.list_api_groups().await?.groups;
    let versions = groups
        .into_iter()
        .find(|own| own.name == group)
        .map(|own| own.versions);
    for own in versions.unwrap_or_default() {
        if only.is_some_and(|only| only != own.version) {
            continue;
        }
        let served = kube.list_api_group_resources(&own.group_version).await?;
        if served.resources.iter().any(|own| own.name == plural) {
            return Ok(Some(resource(&own.version, &own.group_version)));
        }
    }
    Ok(None)
}

fn seen(mut object: DynamicObject, exists: bool) -> Seen {
    object.metadata.managed_fields = None;
    object.data["metadata"] = serde_json::to_value(object.metadata).unwrap_or_default();
    Seen::Object(object.data, exists)
}

/// Roles that were written for earlier releases lack these kinds, and pods must still start.
fn is_optional(kind: Kind) -> bool {
    let (group, plural, _) = kind.resource();
    matches!(
        group,
        "policy" | "kubeflow.org" | "trainer.kubeflow.org" | "ray.io"
    ) || plural == "resourceclaimtemplates"
}

/// Until nobody listens.
pub(crate) async fn watch(
    kube: kube::Client,
    kind: Kind,
    news: Sender<News>,
    errors: Counter,
) -> Result<(), SendError<News>> {
    let mut is_empty = false;
    loop {
        match timeout(crate::TIMEOUT, discover(&kube, kind)).await {
            Ok(Ok(Some(resource))) => {
                is_empty = false;
                follow(Api::all_with(kube.clone(), &resource), kind, &news, &errors).await?;
            }
            _ if is_empty => {}
            Ok(Ok(None)) => {
                is_empty = true;
                news.send((kind, Seen::ListBegins)).await?;
                news.send((kind, Seen::ListEnds)).await?;
            }
            Ok(Err(error)) => tracing::warn!(?kind, "cannot ask Kubernetes: {}", words(&error)),
            Err(_) => tracing::warn!(?kind, "Kubernetes does not answer"),
        }
        sleep(LOOK_AGAIN).await;
    }
}

/// Until the kind is removed. A watch that has expired begins with a new list.
async fn follow(
    api: Api<DynamicObject>,
    kind: Kind,
    news: &Sender<News>,
    errors: &Counter,
) -> Result<(), SendError<News>> {
    use watcher::Error::{InitialListFailed, WatchFailed, WatchStartFailed};
    // A connection that has died in silence is noticed when its watch should have ended.
    let (mut events, mut failures) = (
        watcher(api, watcher::Config::default().timeout(60)).boxed(),
        0,
    );
    while let Some(event) = events.next().await {
        let seen = match event {
            Ok(Event::Init) => Seen::ListBegins,
            Ok(Event::InitDone) => Seen::ListEnds,
            Ok(Event::Apply(object) | Event::InitApply(object)) => seen(object, true),
            Ok(Event::Delete(object)) => seen(object, false),
            Err(InitialListFailed(kube::Error::Api(status)))
                if status.code == 403 && is_optional(kind) =>
            {
                tracing::warn!(
                    ?kind,
                    "counts as empty until the bridge's role allows it: {}",
                    status.message
                );
                errors.inc();
                news.send((kind, Seen::ListEnds)).await?;
                // An API server that has just started does not know the role yet.
                failures += 1;
                sleep(ASK_AGAIN.min(failures * crate::PAUSE)).await;
                continue;
            }
            Err(error) => {
                let why = match error {
                    InitialListFailed(kube::Error::Api(own))
                    | WatchStartFailed(kube::Error::Api(own))
                    | WatchFailed(kube::Error::Api(own))
                        if own.code == 404 =>
                    {
                        break;
                    }
                    InitialListFailed(own) | WatchStartFailed(own) | WatchFailed(own) => {
                        words(&own)
                    }
                    other => other.to_string(),
                };
                tracing::warn!(
                    ?kind,
                    "a watch has failed, and no pod starts before each kind was listed: {why}"
                );
                errors.inc();
                failures += 1;
                sleep(LOOK_AGAIN.min(failures * crate::PAUSE / 2)).await;
                continue;
            }
        };
        if !matches!(seen, Seen::ListBegins) {
            failures = 0;
        }
        news.send((kind, seen)).await?;
    }
    Ok(())
}
