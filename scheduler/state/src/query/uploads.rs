//! Lists the container images and uploads that unfinished jobs need.

use std::collections::BTreeSet;

use berth_types::{GroupSpec, ImageImport, JobSpec};

use crate::{Node, State};

/// The maximum number of concurrent image imports.
const MAX_IMPORTS: usize = 256;
/// The maximum number of nodes tried for one import.
const MAX_IMPORTERS: usize = 3;

/// Returns the schedulable nodes that would admit a job. The order is stable, so that an image goes to the node that
/// already has it.
pub fn importers<'a>(state: &'a State, spec: &'a JobSpec) -> impl Iterator<Item = &'a Node> {
    state.nodes.values().map(|node| &**node).filter(|node| {
        let admits = |group: &GroupSpec| group.constraints().accepts_host(&*node.spec);
        node.is_schedulable() && spec.groups.iter().any(admits)
    })
}

/// The oldest jobs that wait for an image which some node can import.
pub fn pending_imports(state: &State) -> Vec<ImageImport> {
    let imports = state.importing.iter().filter_map(|id| {
        let spec = &state.jobs.get(id)?.spec;
        let nodes = importers(state, spec).take(MAX_IMPORTERS);
        Some(ImageImport {
            job: *id,
            user: spec.user.clone(),
            account: spec.setup.as_ref()?.account.clone(),
            source: spec.unpinned_image()?.source.clone(),
            nodes: nodes.map(|node| node.name().to_owned()).collect(),
        })
    });
    imports
        .filter(|import| !import.nodes.is_empty())
        .take(MAX_IMPORTS)
        .collect()
}

/// Returns the user and index of each upload that an unfinished job refers to.
pub fn referenced_uploads(state: &State) -> Vec<(String, String)> {
    let mut unique = BTreeSet::new();
    for job in state.jobs.values() {
        for archive in job.spec.setup.iter().flat_map(|setup| setup.archives()) {
            unique.insert((&job.spec.user, &archive.index));
        }
    }
    unique
        .into_iter()
        .map(|(user, index)| (user.clone(), index.clone()))
        .collect()
}
