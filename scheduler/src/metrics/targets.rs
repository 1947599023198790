//! The `/targets` endpoint: lists the masters and nodes that serve metrics, in the format of Prometheus'
//! `http_sd_configs`.

use std::collections::BTreeMap;

use axum::extract::{RawQuery, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response as ApiResponse};
use berth_api::{Request, Response};
use berth_types::{ApiError, NodeView};
use serde::Serialize;

use super::{MetricsSource, cluster, read, unavailable, unexpected_response};
use crate::shared::MasterContext;

/// Addresses with the same labels.
#[derive(Serialize)]
struct TargetGroup {
    targets: [String; 1],
    labels: BTreeMap<String, String>,
}

pub(super) async fn list_targets(
    State(source): State<MetricsSource>,
    RawQuery(query): RawQuery,
) -> ApiResponse {
    let (masters, nodes) = match query.as_deref() {
        None | Some("") => (true, true),
        Some("role=master") => (true, false),
        Some("role=node") => (false, true),
        Some(_) => {
            let usage = "write /targets, /targets?role=master or /targets?role=node\n";
            return (StatusCode::BAD_REQUEST, usage).into_response();
        }
    };
    let shared = &source.shared;
    let mut targets = Vec::new();
    if masters {
        targets.extend(master_targets(shared));
    }
    if nodes {
        match node_targets(shared).await {
            Ok(nodes) => targets.extend(nodes),
            Err(error) => return unavailable(&error),
        }
    }
    let text = serde_json::to_string(&targets).expect("texts are JSON");
    ([(header::CONTENT_TYPE, "application/json")], text).into_response()
}

fn target<'a>(
    shared: &MasterContext,
    role: &'a str,
    address: String,
    labels: impl IntoIterator<Item = (String, &'a str)>,
) -> TargetGroup {
    let scheme = match shared.acceptor {
        Some(_) => "https",
        None => "http",
    };
    // Labels that begin with two underscores are for `relabel_configs`, and are dropped after relabelling.
    let builtin = [("__scheme__", scheme), ("__meta_berth_role", role)];
    let builtin = builtin.map(|(name, value)| (name.to_owned(), value));
    let labels = builtin.into_iter().chain(labels);
    let non_empty = labels.filter(|(_, value)| !value.is_empty());
    TargetGroup {
        targets: [address],
        labels: non_empty
            .map(|(name, value)| (name, value.to_owned()))
            .collect(),
    }
}

fn master_targets(shared: &MasterContext) -> Vec<TargetGroup> {
    let masters = shared.masters.borrow();
    let masters = masters.iter().map(|(id, info)| {
        let id = id.to_string();
        let labels = [("master".to_owned(), id.as_str())];
        target(shared, "master", info.address.clone(), labels)
    });
    masters.collect()
}

async fn node_targets(shared: &MasterContext) -> Result<Vec<TargetGroup>, ApiError> {
    let Response::Nodes(nodes) = read(shared, Request::ListNodes).await? else {
        return Err(unexpected_response());
    };
    let serves_metrics =
        |node: &&NodeView| !node.spec.metrics.is_empty() && !cluster::is_scaled_down(node);
    let targets = nodes.iter().filter(serves_metrics).map(|node| {
        let spec = &node.spec;
        let model = spec.gpus.first().map_or("", |gpu| gpu.model.as_str());
        let builtin = [
            ("node", &*spec.name),
            ("rack", &*spec.rack),
            ("gpu_model", model),
        ];
        let builtin = builtin.map(|(name, value)| (name.to_owned(), value));
        let labels = spec.labels.iter();
        let labels = labels.map(|(name, value)| (meta_label(name), value.as_str()));
        target(
            shared,
            "node",
            spec.metrics.clone(),
            builtin.into_iter().chain(labels),
        )
    });
    Ok(targets.collect())
}

/// Converts a node label's name to a Prometheus meta label.
fn meta_label(name: &str) -> String {
    let sanitise = |c: char| if c.is_ascii_alphanumeric() { c } else { '_' };
    let name: String = name.chars().map(sanitise).collect();
    format!("__meta_berth_label_{name}")
}
