//! Nodes that options name. On a single machine, a job's list of nodes has loopback addresses, so those count as names too.

use berth_client::node_names::is_address;
pub(super) use berth_client::node_names::{rename, resolve};
use berth_slurm::options::Options;
use berth_slurm::settings::Settings;
use berth_slurm::values;

use super::host::Host;
use super::{Done, refuse};

/// With names for the addresses in a filter such as `--nodelist`.
pub(super) async fn in_filter(
    host: &Host,
    options: Options,
    filter: &'static str,
) -> Done<Options> {
    let Some(mut names) = options.read(filter, values::nodes)? else {
        return Ok(options);
    };
    resolve(&host.any_client()?, &mut names).await?;
    Ok(options.with(filter, &names.join(",")))
}

/// With names for the addresses in the node lists of `scontrol update` and `create`.
pub(super) async fn in_settings(host: &Host, mut settings: Settings) -> Done<Settings> {
    for list in settings.node_lists() {
        let mut names = values::nodes(list).unwrap_or_default();
        if names.iter().any(|name| is_address(name)) {
            resolve(&host.any_client()?, &mut names).await?;
            *list = names.join(",");
        }
    }
    Ok(settings)
}

/// With a `--nodelist` of nodes that exist. A misspelt one would look like a node without jobs. `localhost` is this node.
pub(super) async fn existing(host: &Host, options: Options) -> Done<Options> {
    let Some(mut names) = options.read("nodelist", values::nodes)? else {
        return Ok(options);
    };
    let nodes = host.patient(host.any_client()?).nodes().await?;
    rename(&nodes, &mut names);
    let known = std::collections::BTreeSet::from_iter(nodes.iter().map(|node| &node.spec.name));
    for name in names.iter_mut().filter(|name| !known.contains(&**name)) {
        if name == "localhost" {
            *name = host
                .variable("BERTH_NODE_NAME")
                .unwrap_or(host.caller()?.host);
        }
        if !known.contains(&*name) {
            return refuse(format!("Invalid node name {name}"));
        }
    }
    Ok(options.with("nodelist", &names.join(",")))
}
