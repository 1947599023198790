//! Nodes: list, show, take out of service, put back, fence, reboot, remove.

use std::io::Write;

use berth_client::Client;
use berth_frontend::values::nodes_in;
use berth_proto::v1;
use berth_types::NodeView;
use berth_types::hostlist;
use serde_json::{Value, json};

use crate::args::{Node, NodeAction};
use crate::context::Context;
use crate::failure::{Failure, Outcome};
use crate::show::{View, node};

/// `berth nodes`.
pub(crate) async fn list(context: &Context) -> Outcome {
    let nodes = context.client()?.nodes().await?;
    context.screen.print(&node::list(&context.screen, &nodes))?;
    Ok(0)
}

/// `berth node NAME` and `berth node fence NAME`.
pub(crate) async fn one(context: &Context, args: Node) -> Outcome {
    let client = context.client()?;
    match (args.action, args.name) {
        (Some(NodeAction::Fence { nodes }), _) => {
            let calls = Change::Fence;
            change(context, &client, &nodes, &calls).await
        }
        (Some(NodeAction::Quarantine { nodes, gpu, reason }), _) => {
            let calls = Change::Quarantine {
                gpus: &gpu,
                reason: &reason,
            };
            change(context, &client, &nodes, &calls).await
        }
        (Some(NodeAction::Return { nodes, gpu }), _) => {
            let calls = Change::Return { gpus: &gpu };
            change(context, &client, &nodes, &calls).await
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
            let calls = Change::Reboot(v1::RebootRequest {
                name: String::new(),
                at_once,
                evict,
                cancel,
            });
            change(context, &client, &nodes, &calls).await
        }
        (Some(NodeAction::Remove { nodes }), _) => {
            change(context, &client, &nodes, &Change::Remove).await
        }
        (None, Some(mut name)) => {
            berth_client::node_names::resolve(&client, std::slice::from_mut(&mut name)).await?;
            let node = choose(&name, client.nodes().await?)?;
            context
                .screen
                .print(&node::detail(&context.screen, &node))?;
            Ok(0)
        }
        (None, None) => Err(Failure::usage("no node is named", "berth node NAME")),
    }
}

/// Takes nodes out of service, each by its own call.
pub(crate) async fn drain(
    context: &Context,
    client: &Client,
    nodes: &[String],
    reason: &str,
    evict: bool,
) -> Outcome {
    let calls = Change::Drain { reason, evict };
    change(context, client, nodes, &calls).await
}

/// `berth undrain NODE…`.
pub(crate) async fn undrain(context: &Context, nodes: &[String]) -> Outcome {
    let client = context.client()?;
    change(context, &client, nodes, &Change::Undrain).await
}

enum Change<'a> {
    Drain { reason: &'a str, evict: bool },
    Undrain,
    Fence,
    Reboot(v1::RebootRequest),
    Remove,
    Quarantine { gpus: &'a [String], reason: &'a str },
    Return { gpus: &'a [String] },
}

/// Makes a change to each of the nodes, whose names have to be given in full. Tries all; fails if one failed.
async fn change(
    context: &Context,
    client: &Client,
    lists: &[String],
    change: &Change<'_>,
) -> Outcome {
    let names = nodes_in(client, lists).await?;
    let mut done: Vec<(String, String)> = Vec::new();
    let mut code = 0;
    for name in names {
        let result = match change {
            Change::Drain { reason, evict } => client.drain(&name, reason, *evict).await,
            Change::Undrain => client.undrain(&name).await,
            Change::Fence => client.fence(&name).await,
            Change::Reboot(request) => {
                let name = name.clone();
                client.reboot(v1::RebootRequest { name, ..*request }).await
            }
            Change::Remove => client.remove_node(&name).await,
            Change::Quarantine { gpus, reason } => {
                for gpu in each(gpus) {
                    let result = client.quarantine(&name, gpu, reason).await;
                    note(context, &name, result, &mut done, &mut code)?;
                }
                continue;
            }
            Change::Return { gpus } => {
                for gpu in each(gpus) {
                    let result = client.put_back(&name, gpu).await;
                    note(context, &name, result, &mut done, &mut code)?;
                }
                continue;
            }
        };
        note(context, &name, result, &mut done, &mut code)?;
    }
    if !context.screen.for_people() {
        let values: Vec<Value> = done
            .iter()
            .map(|(name, text)| json!({ "name": name, "text": text }))
            .collect();
        context.screen.print(&View {
            text: String::new(),
            value: json!({ "nodes": values }),
            names: done.into_iter().map(|(name, _)| name).collect(),
        })?;
    }
    Ok(code)
}

/// The GPUs named, or none for the node as a whole.
fn each(gpus: &[String]) -> Vec<Option<String>> {
    match gpus {
        [] => vec![None],
        named => named.iter().cloned().map(Some).collect(),
    }
}

fn note(
    context: &Context,
    name: &str,
    result: Result<String, berth_client::Error>,
    done: &mut Vec<(String, String)>,
    code: &mut u8,
) -> Result<(), Failure> {
    match result.map_err(Failure::from) {
        Ok(text) => {
            if context.screen.for_people() {
                writeln!(std::io::stdout().lock(), "{text}")?;
            }
            done.push((name.to_owned(), text));
        }
        Err(failure) => {
            *code = failure.exit_code();
            failure.print(&mut std::io::stderr().lock(), false);
        }
    }
    Ok(())
}

/// The node of this name, or the only one whose name starts so.
fn choose(name: &str, nodes: Vec<NodeView>) -> Result<NodeView, Failure> {
    let exact = nodes.iter().any(|n| n.spec.name == name);
    let mut found: Vec<NodeView> = nodes
        .into_iter()
        .filter(|n| n.spec.name == name || (!exact && n.spec.name.starts_with(name)))
        .collect();
    match found.len() {
        0 => Err(Failure::Named {
            what: format!("there is no node `{name}`"),
            hint: "`berth nodes` lists all of them".into(),
        }),
        1 => Ok(found.remove(0)),
        _ => {
            let names = hostlist::fold(found.iter().map(|n| n.spec.name.as_str()));
            Err(Failure::Named {
                what: format!("`{name}` matches several nodes: {names}"),
                hint: "give the whole name".into(),
            })
        }
    }
}
