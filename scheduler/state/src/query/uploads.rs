//! What unfinished jobs need brought to nodes.

use std::collections::BTreeSet;

use berth_types::{GroupSpec, Import, JobSpec};

use crate::{Node, State};

/// Imports that are under way at a time.
const MAX_IMPORTS: usize = 256;
/// Nodes that are tried for one.
const MAX_IMPORTERS: usize = 3;

/// Nodes in service that would take a job. The order is stable, so that the same image goes to the node that has it.
pub fn importers<'a>(state: &'a State, spec: &'a JobSpec) -> impl Iterator<Item = &'a Node> {
    state.nodes.values().map(|node| &**node).filter(|node| {
        let takes = |group: &GroupSpec| group.constraints().allow_host(&*node.spec);
        node.is_schedulable() && spec.groups.iter().any(takes)
    })
}

/// The oldest jobs that wait for an image which some node can import.
pub fn imports(state: &State) -> Vec<Import> {
    let imports = state.importing.iter().filter_map(|id| {
        let spec = &state.jobs.get(id)?.spec;
        let nodes = importers(state, spec).take(MAX_IMPORTERS);
        Some(Import {
            job: *id,
            user: spec.user.clone(),
            account: spec.setup.as_ref()?.account.clone(),
            source: spec.awaited_image()?.source.clone(),
            nodes: nodes.map(|node| node.name().to_owned()).collect(),
        })
    });
    imports
        .filter(|import| !import.nodes.is_empty())
        .take(MAX_IMPORTS)
        .collect()
}

/// User and index of each upload.
pub fn uploads(state: &State) -> Vec<(String, String)> {
    let all = state.jobs.values().filter_map(|job| {
        let upload = job.spec.setup.as_ref()?.upload.as_ref()?;
        Some((&job.spec.user, &upload.index))
    });
    let each: BTreeSet<_> = all.collect();
    each.into_iter()
        .map(|(user, index)| (user.clone(), index.clone()))
        .collect()
}
