//! Who a request is from: the owner of a one-time link, or whom a trusted proxy names.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use axum::http::{HeaderMap, StatusCode};
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use berth_client::Client;
use berth_proto::v1::{Caller, Role};
use sha2::{Digest, Sha256};

use super::reply::{Asked, Refusal};
use crate::args::Ui;
use crate::failure::Failure;

/// Every call has it. A page of another origin cannot send it without asking first, and that is never answered with yes.
const KEY: &str = "berth-key";
const PROXY_SECRET: &str = "berth-proxy-secret";
const LEAST_SECRET_BYTES: usize = 16;
/// For so long a person's role is not asked for again. Masters check every call all the same.
const KNOWN_FOR: Duration = Duration::from_secs(5);

/// Secrets are compared by their hashes, so the time of that tells nothing.
type Hash = [u8; 32];

fn hash(secret: &str) -> Hash {
    Sha256::digest(secret).into()
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Who looks.
#[derive(Clone)]
pub(super) struct Person {
    pub(super) name: String,
    pub(super) role: Role,
    /// Calls for them.
    pub(super) client: Arc<Client>,
}

pub(super) enum Door {
    Links {
        address: SocketAddr,
        owner: (String, Role),
        tokens: Mutex<BTreeSet<Hash>>,
        keys: Mutex<BTreeSet<Hash>>,
    },
    Proxy {
        secret: Hash,
        header: String,
        guests: bool,
        known: Mutex<BTreeMap<String, (Instant, Person)>>,
    },
}

fn text<'h>(headers: &'h HeaderMap, name: &str) -> Option<&'h str> {
    let mut all = headers.get_all(name).iter();
    all.next().filter(|_| all.next().is_none())?.to_str().ok()
}

fn forbidden(message: &str, hint: &str) -> Refusal {
    Refusal::new(StatusCode::FORBIDDEN, message, hint)
}

pub(super) fn check_origin(headers: &HeaderMap) -> Result<(), Refusal> {
    let hosts = ["host", "x-forwarded-host"].map(|name| text(headers, name));
    let is_own = match (text(headers, "sec-fetch-site"), text(headers, "origin")) {
        (Some(site), _) => site == "same-origin",
        (None, Some(origin)) => {
            (origin.split_once("://")).is_some_and(|(_, host)| hosts.contains(&Some(host)))
        }
        (None, None) => true,
    };
    match is_own && headers.contains_key(KEY) {
        true => Ok(()),
        false => Err(forbidden(
            "only the web UI itself may call this endpoint",
            "open the web UI's URL in a browser",
        )),
    }
}

fn random() -> Option<String> {
    let mut bytes = [0; 24];
    getrandom::getrandom(&mut bytes).ok()?;
    Some(URL_SAFE_NO_PAD.encode(bytes))
}

fn read_secret(file: &Path) -> Result<Hash, Failure> {
    let failed = |error| Failure::file(file, error);
    let secret = std::fs::read_to_string(file).map_err(failed)?;
    let is_open = file.metadata().map_err(failed)?.permissions().mode() & 0o007 != 0;
    if is_open || secret.trim().len() < LEAST_SECRET_BYTES {
        let what = format!(
            "{}: others can read it, or it has fewer than {LEAST_SECRET_BYTES} characters",
            file.display()
        );
        return Err(Failure::usage(
            what,
            "(umask 077; openssl rand -hex 24 > FILE) makes one",
        ));
    }
    Ok(hash(secret.trim()))
}

/// In a header of its own, or as the password of basic authentication.
fn proxy_secret(headers: &HeaderMap) -> Option<Hash> {
    let password = || {
        let pair = STANDARD.decode(text(headers, "authorization")?.strip_prefix("Basic ")?);
        Some(hash(str::from_utf8(&pair.ok()?).ok()?.split_once(':')?.1))
    };
    text(headers, PROXY_SECRET).map(hash).or_else(password)
}

impl Door {
    /// `own` is whom the masters take this process for, and its user's name.
    pub(super) fn new(
        args: &Ui,
        address: SocketAddr,
        (own, user): (Caller, String),
    ) -> Result<Self, Failure> {
        let Some(file) = &args.proxy_secret else {
            return Ok(Self::Links {
                address,
                owner: (user, own.role()),
                tokens: Mutex::default(),
                keys: Mutex::default(),
            });
        };
        let is_local_admin = own.name.is_empty();
        if own.role() != Role::Page && (!is_local_admin || args.guests) {
            let hint = "`berth token create --role page --name NAME`, then `berth join` with it and give --tls-dir";
            return Err(Failure::usage(
                "a shared web UI needs a certificate with the role `page`",
                hint,
            ));
        }
        Ok(Self::Proxy {
            secret: read_secret(file)?,
            header: args.user_header.to_ascii_lowercase(),
            guests: args.guests,
            known: Mutex::default(),
        })
    }

    /// `None` behind a proxy.
    pub(super) fn new_token(&self) -> Option<String> {
        let Self::Links { tokens, .. } = self else {
            return None;
        };
        let token = random()?;
        lock(tokens).insert(hash(&token));
        Some(token)
    }

    /// Gives a key for a token. Other accounts may have seen that on a browser's command line, so it is of no use to them.
    pub(super) fn open(&self, asked: &Asked, peer: SocketAddr) -> Result<String, Refusal> {
        let Self::Links {
            address,
            tokens,
            keys,
            ..
        } = self
        else {
            return Err(Refusal::unknown());
        };
        let own = rustix::process::geteuid().as_raw();
        if berth_host::peer_uid(*address, peer).is_some_and(|uid| uid != own && uid != 0) {
            return Err(forbidden(
                "this link belongs to another account",
                "run `berth ui` yourself",
            ));
        }
        let is_good = lock(tokens).remove(&hash(asked.text("token").unwrap_or_default()));
        let key = random().filter(|_| is_good).ok_or_else(Self::no_key)?;
        lock(keys).insert(hash(&key));
        Ok(key)
    }

    fn no_key() -> Refusal {
        let hint = "Press Enter where `berth ui` runs, or start it again, and open the link that it prints.";
        Refusal::new(
            StatusCode::UNAUTHORIZED,
            "This browser is not signed in. A link works only once.",
            hint,
        )
    }

    pub(super) async fn admit(
        &self,
        client: &Arc<Client>,
        headers: &HeaderMap,
    ) -> Result<Person, Refusal> {
        let (secret, header, guests, known) = match self {
            Self::Proxy {
                secret,
                header,
                guests,
                known,
            } => (secret, header, guests, known),
            Self::Links { owner, keys, .. } => {
                let is_good = text(headers, KEY).is_some_and(|key| lock(keys).contains(&hash(key)));
                let ((name, role), client) = (owner.clone(), Arc::clone(client));
                return is_good
                    .then_some(Person { name, role, client })
                    .ok_or_else(Self::no_key);
            }
        };
        if proxy_secret(headers) != Some(*secret) {
            return Err(forbidden(
                "this request has not come through the proxy",
                "open the web UI through the proxy's URL",
            ));
        }
        let unnamed = || {
            forbidden(
                &format!("the proxy sent no user name in {header}"),
                "see `berth ui --user-header`",
            )
        };
        let name = text(headers, header)
            .filter(|name| !name.is_empty())
            .ok_or_else(unnamed)?;
        let before = lock(known).get(name).cloned();
        let own = match before {
            Some((since, person)) if since.elapsed() < KNOWN_FOR => return Ok(person),
            Some((_, person)) if person.role != Role::Page => person.client,
            _ => Arc::new(client.for_person(name)?),
        };
        let (role, client) = match own.caller().await {
            Ok(caller) => (caller.role(), own),
            Err(berth_client::Error::Api(error)) if *guests && error.reason == "UNKNOWN_PERSON" => {
                (Role::Page, Arc::clone(client))
            }
            Err(error) => return Err(error.into()),
        };
        let person = Person {
            name: name.to_owned(),
            role,
            client,
        };
        let mut known = lock(known);
        known.retain(|_, (since, _)| since.elapsed() < 20 * KNOWN_FOR);
        known.insert(name.to_owned(), (Instant::now(), person.clone()));
        Ok(person)
    }
}
