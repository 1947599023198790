//! `berth secret`. A value never stands in a command line, and is never shown.

use std::io::{BufRead, IsTerminal, Read, Write};
use std::path::Path;

use berth_proto::v1;
use berth_types::secret::{MAX_SECRET_BYTES, variable_fault};
use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};
use serde_json::json;

use crate::args::{Secret, SecretAction};
use crate::context::Context;
use crate::failure::{Failure, Outcome};
use crate::show::View;
use crate::show::time::rfc3339;

const HOW: &str = "run `berth secret set NAME` and type the value, or give it as standard input or with --from-file";

pub(crate) async fn run(context: &Context, args: Secret) -> Outcome {
    let user = args.user.unwrap_or_else(|| context.user());
    let text = match args.action.unwrap_or(SecretAction::List) {
        SecretAction::Set {
            name,
            from_file,
            value,
        } => {
            if !value.is_empty() || name.contains('=') {
                return Err(Failure::usage(
                    "a secret's value cannot be an argument, because other users can read command lines",
                    HOW,
                ));
            }
            if let Some(fault) = variable_fault("NAME", &name) {
                return Err(Failure::usage(fault.what, fault.hint));
            }
            let value = read_value(&name, from_file.as_deref())?.into();
            context
                .client()?
                .set_secret(v1::SetSecretRequest { user, name, value })
                .await?
                .text
        }
        SecretAction::List => return list(context, user).await,
        SecretAction::Delete { name } => {
            let client = context.client()?;
            let kept = client
                .secrets(v1::ListSecretsRequest { user: user.clone() })
                .await?;
            if kept.secrets.iter().all(|secret| secret.name != name) {
                return Err(Failure::Named {
                    what: format!("{user} has no secret `{name}`"),
                    hint: "`berth secret list` shows them".to_owned(),
                });
            }
            client
                .delete_secret(v1::DeleteSecretRequest { user, name })
                .await?
                .text
        }
        SecretAction::NewKey { file } => {
            let file = file.canonicalize().unwrap_or(file);
            let owner = file
                .metadata()
                .ok()
                .map(|old| std::os::unix::fs::MetadataExt::uid(&old));
            berth_tls::add_sealing_key(&file)?;
            std::os::unix::fs::chown(&file, owner, None).map_err(|e| Failure::file(&file, e))?;
            format!(
                "{} has a new first key: copy the file to every master, then run `berth secret reseal`",
                file.display()
            )
        }
        SecretAction::Reseal => context.client()?.reseal(v1::ResealRequest {}).await?.text,
    };
    context.screen.say(&text, json!({ "text": text }), "")?;
    Ok(0)
}

async fn list(context: &Context, user: String) -> Outcome {
    let secrets = context
        .client()?
        .secrets(v1::ListSecretsRequest { user })
        .await?
        .secrets;
    let rows = secrets
        .iter()
        .map(|secret| vec![secret.name.clone(), rfc3339(secret.set_ms)]);
    let values: Vec<_> = rows
        .clone()
        .map(|row| json!({ "name": row[0], "set_at": row[1] }))
        .collect();
    context.screen.print(&View {
        text: context.screen.table(&["NAME", "SET"], rows, &[]),
        value: json!({ "secrets": values }),
        names: secrets.iter().map(|secret| secret.name.clone()).collect(),
    })?;
    Ok(0)
}

fn read_value(name: &str, file: Option<&Path>) -> Result<Vec<u8>, Failure> {
    // Enough to be refused, with or without the end of a line.
    let (stdin, most, mut value) = (std::io::stdin(), MAX_SECRET_BYTES as u64 + 8, Vec::new());
    if let Some(path) = file {
        let read =
            std::fs::File::open(path).and_then(|file| file.take(most).read_to_end(&mut value));
        return read.map(|_| value).map_err(|e| Failure::file(path, e));
    }
    if stdin.is_terminal() {
        let before = tcgetattr(&stdin).map_err(std::io::Error::from)?;
        let mut quiet = before.clone();
        quiet.local_modes = (quiet.local_modes - LocalModes::ECHO) | LocalModes::ECHONL;
        tcsetattr(&stdin, OptionalActions::Now, &quiet).map_err(std::io::Error::from)?;
        let read = write!(std::io::stderr(), "value of {name}: ")
            .and_then(|()| stdin.lock().read_until(b'\n', &mut value));
        // More lines of what was pasted must not reach the shell.
        tcsetattr(&stdin, OptionalActions::Flush, &before).map_err(std::io::Error::from)?;
        read?;
    } else {
        stdin.take(most).read_to_end(&mut value)?;
    }
    // What `echo` and editors add to one line is no part of a key.
    let line = std::str::from_utf8(&value).ok().map(|text| {
        text.trim_start_matches('\u{feff}')
            .trim_end_matches(['\r', '\n'])
    });
    Ok(line
        .filter(|line| !line.contains('\n'))
        .map(Vec::from)
        .unwrap_or(value))
}
