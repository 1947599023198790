//! `/targets`: everything that serves metrics, as Prometheus' `http_sd_configs` reads it.

use std::collections::BTreeMap;

use axum::extract::{RawQuery, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response as Answer};
use berth_api::{Request, Response};
use berth_types::{ApiError, NodeView};
use serde::Serialize;

use super::{Source, cluster, nonsense, read, unavailable};
use crate::shared::Shared;

/// Addresses with the same labels.
#[derive(Serialize)]
struct Target {
    targets: [String; 1],
    labels: BTreeMap<String, String>,
}

pub(super) async fn page(State(source): State<Source>, RawQuery(query): RawQuery) -> Answer {
    let (masters, nodes) = match query.as_deref() {
        None | Some("") => (true, true),
        Some("role=master") => (true, false),
        Some("role=node") => (false, true),
        Some(_) => {
            let words = "write /targets, /targets?role=master or /targets?role=node\n";
            return (StatusCode::BAD_REQUEST, words).into_response();
        }
    };
    let shared = &source.shared;
    let mut targets = Vec::new();
    if masters {
        targets.extend(of_masters(shared));
    }
    if nodes {
        match of_nodes(shared).await {
            Ok(nodes) => targets.extend(nodes),
            Err(error) => return unavailable(&error),
        }
    }
    let text = serde_json::to_string(&targets).expect("texts are JSON");
    ([(header::CONTENT_TYPE, "application/json")], text).into_response()
}

fn target<'a>(
    shared: &Shared,
    role: &'a str,
    address: String,
    labels: impl IntoIterator<Item = (String, &'a str)>,
) -> Target {
    let scheme = match shared.acceptor {
        Some(_) => "https",
        None => "http",
    };
    // Labels that begin with two underscores are for `relabel_configs`, and gone after them.
    let own = [("__scheme__", scheme), ("__meta_berth_role", role)];
    let own = own.map(|(name, value)| (name.to_owned(), value));
    let labels = own.into_iter().chain(labels);
    let filled = labels.filter(|(_, value)| !value.is_empty());
    Target {
        targets: [address],
        labels: filled
            .map(|(name, value)| (name, value.to_owned()))
            .collect(),
    }
}

fn of_masters(shared: &Shared) -> Vec<Target> {
    let masters = shared.masters.borrow();
    let masters = masters.iter().map(|(id, info)| {
        let id = id.to_string();
        let labels = [("master".to_owned(), id.as_str())];
        target(shared, "master", info.address.clone(), labels)
    });
    masters.collect()
}

async fn of_nodes(shared: &Shared) -> Result<Vec<Target>, ApiError> {
    let Response::Nodes(nodes) = read(shared, Request::ListNodes).await? else {
        return Err(nonsense());
    };
    let served = |node: &&NodeView| !node.spec.metrics.is_empty() && !cluster::is_away(node);
    let targets = nodes.iter().filter(served).map(|node| {
        let spec = &node.spec;
        let model = spec.gpus.first().map_or("", |gpu| gpu.model.as_str());
        let own = [
            ("node", &*spec.name),
            ("rack", &*spec.rack),
            ("gpu_model", model),
        ];
        let own = own.map(|(name, value)| (name.to_owned(), value));
        let labels = spec.labels.iter();
        let labels = labels.map(|(name, value)| (meta(name), value.as_str()));
        target(
            shared,
            "node",
            spec.metrics.clone(),
            own.into_iter().chain(labels),
        )
    });
    Ok(targets.collect())
}

/// The name of a node's label as one of Prometheus.
fn meta(name: &str) -> String {
    let allowed = |c: char| if c.is_ascii_alphanumeric() { c } else { '_' };
    let name: String = name.chars().map(allowed).collect();
    format!("__meta_berth_label_{name}")
}
