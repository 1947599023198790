//! Resolves an image tag to a digest with the user's registry credentials, which also proves that the user may pull the
//! image.
//!
//! Requests go through `curl`, so that the host's proxies and CA certificates apply. See the OCI Distribution
//! Specification.

use std::path::Path;

use berth_agent_core::PrepareError;
use berth_proto::channel::is_loopback;
use berth_types::UnixAccount;
use berth_types::image::{DOCKER_HUB, ImageReference};
use berth_types::job_inputs::{hex, is_sha256};
use serde_json::Value;
use sha2::{Digest, Sha256};

use super::NodeCache;
use crate::impersonate::{as_account, read_regular};

const ACCEPT: &str = "Accept: application/vnd.oci.image.index.v1+json, application/vnd.oci.image.manifest.v1+json, \
    application/vnd.docker.distribution.manifest.list.v2+json, application/vnd.docker.distribution.manifest.v2+json";
/// Where `apptainer registry login`, `docker login` and `podman login` store credentials, relative to the home
/// directory.
const CREDENTIAL_FILES: [&str; 3] = [
    ".apptainer/docker-config.json",
    ".docker/config.json",
    ".config/containers/auth.json",
];
/// Limit on the size of a credentials file or a response body.
const MAX_BYTES: u64 = 1 << 20;

/// Finds a user's credentials for a registry: `USER:PASSWORD` in Base64.
pub(super) fn find_credentials(registry: &str, account: Option<&UnixAccount>) -> Option<String> {
    let home = account
        .map(|account| account.home.clone())
        .or_else(|| std::env::var("HOME").ok())?;
    // Where `podman login` writes during a session. The path is absolute, so joining it to `home` leaves it as is.
    let session_file =
        account.map(|account| format!("/run/user/{}/containers/auth.json", account.uid));
    CREDENTIAL_FILES
        .into_iter()
        .chain(session_file.as_deref())
        .find_map(|file| {
            let path = Path::new(&home).join(file);
            let text = as_account(account, || read_regular(&path, MAX_BYTES))
                .flatten()
                .ok()?;
            let config: Value = serde_json::from_str(&text).ok()?;
            let logins = config["auths"].as_object()?;
            let (_, login) = logins.iter().find(|(url, _)| is_url_of(registry, url))?;
            Some(login["auth"].as_str()?.to_owned())
        })
}

fn is_url_of(registry: &str, url: &str) -> bool {
    let host = url.trim_start_matches("https://").split('/').next();
    host == Some(registry) || (registry == DOCKER_HUB && host == Some("index.docker.io"))
}

pub(super) fn api_host(image: &ImageReference) -> &str {
    match image.registry.as_str() {
        DOCKER_HUB => "registry-1.docker.io",
        other => other,
    }
}

struct HttpResponse {
    /// Status line and headers of the last response, after redirects.
    head: String,
    body: String,
}

impl HttpResponse {
    fn status(&self) -> &str {
        self.head.split_whitespace().nth(1).unwrap_or_default()
    }

    fn header(&self, header_name: &str) -> Option<&str> {
        let mut headers = self.head.lines().filter_map(|line| line.split_once(':'));
        headers
            .find(|(name, _)| name.eq_ignore_ascii_case(header_name))
            .map(|(_, value)| value.trim())
    }
}

impl NodeCache {
    /// Returns a reference to `image` that is pinned to its digest.
    pub(super) fn resolve_digest(
        &self,
        image: &ImageReference,
        credentials: Option<&str>,
    ) -> Result<ImageReference, PrepareError> {
        let scheme = if is_loopback(&image.registry) {
            "http"
        } else {
            "https"
        };
        let url = format!(
            "{scheme}://{}/v2/{}/manifests/{}",
            api_host(image),
            image.repository,
            image.version
        );
        let mut authorization = None;
        let mut response = self.curl(&url, &["--head"], None)?;
        if response.status() == "401" {
            let challenge = response.header("www-authenticate").unwrap_or_default();
            authorization = self.authorize(challenge, image, credentials)?;
            response = self.curl(&url, &["--head"], authorization.as_deref())?;
        }

        let digest = response
            .header("docker-content-digest")
            .and_then(|digest| digest.strip_prefix("sha256:"));
        let sha256 = match (response.status(), digest.filter(|hex| is_sha256(hex))) {
            // Already pinned: the request served only to prove access.
            ("200", _) if image.version.starts_with("sha256:") => return Ok(image.clone()),
            ("200", Some(digest)) => digest.to_owned(),
            // Without the header, compute the digest, which is the hash of the manifest.
            ("200", None) => {
                let manifest = self.curl(&url, &["--fail"], authorization.as_deref())?;
                hex(&Sha256::digest(manifest.body))
            }
            ("404", _) => {
                return Err(PrepareError::job_error(
                    "the registry has no such repository or tag",
                ));
            }
            ("401" | "403", _) => {
                return Err(PrepareError::job_error(
                    "it does not exist, or it is private: log in with `apptainer registry login` or `docker login`",
                ));
            }
            (other, _) => {
                return Err(PrepareError::node_error(format!(
                    "the registry responded with status {other}"
                )));
            }
        };
        Ok(ImageReference {
            version: format!("sha256:{sha256}"),
            ..image.clone()
        })
    }

    /// Answers a `WWW-Authenticate` challenge, returning the value for the `Authorization` header.
    fn authorize(
        &self,
        challenge: &str,
        image: &ImageReference,
        credentials: Option<&str>,
    ) -> Result<Option<String>, PrepareError> {
        let basic = credentials.map(|credentials| format!("Basic {credentials}"));
        let parameter = |name: &str| {
            let (_, rest) = challenge.split_once(&format!("{name}=\""))?;
            rest.split('"').next()
        };
        if !challenge.to_lowercase().starts_with("bearer") {
            return Ok(basic);
        }
        let Some(realm) = parameter("realm") else {
            return Ok(basic);
        };

        let service = parameter("service").map(|service| format!("service={service}"));
        let scope = format!("scope=repository:{}:pull", image.repository);
        let mut args = vec!["--get"];
        if let Some(service) = &service {
            args.extend(["--data-urlencode", service.as_str()]);
        }
        args.extend(["--data-urlencode", scope.as_str()]);
        let response = self.curl(realm, &args, basic.as_deref())?;
        let status = response.status();
        if status == "429" || status.starts_with('5') {
            let message = format!("the registry responded to a login with status {status}");
            return Err(PrepareError::node_error(message));
        }
        let token_response: Value = serde_json::from_str(&response.body).unwrap_or_default();
        Ok(token_response["token"]
            .as_str()
            .or(token_response["access_token"].as_str())
            .map(|token| format!("Bearer {token}")))
    }

    fn curl(
        &self,
        url: &str,
        extra_args: &[&str],
        authorization: Option<&str>,
    ) -> Result<HttpResponse, PrepareError> {
        let scratch = self.store.temp_dir()?;
        let mut curl = Self::command("curl", scratch.path());
        let base_args = "--silent --show-error --globoff --location --proto =https,http --max-time 20 --retry 2 \
                         --max-filesize 4M --dump-header - --output body --header @-";
        curl.args(base_args.split(' '))
            .args(["--header", ACCEPT])
            .args(extra_args)
            .args(["--url", url]);
        // The credentials go through stdin (`--header @-`), since other users can read a command line.
        let header = authorization
            .map(|value| format!("Authorization: {}\n", value.replace(char::is_control, "")));
        let heads = match self.run_as_puller(curl, scratch.path(), &header.unwrap_or_default()) {
            Ok(heads) => heads,
            Err(error) if error.is_node_fault() => return Err(error),
            // Every failure counts against this node, since another may be able to reach the registry.
            Err(error) => return Err(PrepareError::node_error(error)),
        };
        let last_head = heads.trim_end().rsplit("\r\n\r\n").next();
        Ok(HttpResponse {
            head: last_head.unwrap_or_default().to_owned(),
            body: read_regular(&scratch.path().join("body"), MAX_BYTES).unwrap_or_default(),
        })
    }
}
