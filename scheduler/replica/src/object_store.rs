//! Where a job's durable checkpoints go, whose keys open a URL, and what the leader asks its shell to do in a store.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use berth_planner::policy::is_pool_node_name;
use berth_state::{Job, State};
use berth_template::JobInstance;
use berth_types::admission::PODS_ONLY_USER;
use berth_types::cluster_version::RELEASE_0_5;
use berth_types::object_store::{bucket_suffix, job_dir_url, setting};
use berth_types::{
    CheckpointKey, CheckpointRecord, CheckpointSpec, Epoch, JobId, JobSpec, NodeSpec, SealedSecret,
    StoreAccess, StoreLocation, StoreOwner, StoreUrl, StoreUrlError, TaskSecret,
};

/// The site's store, without its credentials.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SiteStore {
    pub url: StoreUrl,
    /// Whether it takes the checkpoints of jobs without a `checkpoint.dir`.
    pub checkpoints: bool,
    /// How long a job's objects stay after its end.
    pub retention_ms: u64,
    /// The nodes that get its keys: names, or prefixes followed by `*`.
    pub trusted_nodes: Vec<String>,
    /// The `[[pools]]` tables. Their nodes get the keys too, as do those of the pools in the log.
    pub trusted_pools: Vec<String>,
}

impl SiteStore {
    /// True if the checkpoints of a job without a bucket of its own go here.
    pub fn takes_checkpoints(&self, settings: &CheckpointSpec) -> bool {
        self.checkpoints && !settings.has_shared_dir() && settings.copies != Some(0)
    }

    /// Only the name counts, which a certificate proves. An agent chooses its own users and labels, the pool's included.
    fn trusts<'a>(&self, node: &str, logged_pools: impl IntoIterator<Item = &'a String>) -> bool {
        let is_match = |pattern: &String| match pattern.strip_suffix('*') {
            Some(prefix) => node.starts_with(prefix),
            None => pattern == node,
        };
        self.trusted_nodes.iter().any(is_match)
            || self
                .trusted_pools
                .iter()
                .any(|pool| is_pool_node_name(pool, node))
            || logged_pools
                .into_iter()
                .any(|pool| is_pool_node_name(pool, node))
    }

    /// `checkpoints/USER`. A name of more or less than one segment would overlap with other users' directories.
    pub fn checkpoint_root(&self, user: &str) -> Result<StoreUrl, StoreUrlError> {
        if user.is_empty() || user.contains('/') {
            return Err(StoreUrlError::Segment);
        }
        self.url.join("checkpoints")?.join(user)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreRequest {
    pub job: JobId,
    /// The job's directory. Its access is still sealed.
    pub job_dir: StoreLocation,
    pub operation: StoreOperation,
}

/// Each is idempotent, since this or a later leader may repeat it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StoreOperation {
    /// Merges the manifests of the uploaded shards, and yields the one durable record.
    Commit {
        epoch: Epoch,
        step: u64,
        shards: u32,
    },
    /// Deletes checkpoints and abandoned uploads, and yields no record.
    Prune {
        /// This and all later ones stay. `None` sets no bound.
        before: Option<CheckpointKey>,
        keep: Vec<CheckpointKey>,
        /// The steps that this cluster may have written. All others stay.
        own: Option<RangeInclusive<CheckpointKey>>,
    },
    /// Yields the committed checkpoints, newest first.
    List { limit: usize },
}

impl StoreOperation {
    pub fn deletes(&self, step: CheckpointKey) -> bool {
        let Self::Prune { before, keep, own } = self else {
            return false;
        };
        own.as_ref().is_some_and(|own| own.contains(&step))
            && before.is_none_or(|before| step < before)
            && !keep.contains(&step)
    }
}

/// Repeats the request's job and operation, since it may arrive in a later term.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreAnswer {
    pub job: JobId,
    pub operation: StoreOperation,
    pub result: Result<Vec<CheckpointRecord>, StoreFailure>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreFailure {
    /// An object is missing, corrupt or in conflict, so repeating the operation alone cannot help.
    pub is_damage: bool,
    pub reason: String,
}

/// The directory of a job's durable checkpoints, or `None` if it is not to have any. Expands the job's templates.
pub fn job_store_dir(
    state: &State,
    site: Option<&SiteStore>,
    job: &Job,
) -> Result<Option<StoreUrl>, StoreUrlError> {
    let settings = &job.spec.checkpoint;
    let root = if settings.has_store_dir() {
        StoreUrl::parse(&expanded_dir(state, job))?
    } else if let Some(site) = site
        && site.takes_checkpoints(settings)
        && job.kind().is_run_by_agents()
        && state.cluster_version >= RELEASE_0_5
    {
        site.checkpoint_root(&job.spec.user)?
    } else {
        return Ok(None);
    };
    Ok(Some(job_dir_url(
        &root,
        job.id,
        job.original_submitted_ms(),
    )))
}

/// The directory that the log has for a job, or else the one that it would get.
pub(crate) fn store_dir(state: &State, site: Option<&SiteStore>, job: &Job) -> Option<StoreUrl> {
    if let Some(store) = state.job_stores.get(&job.id) {
        return Some(store.url.clone());
    }
    // A stub does not say where its job's checkpoints belong.
    if job.is_orphaned() && job.spec.is_orphan_stub() {
        return None;
    }
    job_store_dir(state, site, job).ok()?
}

/// Adds the access to a URL within a job's own directory.
pub(crate) fn store_location(
    state: &State,
    site: Option<&SiteStore>,
    spec: &JobSpec,
    url: StoreUrl,
) -> StoreLocation {
    let mut access = checkpoint_access(site, spec, &url, state.secrets_of(&spec.user));
    // With the user's endpoint, the same URL would name another bucket.
    if access.owner == StoreOwner::User && !spec.checkpoint.has_store_dir() {
        access.deny("the job's checkpoints are outside the leader's `object_store.url`".to_owned());
    }
    StoreLocation { url, access }
}

/// True if a job's attempt must not be launched yet, because its store may be ahead of the restored log.
pub(crate) fn awaits_listing(state: &State, site: Option<&SiteStore>, job: &Job) -> bool {
    state.is_store_unlisted(job.id)
        && job.task_counts.assigned > 0
        && !state.predates_restore(job.epoch)
        && !state.skips_listing(job)
        && store_dir(state, site, job).is_some()
}

fn expanded_dir(state: &State, job: &Job) -> String {
    let empty = BTreeMap::new();
    let mut instance = JobInstance {
        id: job.id,
        element: job.element,
        parameters: job.parameters.as_deref().unwrap_or(&empty),
    };
    // A rerun of some elements presents itself as the original array.
    if let Some(element) = &mut instance.element
        && let Some(parent) = state.job(element.array)
        && let Some(array) = &parent.spec.array
    {
        element.array = array.identity(element.array).id;
    }
    berth_template::expand_job(&job.spec, instance).checkpoint_dir
}

/// True if the node may be given the keys of `access`.
pub fn may_use_store<'a>(
    site: Option<&SiteStore>,
    logged_pools: impl IntoIterator<Item = &'a String>,
    node: &NodeSpec,
    access: &StoreAccess,
) -> bool {
    let users = &node.admission.users;
    let is_entitled = match access.owner {
        StoreOwner::User => users.is_empty() || users.contains(&access.user),
        StoreOwner::Site => {
            *users != [PODS_ONLY_USER]
                && node.admission.owners.is_empty()
                && site.is_some_and(|site| site.trusts(&node.name, logged_pools))
        }
    };
    node.admission.capabilities.object_store && is_entitled
}

/// The access to a checkpoint's URL. It is the site's only under the user's own directory in the site's store, and never
/// under the job's `checkpoint.dir`.
pub fn checkpoint_access<'a>(
    site: Option<&SiteStore>,
    spec: &JobSpec,
    url: &StoreUrl,
    secrets: impl IntoIterator<Item = &'a SealedSecret>,
) -> StoreAccess {
    let own_dir = spec.checkpoint.store_prefix();
    if let Some(site) = site
        && let Ok(root) = site.checkpoint_root(&spec.user)
        && root.contains(url)
        && own_dir.is_none_or(|dir| !dir.contains(url))
    {
        return StoreAccess::site(&spec.user);
    }
    let mut access = user_access(spec, url, secrets);
    // Without settings of the user's, the request would go to a bucket of that name at AWS.
    if site.is_some_and(|site| site.url.contains(url))
        && access.settings.is_empty()
        && access.endpoint.is_empty()
    {
        access.deny(format!(
            "{url} is not among your checkpoints in the site's store, and you have no keys for it"
        ));
    }
    access
}

/// The access to `url` with the user's own `secrets`, still sealed. Those for the bucket replace the general ones as a
/// set. An endpoint or region in the job's `env` ranks between the two.
pub fn user_access<'a>(
    spec: &JobSpec,
    url: &StoreUrl,
    secrets: impl IntoIterator<Item = &'a SealedSecret>,
) -> StoreAccess {
    let suffix = bucket_suffix(url.bucket().unwrap_or_default());
    let mut general = Vec::new();
    let mut for_bucket = Vec::new();
    let mut bucket_names = Vec::new();
    for secret in secrets {
        let name = secret
            .name
            .strip_suffix(suffix.as_str())
            .unwrap_or(&secret.name);
        if secret.user != spec.user || !setting::ALL.contains(&name) {
            continue;
        }
        let sealed = TaskSecret {
            name: secret.name.clone(),
            value: Ok(secret.sealed.clone()),
        };
        if name == secret.name {
            general.push(sealed);
        } else {
            for_bucket.push(sealed);
            bucket_names.push(name);
        }
    }
    let from_env = |names: [&'static str; 2]| {
        if names.iter().any(|name| bucket_names.contains(name)) {
            return String::new();
        }
        let value = names.iter().find_map(|name| spec.env.get(*name));
        value.cloned().unwrap_or_default()
    };
    let mut access = StoreAccess {
        owner: StoreOwner::User,
        user: spec.user.clone(),
        settings: if for_bucket.is_empty() {
            general
        } else {
            for_bucket
        },
        endpoint: from_env(setting::ENDPOINT),
        region: from_env(setting::REGION),
    };
    if url.bucket().is_none() {
        access.deny(format!(
            "{url} is not among your checkpoints in the site's store: give an s3:// URL"
        ));
    }
    access
}

#[cfg(test)]
mod tests {
    use super::*;

    fn url(text: &str) -> StoreUrl {
        StoreUrl::parse(text).expect(text)
    }

    fn job_of_ada() -> JobSpec {
        JobSpec {
            user: "ada".into(),
            ..JobSpec::default()
        }
    }

    fn site() -> SiteStore {
        SiteStore {
            url: url("s3://site"),
            checkpoints: true,
            retention_ms: 1,
            trusted_nodes: vec!["head".into(), "gpu-*".into()],
            trusted_pools: vec!["burst".into()],
        }
    }

    fn node(name: &str) -> NodeSpec {
        let mut node = NodeSpec {
            name: name.into(),
            ..NodeSpec::default()
        };
        node.admission.capabilities.object_store = true;
        node
    }

    #[test]
    fn site_keys_go_by_a_nodes_name_whatever_its_agent_reports() {
        let pools = ["rented".to_owned()];
        let gets_keys =
            |node: &NodeSpec| may_use_store(Some(&site()), &pools, node, &StoreAccess::site("ada"));
        for (name, expected) in [
            ("head", true),
            ("gpu-07", true),
            ("burst-3", true),
            ("rented-0", true),
            ("rented-desk", false),
            ("desk", false),
            ("head2", false),
            ("my-gpu-07", false),
            ("burst-desk", false),
        ] {
            let mut node = node(name);
            node.labels.insert("pool".into(), "burst".into());
            assert_eq!(gets_keys(&node), expected, "{name}");
            node.admission.users = vec!["ada".into()];
            assert_eq!(gets_keys(&node), expected, "{name}");
            node.admission.owners = vec!["ada".into()];
            assert!(!gets_keys(&node), "{name}");
            node.admission.owners.clear();
            node.admission.users = vec![PODS_ONLY_USER.into()];
            assert!(!gets_keys(&node), "{name}");
        }
    }

    #[test]
    fn user_keys_go_to_current_agents_that_accept_the_user() {
        let access = user_access(&job_of_ada(), &url("s3://lab"), []);
        let mut node = node("desk");
        assert!(may_use_store(None, [], &node, &access));
        node.admission.users.push("eve".into());
        assert!(!may_use_store(None, [], &node, &access));
        node.admission.users.push("ada".into());
        assert!(may_use_store(None, [], &node, &access));
        node.admission.capabilities.object_store = false;
        assert!(!may_use_store(None, [], &node, &access));
    }

    #[test]
    fn site_keys_open_only_the_users_own_checkpoints() {
        let site = site();
        for (dir, key, owner) in [
            ("", "checkpoints/ada/job-1-2", StoreOwner::Site),
            ("s3://lab", "checkpoints/ada", StoreOwner::Site),
            ("s3://site/{x}", "checkpoints/ada/job-1-2", StoreOwner::User),
            ("", "checkpoints/adam/job-1-2", StoreOwner::User),
            ("", "checkpoints", StoreOwner::User),
            ("", "backups", StoreOwner::User),
        ] {
            let mut spec = job_of_ada();
            spec.checkpoint.dir = dir.into();
            let target = site.url.join(key).expect(key);
            let access = checkpoint_access(Some(&site), &spec, &target, []);
            assert_eq!(access.owner, owner, "{dir} {key}");
            if owner == StoreOwner::User {
                assert!(access.credentials().is_err(), "{dir} {key}");
            }
        }
        assert!(
            user_access(&job_of_ada(), &url("/srv/other"), [])
                .credentials()
                .is_err()
        );
    }

    #[test]
    fn bucket_secrets_replace_general_ones_as_a_set() {
        let secrets = ["AWS_SESSION_TOKEN", "AWS_ENDPOINT_URL__MY_LAB", "HF_TOKEN"].map(|name| {
            SealedSecret {
                user: "ada".into(),
                name: name.into(),
                ..SealedSecret::default()
            }
        });
        let mut spec = job_of_ada();
        spec.env
            .insert("AWS_ENDPOINT_URL".into(), "from env".into());
        for (bucket, name, endpoint) in [
            ("s3://my-lab", "AWS_ENDPOINT_URL__MY_LAB", ""),
            ("s3://other", "AWS_SESSION_TOKEN", "from env"),
        ] {
            let access = user_access(&spec, &url(bucket), &secrets);
            assert_eq!(access.settings.len(), 1);
            assert_eq!(access.settings[0].name, name);
            assert_eq!(access.endpoint, endpoint);
        }
    }
}
