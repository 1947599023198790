//! Commands that list, show, drain, quarantine, fence, reboot and remove nodes.

use std::io::Write;

use berth_cli_shared::values::resolve_nodes;
use berth_client::Client;
use berth_proto::v1;
use berth_types::NodeView;
use berth_types::hostlist;
use serde_json::{Value, json};

use crate::args::{NodeAction, NodeArgs};
use crate::context::CommandContext;
use crate::failure::{CliError, CliResult};
use crate::show::{CommandOutput, node};

/// `berth nodes`.
pub(crate) async fn list(context: &CommandContext) -> CliResult {
    let nodes = context.client()?.nodes().await?;
    context
        .printer
        .print(&node::list(&context.printer, &nodes))?;
    Ok(0)
}

/// Runs `berth node NAME` and the subcommands of `berth node`.
pub(crate) async fn run(context: &CommandContext, args: NodeArgs) -> CliResult {
    let client = context.client()?;
    match (args.action, args.name) {
        (Some(NodeAction::Fence { nodes }), _) => {
            let change = NodeOperation::Fence;
            apply_to_nodes(context, &client, &nodes, &change).await
        }
        (Some(NodeAction::Quarantine { nodes, gpu, reason }), _) => {
            let change = NodeOperation::Quarantine {
                gpus: &gpu,
                reason: &reason,
            };
            apply_to_nodes(context, &client, &nodes, &change).await
        }
        (Some(NodeAction::Return { nodes, gpu }), _) => {
            let change = NodeOperation::Return { gpus: &gpu };
            apply_to_nodes(context, &client, &nodes, &change).await
        }
        (
            Some(NodeAction::Reboot {
                nodes,
                at_once,
                evict,
                cancel,
            }),
            _,
        ) => {
            let change = NodeOperation::Reboot(v1::RebootRequest {
                name: String::new(),
                at_once,
                evict,
                cancel,
            });
            apply_to_nodes(context, &client, &nodes, &change).await
        }
        (Some(NodeAction::Remove { nodes }), _) => {
            apply_to_nodes(context, &client, &nodes, &NodeOperation::Remove).await
        }
        (None, Some(mut name)) => {
            berth_client::node_names::resolve(&client, std::slice::from_mut(&mut name)).await?;
            let node = find_by_prefix(&name, client.nodes().await?)?;
            context
                .printer
                .print(&node::detail(&context.printer, &node))?;
            Ok(0)
        }
        (None, None) => Err(CliError::usage("no node is named", "berth node NAME")),
    }
}

/// Drains nodes, with one call per node.
pub(crate) async fn drain(
    context: &CommandContext,
    client: &Client,
    nodes: &[String],
    reason: &str,
    evict: bool,
) -> CliResult {
    let change = NodeOperation::Drain { reason, evict };
    apply_to_nodes(context, client, nodes, &change).await
}

/// `berth undrain NODE…`.
pub(crate) async fn undrain(context: &CommandContext, nodes: &[String]) -> CliResult {
    let client = context.client()?;
    apply_to_nodes(context, &client, nodes, &NodeOperation::Undrain).await
}

enum NodeOperation<'a> {
    Drain { reason: &'a str, evict: bool },
    Undrain,
    Fence,
    Reboot(v1::RebootRequest),
    Remove,
    Quarantine { gpus: &'a [String], reason: &'a str },
    Return { gpus: &'a [String] },
}

/// Applies `change` to each node, continuing after errors. Names must be given in full.
async fn apply_to_nodes(
    context: &CommandContext,
    client: &Client,
    lists: &[String],
    change: &NodeOperation<'_>,
) -> CliResult {
    let names = resolve_nodes(client, lists).await?;
    let mut done: Vec<(String, String)> = Vec::new();
    let mut code = 0;
    for name in names {
        let result = match change {
            NodeOperation::Drain { reason, evict } => client.drain(&name, reason, *evict).await,
            NodeOperation::Undrain => client.undrain(&name).await,
            NodeOperation::Fence => client.fence(&name).await,
            NodeOperation::Reboot(request) => {
                let name = name.clone();
                client.reboot(v1::RebootRequest { name, ..*request }).await
            }
            NodeOperation::Remove => client.remove_node(&name).await,
            NodeOperation::Quarantine { gpus, reason } => {
                for gpu in gpu_targets(gpus) {
                    let result = client.quarantine(&name, gpu, reason).await;
                    record_result(context, &name, result, &mut done, &mut code)?;
                }
                continue;
            }
            NodeOperation::Return { gpus } => {
                for gpu in gpu_targets(gpus) {
                    let result = client.return_to_service(&name, gpu).await;
                    record_result(context, &name, result, &mut done, &mut code)?;
                }
                continue;
            }
        };
        record_result(context, &name, result, &mut done, &mut code)?;
    }
    if !context.printer.is_human_readable() {
        let values: Vec<Value> = done
            .iter()
            .map(|(name, text)| json!({ "name": name, "text": text }))
            .collect();
        context.printer.print(&CommandOutput {
            text: String::new(),
            json: json!({ "nodes": values }),
            names: done.into_iter().map(|(name, _)| name).collect(),
        })?;
    }
    Ok(code)
}

/// Returns the named GPUs, or a single `None` for the whole node.
fn gpu_targets(gpus: &[String]) -> Vec<Option<String>> {
    match gpus {
        [] => vec![None],
        named => named.iter().cloned().map(Some).collect(),
    }
}

fn record_result(
    context: &CommandContext,
    name: &str,
    result: Result<String, berth_client::Error>,
    done: &mut Vec<(String, String)>,
    code: &mut u8,
) -> Result<(), CliError> {
    match result.map_err(CliError::from) {
        Ok(text) => {
            if context.printer.is_human_readable() {
                writeln!(std::io::stdout().lock(), "{text}")?;
            }
            done.push((name.to_owned(), text));
        }
        Err(error) => {
            *code = error.exit_code();
            error.print(&mut std::io::stderr().lock(), false);
        }
    }
    Ok(())
}

/// Finds a node by its exact name, or by a unique prefix.
fn find_by_prefix(name: &str, nodes: Vec<NodeView>) -> Result<NodeView, CliError> {
    let exact = nodes.iter().any(|n| n.spec.name == name);
    let mut found: Vec<NodeView> = nodes
        .into_iter()
        .filter(|n| n.spec.name == name || (!exact && n.spec.name.starts_with(name)))
        .collect();
    match found.len() {
        0 => Err(CliError::NotFound {
            message: format!("there is no node `{name}`"),
            hint: "`berth nodes` lists all of them".into(),
        }),
        1 => Ok(found.remove(0)),
        _ => {
            let names = hostlist::fold(found.iter().map(|n| n.spec.name.as_str()));
            Err(CliError::NotFound {
                message: format!("`{name}` matches several nodes: {names}"),
                hint: "give the whole name".into(),
            })
        }
    }
}
