//! Asking a registry which digest a tag has, with a user's credentials. That is also the proof that the user may have the image.
//!
//! `curl` does the talking, so that the host's proxies and authorities count. See the OCI Distribution Specification.

use std::path::Path;

use berth_agent_core::PrepareFault;
use berth_proto::channel::is_loopback;
use berth_types::Account;
use berth_types::image::{DOCKER_HUB, Reference};
use berth_types::job_inputs::{hex, is_sha256};
use serde_json::Value;
use sha2::{Digest, Sha256};

use super::NodeCache;
use crate::impersonate::{acting, read_plain};

const ACCEPT: &str = "Accept: application/vnd.oci.image.index.v1+json, application/vnd.oci.image.manifest.v1+json, \
    application/vnd.docker.distribution.manifest.list.v2+json, application/vnd.docker.distribution.manifest.v2+json";
/// Where `apptainer registry login`, `docker login` and `podman login` leave credentials, below the home.
const LOGINS: [&str; 3] = [
    ".apptainer/docker-config.json",
    ".docker/config.json",
    ".config/containers/auth.json",
];
const MAX_BYTES: u64 = 1 << 20;

/// A user's login for a registry: `USER:PASSWORD` in Base64.
pub(super) fn login(registry: &str, account: Option<&Account>) -> Option<String> {
    let home = account
        .map(|account| account.home.clone())
        .or_else(|| std::env::var("HOME").ok())?;
    // Where `podman login` writes during a session.
    let of_session =
        account.map(|account| format!("/run/user/{}/containers/auth.json", account.uid));
    LOGINS
        .into_iter()
        .chain(of_session.as_deref())
        .find_map(|file| {
            let text = acting(account, || {
                read_plain(&Path::new(&home).join(file), MAX_BYTES)
            })
            .flatten()
            .ok()?;
            let logins: Value = serde_json::from_str(&text).ok()?;
            let (_, login) = logins["auths"].as_object()?.iter().find(|(url, _)| {
                let host = url
                    .trim_start_matches("https://")
                    .split('/')
                    .next()
                    .unwrap_or_default();
                host == registry || registry == DOCKER_HUB && host == "index.docker.io"
            })?;
            Some(login["auth"].as_str()?.to_owned())
        })
}

/// Where a registry answers.
pub(super) fn host_of(image: &Reference) -> &str {
    match image.registry.as_str() {
        DOCKER_HUB => "registry-1.docker.io",
        other => other,
    }
}

struct Answer {
    /// Status line and headers of the last response, after redirects.
    head: String,
    body: String,
}

impl Answer {
    fn status(&self) -> &str {
        self.head.split_whitespace().nth(1).unwrap_or_default()
    }

    fn header(&self, wanted: &str) -> Option<&str> {
        let mut headers = self.head.lines().filter_map(|line| line.split_once(':'));
        headers
            .find(|(name, _)| name.eq_ignore_ascii_case(wanted))
            .map(|(_, value)| value.trim())
    }
}

impl NodeCache {
    /// The same image by its digest.
    pub(super) fn resolve(
        &self,
        image: &Reference,
        login: Option<&str>,
    ) -> Result<Reference, PrepareFault> {
        let scheme = if is_loopback(&image.registry) {
            "http"
        } else {
            "https"
        };
        let url = format!(
            "{scheme}://{}/v2/{}/manifests/{}",
            host_of(image),
            image.repository,
            image.version
        );
        let mut authorization = None;
        let mut answer = self.curl(&url, &["--head"], None)?;
        if answer.status() == "401" {
            authorization = self.authorize(
                answer.header("www-authenticate").unwrap_or_default(),
                image,
                login,
            )?;
            answer = self.curl(&url, &["--head"], authorization.as_deref())?;
        }
        let told = answer
            .header("docker-content-digest")
            .and_then(|digest| digest.strip_prefix("sha256:"));
        let sha256 = match (answer.status(), told.filter(|hex| is_sha256(hex))) {
            ("200", _) if image.version.starts_with("sha256:") => return Ok(image.clone()),
            ("200", Some(told)) => told.to_owned(),
            ("200", None) => hex(&Sha256::digest(
                self.curl(&url, &["--fail"], authorization.as_deref())?.body,
            )),
            ("404", _) => {
                return Err(PrepareFault::of_job(
                    "the registry has no such repository or tag",
                ));
            }
            ("401" | "403", _) => {
                return Err(PrepareFault::of_job(
                    "it does not exist, or it is private: log in with `apptainer registry login` or `docker login`",
                ));
            }
            (other, _) => {
                return Err(PrepareFault::of_node(format!(
                    "the registry answers with status {other}"
                )));
            }
        };
        Ok(Reference {
            version: format!("sha256:{sha256}"),
            ..image.clone()
        })
    }

    /// The value of `Authorization` that a challenge asks for.
    fn authorize(
        &self,
        challenge: &str,
        image: &Reference,
        login: Option<&str>,
    ) -> Result<Option<String>, PrepareFault> {
        let basic = login.map(|login| format!("Basic {login}"));
        let told = |name: &str| {
            challenge
                .split_once(&format!("{name}=\""))?
                .1
                .split('"')
                .next()
        };
        let Some(realm) = told("realm").filter(|_| challenge.to_lowercase().starts_with("bearer"))
        else {
            return Ok(basic);
        };
        let service = told("service").map(|service| format!("service={service}"));
        let scope = format!("scope=repository:{}:pull", image.repository);
        let fields = service
            .iter()
            .chain([&scope])
            .flat_map(|field| ["--data-urlencode", field]);
        let answer = self.curl(
            realm,
            &Vec::from_iter(["--get"].into_iter().chain(fields)),
            basic.as_deref(),
        )?;
        if answer.status() == "429" || answer.status().starts_with('5') {
            let what = format!(
                "the registry answers a login with status {}",
                answer.status()
            );
            return Err(PrepareFault::of_node(what));
        }
        let granted: Value = serde_json::from_str(&answer.body).unwrap_or_default();
        Ok(granted["token"]
            .as_str()
            .or(granted["access_token"].as_str())
            .map(|token| format!("Bearer {token}")))
    }

    fn curl(
        &self,
        url: &str,
        more: &[&str],
        authorization: Option<&str>,
    ) -> Result<Answer, PrepareFault> {
        let scratch = self.items.scratch()?;
        let mut curl = Self::command("curl", scratch.path());
        let always = "--silent --show-error --globoff --location --proto =https,http --max-time 20 --retry 2 --max-filesize 4M --dump-header - --output body --header @-";
        curl.args(always.split(' '))
            .args(["--header", ACCEPT])
            .args(more)
            .args(["--url", url]);
        let header = authorization
            .map(|value| format!("Authorization: {}\n", value.replace(char::is_control, "")));
        // Another node may reach it.
        let heads = self
            .run(curl, scratch.path(), &header.unwrap_or_default())
            .map_err(PrepareFault::of_node)?;
        Ok(Answer {
            head: heads
                .trim_end()
                .rsplit("\r\n\r\n")
                .next()
                .unwrap_or_default()
                .to_owned(),
            body: read_plain(&scratch.path().join("body"), MAX_BYTES).unwrap_or_default(),
        })
    }
}
