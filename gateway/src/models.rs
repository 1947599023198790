//! `/v1/models`: every name that leads to one service, with what its replicas say of the model, such as `max_model_len`.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use axum::Extension;
use axum::body::Body;
use axum::extract::{Path, State};
use http_body_util::{BodyExt, Either, Full, Limited};
use hyper::header::HOST;
use hyper::{Request, Response};
use serde_json::{Value, json};
use tokio::task::JoinSet;

use crate::error::{Refusal, json};
use crate::replica::{Replica, lock};
use crate::service::Service;
use crate::table::{Caller, Table};

/// A replica is asked again after so long.
const FRESH: Duration = Duration::from_secs(10);
/// A replica that takes longer does not delay the list.
const PATIENCE: Duration = Duration::from_secs(1);
const MOST_BYTES: usize = 4 << 20;

type Shared = State<Arc<Mutex<Table>>>;

/// The entries of a replica's own list. They outlast the replica, for a service that has scaled to zero.
#[derive(Default)]
pub(crate) struct Cards {
    asked: Option<Instant>,
    entries: Arc<Vec<Value>>,
}

async fn ask(replica: &Replica) -> Option<Vec<Value>> {
    let request = Request::get("/v1/models").header(HOST, &replica.address);
    let request = request.body(Either::Left(Full::default())).ok()?;
    let mut connection = replica.connect(false).await.ok()?;
    let body = connection.send(request).await.ok()?.into_body();
    let body = Limited::new(body, MOST_BYTES).collect().await.ok()?;
    let mut list: Value = serde_json::from_slice(&body.to_bytes()).ok()?;
    Some(std::mem::take(list.get_mut("data")?.as_array_mut()?))
}

async fn cards_of(service: &Service) -> Arc<Vec<Value>> {
    let mut cards = service.cards.lock().await;
    let replica = {
        let state = lock(&service.state);
        (state.ready_replica()).filter(|_| !state.balancer.route().models.is_empty())
    };
    if let Some(replica) = replica.filter(|_| cards.asked.is_none_or(|at| at.elapsed() >= FRESH)) {
        cards.asked = Some(Instant::now());
        if let Ok(Some(entries)) = tokio::time::timeout(PATIENCE, ask(&replica)).await {
            cards.entries = Arc::new(entries);
        }
    }
    Arc::clone(&cards.entries)
}

/// The service's own name stands for its first model.
fn entry(id: &str, service: &Service, cards: &[Value]) -> Value {
    let card = (cards.iter().find(|card| card["id"] == id))
        .or(cards.first().filter(|_| service.is_called(id)));
    let mut entry = card
        .filter(|card| card.is_object())
        .cloned()
        .unwrap_or(json!({ "created": 0 }));
    entry["id"] = id.into();
    entry["object"] = "model".into();
    entry["owned_by"] = service.name.user.as_str().into();
    entry
}

pub(crate) async fn list(
    State(table): Shared,
    Extension(caller): Extension<Caller>,
) -> Response<Body> {
    let services = Vec::from_iter(lock(&table).of(&caller).cloned());
    let asked = services
        .into_iter()
        .map(|service| async move { (cards_of(&service).await, service) });
    let mut services = JoinSet::from_iter(asked).join_all().await;
    services.sort_by(|one, other| one.1.name.cmp(&other.1.name));
    let mut data = Vec::new();
    for (cards, service) in services {
        let leads_here = |id: &String| {
            let found = lock(&table).serving(&caller, Some(id));
            found.is_ok_and(|found| Arc::ptr_eq(&found, &service))
        };
        let names = [service.name.name.clone(), service.name.to_string()];
        let name = names.into_iter().find(leads_here);
        let mut listed = lock(&service.state).balancer.route().models.clone();
        listed.retain(|id| Some(id) != name.as_ref() && leads_here(id));
        data.extend(
            name.iter()
                .chain(&listed)
                .map(|id| entry(id, &service, &cards)),
        );
    }
    json(&json!({ "object": "list", "data": data }))
}

pub(crate) async fn one(
    State(table): Shared,
    Extension(caller): Extension<Caller>,
    Path(id): Path<String>,
) -> Response<Body> {
    let found = lock(&table).serving(&caller, Some(&id));
    match found {
        Ok(service) => json(&entry(&id, &service, &cards_of(&service).await)),
        Err(refusal) => Refusal::response(refusal),
    }
}
