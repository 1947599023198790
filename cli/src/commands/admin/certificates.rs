//! The cluster's authority, join tokens, and certificates.

use std::io::{BufRead, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use berth_client::address::absolute;
use berth_proto::v1;
use berth_tls::{Authority, Dialler, Joined, METRICS_TOKENS, TlsError, lifetime_ms, now_ms};
use berth_types::{CertificateView, Identity, Role};
use serde_json::{Value, json};

use crate::args::{CertAction, Init, Join, TokenAction, TokenCreate, TokenMetrics};
use crate::console::note;
use crate::context::Context;
use crate::failure::{Failure, Outcome};
use crate::show::time::{rfc3339, span};
use crate::show::{Screen, View, facts};

/// Where daemons keep their certificate if nothing is said.
const DAEMON_DIR: &str = "/etc/berth/tls";

/// `berth init`.
pub(crate) fn init(context: &Context, args: &Init) -> Outcome {
    let now = now_ms();
    let admin = Identity::new(Role::Admin, args.admin.clone())
        .map_err(|what| Failure::usage(what, "choose another name with --admin"))?;
    let authority = Authority::generate(now)?;
    let dir = absolute(&args.dir);
    authority.save(&dir)?;
    let own = dir.join("admin");
    let signed = authority.issue(&admin, now, lifetime_ms(Role::Admin))?;
    berth_tls::save_identity(&own, &authority, &signed)?;
    let value = json!({ "authority": dir, "admin": args.admin, "tls_dir": own });
    let (dir, own) = (dir.display(), own.display());
    let text = format!(
        "created the cluster's certificate authority in {dir}\n\
         \n\
         1. Copy ca.pem and ca-key.pem to each master, and set `tls_dir` to their directory in its file.\n\
         2. Use the admin certificate `{}`: export BERTH_TLS_DIR={own}\n\
         3. Let nodes and users join: berth token create --role node --name NAME\n\
         \n\
         Anyone with ca-key.pem controls the cluster: keep it on masters and in a safe place, nowhere else.\n",
        args.admin
    );
    let names = vec![own.to_string()];
    context.screen.print(&View { text, value, names })?;
    Ok(0)
}

/// `berth token …`.
pub(crate) async fn token(context: &Context, action: TokenAction) -> Outcome {
    let args = match action {
        TokenAction::Create(args) => args,
        TokenAction::Metrics(args) => return metrics_token(context, &args),
    };
    let TokenCreate {
        role,
        name,
        valid_for,
        uses,
    } = args;
    let lifetime_ms = u64::try_from(valid_for.as_millis()).unwrap_or(u64::MAX);
    if lifetime_ms == 0 {
        // Masters take it for nothing said.
        return Err(Failure::usage(
            "--for must be greater than zero",
            "give a duration such as 1h",
        ));
    }
    let request = v1::CreateTokenRequest {
        role: v1::Role::from(role).into(),
        name: name.clone(),
        lifetime_ms,
        uses,
    };
    let answer = context.client()?.create_token(request).await?;
    let masters = context.address()?.masters.join(",");
    let several = match name.ends_with('*') {
        true => " --name NAME",
        false => "",
    };
    let text = format!(
        "{token}\n\n\
         It is valid for {span}. Join with it:\n\
         berth join --addr {masters}{several} --token {token}\n",
        token = answer.token,
        span = span(lifetime_ms),
    );
    let expires = rfc3339(answer.expires_ms);
    let value =
        json!({ "token": answer.token, "role": role.as_str(), "name": name, "expires": expires });
    let names = vec![answer.token];
    context.screen.print(&View { text, value, names })?;
    Ok(0)
}

/// `berth token metrics`.
fn metrics_token(context: &Context, args: &TokenMetrics) -> Outcome {
    // Not BERTH_TLS_DIR, which usually names the admin's own certificate, where no daemon looks.
    let named = args.into.as_deref().or(context.global.tls_dir.as_deref());
    let dir = absolute(named.unwrap_or(Path::new("/etc/berth/tls")));
    let token = berth_tls::new_metrics_token(&dir, &args.name)?;
    let file = dir.join(METRICS_TOKENS);
    let text = format!(
        "{token}\n\n\
         This is the only time that it is shown: put it into a file that only Prometheus can read.\n\
         Copy {} into `tls_dir` of every master and agent. To revoke the token, delete its line there.\n",
        file.display()
    );
    let value = json!({ "token": token, "name": args.name, "file": file });
    let names = vec![token];
    context.screen.print(&View { text, value, names })?;
    Ok(0)
}

/// `berth join`.
pub(crate) async fn join(context: &Context, args: Join) -> Outcome {
    let token = match args.token.as_deref() {
        Some("-") => {
            let mut line = String::new();
            std::io::stdin().lock().read_line(&mut line)?;
            line
        }
        Some(token) => token.to_owned(),
        None => std::env::var("BERTH_TOKEN").map_err(|_| {
            Failure::usage(
                "no token",
                "give --token TOKEN, `--token -` to read it, or BERTH_TOKEN",
            )
        })?,
    };
    let claims = berth_tls::Claims::read(&token)?;
    let daemon = matches!(claims.role, Role::Node | Role::Master);
    let dir = match (context.sources.tls_dir(), daemon) {
        (Some(dir), _) => dir,
        (None, true) => PathBuf::from(DAEMON_DIR),
        (None, false) => context.sources.personal_tls_dir()?,
    };
    let masters = context.address()?.masters;
    let joined = first_that_answers(&masters, &token, &args.name, &dir).await?;
    let text = told(context, &joined, &dir);
    let identity = &joined.identity;
    let value = json!({
        "role": identity.role.as_str(),
        "name": identity.name,
        "tls_dir": dir,
        "expires": rfc3339(joined.expires_ms),
        "masters": joined.masters,
    });
    let names = vec![dir.display().to_string()];
    context.screen.print(&View { text, value, names })?;
    Ok(0)
}

/// What to do next.
fn told(context: &Context, joined: &Joined, dir: &Path) -> String {
    let identity = &joined.identity;
    let mut text = format!("joined as {identity}: see {}\n", dir.display());
    let config = match identity.role {
        Role::Node => "the agent's configuration file",
        Role::Master => "the master's configuration file",
        Role::Gateway | Role::Page | Role::Bridge => {
            return text
                + &format!(
                    "start it with: {} --addr {} --tls-dir {}\n",
                    match identity.role {
                        Role::Page => "berth ui --proxy-secret FILE",
                        Role::Bridge => "berth-kube",
                        _ => "berth gateway",
                    },
                    joined.masters.join(","),
                    dir.display()
                );
        }
        Role::Admin | Role::Submitter | Role::Viewer => {
            let lines = json!({ "addresses": joined.masters, "tls_dir": dir });
            let lines = toml::to_string(&lines).unwrap_or_default();
            // The token is used up and the certificate is there: a home that cannot be written is no failure.
            text += &match context.sources.create_config(&lines).unwrap_or_default() {
                Some(path) => format!(
                    "wrote {}: `berth status` should answer now\n",
                    path.display()
                ),
                None => format!("put into your configuration file, or set BERTH_TLS_DIR:\n{lines}"),
            };
            return text;
        }
    };
    text += &format!("put into {config}: tls_dir = \"{}\"\n", dir.display());
    text
}

/// Tries each master; an answer, also a refusal, is one.
async fn first_that_answers(
    masters: &[String],
    token: &str,
    name: &str,
    dir: &Path,
) -> Result<Joined, Failure> {
    let mut last = None;
    for address in masters {
        match berth_tls::join(address, token, name, dir).await {
            Ok(joined) => return Ok(joined),
            Err(error @ TlsError::Connect { .. }) => last = Some(error),
            Err(error) => return Err(error.into()),
        }
    }
    let none = || Failure::usage("no master address was given", "give --addr HOST:PORT");
    Err(last.map_or_else(none, Failure::from))
}

/// `berth cert …`.
pub(crate) async fn cert(context: &Context, action: Option<CertAction>) -> Outcome {
    match action.unwrap_or(CertAction::Show) {
        CertAction::Show => show_own(context)?,
        CertAction::List => {
            let certificates = context.client()?.certificates().await?;
            context
                .screen
                .print(&list(&context.screen, &certificates))?;
        }
        CertAction::Revoke {
            role,
            name,
            unlisted,
        } => {
            let identity = Identity::new(role, name)
                .map_err(|what| Failure::usage(what, "see `berth cert list`"))?;
            if !unlisted {
                let known = context.client()?.certificates().await?;
                must_be_listed(&identity, &known)?;
            }
            let text = context.client()?.revoke(&identity).await?;
            let value = json!({ "role": role.as_str(), "name": identity.name, "text": text });
            context.screen.say(&text, value, &identity.name)?;
        }
        CertAction::Renew => {
            let dialler = own(context)?;
            renew(&context.address()?.masters, &dialler, true).await?;
            show_own(context)?;
        }
        CertAction::Issue {
            authority,
            role,
            name,
        } => {
            let identity = Identity::new(role, name)
                .map_err(|what| Failure::usage(what, "choose another name"))?;
            let dir = context.sources.tls_dir().ok_or_else(|| {
                Failure::usage("no directory for the certificate", "give --tls-dir DIR")
            })?;
            let authority = Authority::load(&authority)?;
            let signed = authority.issue(&identity, now_ms(), lifetime_ms(role))?;
            berth_tls::save_identity(&dir, &authority, &signed)?;
            let text = format!("made a certificate for {identity} in {}", dir.display());
            let value = json!({ "role": role.as_str(), "name": identity.name, "tls_dir": dir });
            context.screen.say(&text, value, &identity.name)?;
        }
    }
    Ok(0)
}

/// A slip of the pen would leave the certificate good that was meant. Masters are the master's to refuse.
fn must_be_listed(identity: &Identity, known: &[CertificateView]) -> Result<(), Failure> {
    if identity.role == Role::Master || known.iter().any(|c| c.identity == *identity) {
        return Ok(());
    }
    Err(Failure::Named {
        what: format!("{identity} has no certificate on record: nothing was revoked"),
        hint: "see `berth cert list`; to revoke one that `berth init` or `berth cert issue` has made, add --unlisted".into(),
    })
}

fn own(context: &Context) -> Result<Dialler, Failure> {
    let address = context.address()?;
    let dir = address.tls_dir.ok_or_else(|| {
        let hint =
            "name its directory with --tls-dir or BERTH_TLS_DIR, or get one with `berth join`";
        Failure::usage("no certificate is in use", hint)
    })?;
    Ok(Dialler::from_dir(&dir)?)
}

fn show_own(context: &Context) -> Result<(), Failure> {
    let dialler = own(context)?;
    let Some(leaf) = dialler.leaf() else {
        return Ok(());
    };
    let left = leaf.until_ms.saturating_sub(now_ms());
    let expires = match left {
        0 => format!("{} (expired)", rfc3339(leaf.until_ms)),
        left => format!("{}, in {}", rfc3339(leaf.until_ms), span(left)),
    };
    let identity = &leaf.identity;
    let text = facts(&[
        ("name", identity.name.clone()),
        ("role", identity.role.to_string()),
        ("serial", leaf.serial.to_string()),
        ("expires", expires),
        ("renews", rfc3339(leaf.renew_at_ms())),
    ]);
    let value = one(identity, leaf.serial, leaf.from_ms, leaf.until_ms);
    let names = vec![identity.name.clone()];
    context.screen.print(&View { text, value, names })
}

fn one(identity: &Identity, serial: u64, issued_ms: u64, expires_ms: u64) -> Value {
    json!({
        "role": identity.role.as_str(),
        "name": identity.name,
        "serial": serial.to_string(),
        "issued": rfc3339(issued_ms),
        "expires": rfc3339(expires_ms),
    })
}

/// Of a certificate that was made beside the log only the revocation is on record.
const fn is_known(certificate: &CertificateView) -> bool {
    certificate.serial > 0
}

fn list(screen: &Screen, certificates: &[CertificateView]) -> View {
    let now = now_ms();
    let rows = certificates.iter().map(|c| {
        let known = |text: String| if is_known(c) { text } else { "-".to_owned() };
        vec![
            c.identity.role.to_string(),
            c.identity.name.clone(),
            known(c.serial.to_string()),
            known(rfc3339(c.issued_ms)),
            known(span(c.expires_ms.saturating_sub(now))),
            match (c.revoked, c.expires_ms <= now) {
                (true, _) => "revoked",
                (false, true) => "expired",
                (false, false) => "good",
            }
            .to_owned(),
        ]
    });
    let values: Vec<Value> = certificates
        .iter()
        .map(|c| {
            let mut value = one(&c.identity, c.serial, c.issued_ms, c.expires_ms);
            if !is_known(c) {
                (value["issued"], value["expires"]) = (Value::Null, Value::Null);
            }
            value["revoked"] = c.revoked.into();
            value
        })
        .collect();
    View {
        text: screen.table(
            &["ROLE", "NAME", "SERIAL", "ISSUED", "EXPIRES IN", "STATE"],
            rows,
            &["SERIAL"],
        ),
        value: json!({ "certificates": values }),
        names: certificates
            .iter()
            .map(|c| c.identity.to_string())
            .collect(),
    }
}

/// Renews the certificate if two thirds of its life are over; with `now`, fails if no master would.
async fn renew(masters: &[String], dialler: &Dialler, now: bool) -> Result<(), Failure> {
    let mut last = None;
    for address in masters {
        let renewed = match now {
            true => berth_tls::renew(dialler, address).await,
            false => berth_tls::renew_if_due(dialler, address).await.map(drop),
        };
        match renewed {
            Ok(()) => return Ok(()),
            Err(error) => last = Some(error),
        }
    }
    last.map_or(Ok(()), |error| Err(error.into()))
}

/// A command has used a certificate: if most of its life is over, a new one is fetched. Fails only in words.
pub(crate) async fn keep_fresh(context: &Context) {
    /// The command has done its work; nobody waits longer for this.
    const WITHIN: Duration = Duration::from_secs(3);
    let Some(dialler) = context.dialler.get() else {
        return;
    };
    let Ok(address) = context.address() else {
        return;
    };
    let renewal = renew(&address.masters, dialler, false);
    if let Ok(Err(failure)) = tokio::time::timeout(WITHIN, renewal).await {
        let until = dialler.leaf().map_or(0, |leaf| leaf.until_ms);
        let left = span(until.saturating_sub(now_ms()));
        note(&format!(
            "warning: your certificate expires in {left} and could not be renewed: {failure}"
        ));
        let _ = std::io::stderr().flush();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::show::Format;

    #[test]
    fn what_is_not_on_record_has_no_times() {
        let view = |name: &str, serial, issued_ms| CertificateView {
            identity: Identity::new(Role::Submitter, name).unwrap(),
            serial,
            issued_ms,
            expires_ms: now_ms() + 3_600_000,
            revoked: serial == 0,
        };
        let screen = Screen::new(Format::Table, true);
        let list = list(&screen, &[view("ada", 7, now_ms()), view("bob", 0, 0)]);
        let values = &list.value["certificates"];
        assert!(values[0]["issued"].is_string(), "{values}");
        assert!(values[1]["issued"].is_null() && values[1]["expires"].is_null());
        let row = list.text.lines().last().unwrap_or_default();
        let cells: Vec<&str> = row.split_whitespace().collect();
        assert_eq!(cells, ["submitter", "bob", "-", "-", "-", "revoked"]);
    }
}
