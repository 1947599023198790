//! The `[object_store]` table, and the files that it names.

use std::path::{Path, PathBuf};
use std::time::Duration;

use berth_config::ConfigSection;
use berth_replica::object_store::SiteStore;
use berth_tls::NamePattern;
use berth_types::object_store::setting;
use berth_types::{AccessRole, StoreAccess, StoreCredentials, StoreUrl};

use super::PoolSettings;

const TRUST_HINT: &str = "name the nodes that may read every user's objects, such as [\"head\", \"gpu-*\"], or [] for only those of pools";
const DEFAULT_RETENTION: Duration = Duration::from_secs(7 * 86_400);
/// In `allowed_endpoints`, stands for a store that names no endpoint.
const AWS: &str = "aws";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ObjectStoreConfig {
    /// `None` without a `url`.
    pub site: Option<SiteStore>,
    pub connection: StoreConnection,
    /// The endpoints that users' own stores may have; any if `None`.
    pub allowed_endpoints: Option<Vec<String>>,
}

/// How the masters reach a store of the operator's.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreConnection {
    /// The table that has these keys, for errors.
    table: String,
    /// Empty for AWS.
    pub endpoint: String,
    pub region: String,
    /// CA certificates for `endpoint`.
    pub ca_file: Option<PathBuf>,
    /// Without it, requests are anonymous.
    pub credentials_file: Option<PathBuf>,
}

pub(super) fn read_url(section: &mut ConfigSection<'_>) -> Option<StoreUrl> {
    let text = section.non_empty_text("url")?;
    let parsed =
        StoreUrl::parse(&text).map_err(|error| (error.to_string(), error.hint().to_owned()));
    section.ok_or_report("url", parsed)
}

pub(super) fn read(
    mut section: ConfigSection<'_>,
    tls_dir: Option<&Path>,
    pools: &[PoolSettings],
) -> ObjectStoreConfig {
    let url = read_url(&mut section);
    let checkpoints = section.flag("checkpoints").unwrap_or(true);
    let retention_ms = super::ms(section.duration("retention").unwrap_or(DEFAULT_RETENTION));
    if retention_ms == 0 {
        section.add_error("retention", "zero", "such as \"7d\"");
    }
    let trusted_nodes = match section.texts("trusted_nodes") {
        Some(patterns) => patterns,
        // Without TLS, only this machine's admins can run an agent.
        None if tls_dir.is_none() => vec!["*".to_owned()],
        None => {
            // Any default would either give the keys away, or silently save nothing.
            if url.is_some() {
                section.report_missing("trusted_nodes", TRUST_HINT);
            }
            Vec::new()
        }
    };
    for (index, pattern) in trusted_nodes.iter().enumerate() {
        if let Err(problem) = NamePattern::parse(AccessRole::Node, pattern) {
            section.add_error(&format!("trusted_nodes[{index}]"), problem, TRUST_HINT);
        }
    }
    let connection = StoreConnection::read(&mut section, url.as_ref());
    let config = ObjectStoreConfig {
        site: url.map(|url| SiteStore {
            url,
            checkpoints,
            retention_ms,
            trusted_nodes,
            trusted_pools: pools.iter().map(|pool| pool.config.name.clone()).collect(),
        }),
        connection,
        allowed_endpoints: section.texts("allowed_endpoints"),
    };
    for (index, endpoint) in config.allowed_endpoints.iter().flatten().enumerate() {
        if endpoint != AWS {
            check_endpoint(&section, &format!("allowed_endpoints[{index}]"), endpoint);
        }
    }
    config
}

fn check_endpoint(section: &ConfigSection<'_>, key: &str, endpoint: &str) {
    let host = endpoint
        .strip_prefix("https://")
        .or(endpoint.strip_prefix("http://"));
    if host.is_none_or(|host| host.is_empty() || host.contains(['@', '?', '#', '*', ' '])) {
        section.add_error(
            key,
            "not an endpoint",
            "write https://HOST or http://HOST:PORT, without credentials or wildcards",
        );
    }
}

impl ObjectStoreConfig {
    /// The site's settings in plaintext. Reads the files on every call, so that keys can be rotated without a restart.
    pub fn site_access(&self) -> Result<StoreAccess, String> {
        if self.site.is_none() {
            return Err("this master has no `object_store.url`".to_owned());
        }
        self.connection.access()
    }

    /// Refuses a user's store at an endpoint that the site does not allow.
    pub(crate) fn check_allowed(&self, credentials: &StoreCredentials) -> Result<(), String> {
        // Without an endpoint, the region becomes part of the host's name.
        if credentials
            .region
            .contains(|c: char| !c.is_ascii_alphanumeric() && !"-_".contains(c))
        {
            return Err("AWS_REGION is not a region: give one such as eu-west-1".to_owned());
        }
        let Some(allowed) = &self.allowed_endpoints else {
            return Ok(());
        };
        let endpoint = credentials.endpoint.trim_end_matches('/');
        for entry in allowed {
            let expected = if entry == AWS {
                ""
            } else {
                entry.trim_end_matches('/')
            };
            if expected.eq_ignore_ascii_case(endpoint) {
                return Ok(());
            }
        }
        Err(format!(
            "AWS_ENDPOINT_URL is not among the site's `allowed_endpoints`: use one of {allowed:?}, or ask an admin"
        ))
    }
}

impl StoreConnection {
    pub(super) fn read(section: &mut ConfigSection<'_>, url: Option<&StoreUrl>) -> Self {
        let config = Self {
            table: section.path().to_owned(),
            endpoint: section.non_empty_text("endpoint").unwrap_or_default(),
            region: section.non_empty_text("region").unwrap_or_default(),
            ca_file: section.absolute_path("ca_file").map(PathBuf::from),
            credentials_file: section.absolute_path("credentials_file").map(PathBuf::from),
        };
        let has_bucket = url.is_some_and(|url| url.bucket().is_some());
        let has_s3_keys = !config.endpoint.is_empty()
            || !config.region.is_empty()
            || config.ca_file.is_some()
            || config.credentials_file.is_some();
        if has_s3_keys && !has_bucket && !section.has_error("url") {
            let hint = "give s3://BUCKET/PREFIX, or drop `endpoint`, `region`, `ca_file` and `credentials_file`";
            section.add_error("url", "names no bucket", hint);
        }
        if !config.endpoint.is_empty() {
            check_endpoint(section, "endpoint", &config.endpoint);
        }
        config
    }

    /// Reads the files on every call.
    pub(crate) fn credentials(&self) -> Result<StoreCredentials, String> {
        self.access()?.credentials()
    }

    fn access(&self) -> Result<StoreAccess, String> {
        let mut access = StoreAccess {
            endpoint: self.endpoint.clone(),
            region: self.region.clone(),
            ..StoreAccess::site("")
        };
        if let Some(path) = &self.credentials_file {
            access
                .set_keys_from_file(&self.read_file("credentials_file", path)?)
                .map_err(|problem| format!("`{}.credentials_file` {problem}", self.table))?;
        }
        if let Some(path) = &self.ca_file {
            access.set_plain(setting::CA_BUNDLE, &self.read_file("ca_file", path)?);
        }
        Ok(access)
    }

    fn read_file(&self, key: &str, path: &Path) -> Result<String, String> {
        std::fs::read_to_string(path)
            .map_err(|error| format!("`{}.{key}` cannot be read: {error}", self.table))
    }
}
