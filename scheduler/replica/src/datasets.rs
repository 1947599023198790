//! Who reads a job's `s3://` datasets, and with which keys.

use std::sync::Arc;

use berth_agent_protocol::TaskStores;
use berth_api::Response;
use berth_state::State;
use berth_types::cluster_version::RELEASE_0_5;
use berth_types::object_store::dataset::is_s3;
use berth_types::{JobEnvironment, JobSpec, StoreLocation, StoreUrl};

use crate::leader::Leader;
use crate::object_store::user_access;

/// The S3 datasets in a job's `expanded` environment, with its user's sealed keys. The agent reports invalid URLs.
pub(crate) fn stores_for(
    state: &State,
    spec: &JobSpec,
    expanded: Option<&JobEnvironment>,
) -> Option<Arc<TaskStores>> {
    let mut locations = Vec::new();
    for source in expanded.iter().flat_map(|setup| setup.datasets.values()) {
        if state.cluster_version >= RELEASE_0_5
            && is_s3(source)
            && let Ok(url) = StoreUrl::parse(source)
        {
            let access = user_access(spec, &url, state.secrets_of(&spec.user));
            locations.push(StoreLocation { url, access });
        }
    }
    if locations.is_empty() {
        return None;
    }
    Some(Arc::new(TaskStores {
        datasets: locations,
        ..TaskStores::default()
    }))
}

impl Leader<'_> {
    /// Also considers pools that have no node at the moment.
    pub(crate) fn find_s3_program(&self, user: &str) -> Response {
        let mut pool_nodes = self.pools.templates();
        let exists = self.state.has_s3_program(user)
            || pool_nodes.any(|node| node.admission.has_s3_program(user));
        Response::S3Program { exists }
    }
}
