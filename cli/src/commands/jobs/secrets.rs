//! `berth secret`. Values are never taken from the command line, and never printed.

use std::io::{BufRead, IsTerminal, Read, Write};
use std::path::Path;

use berth_proto::v1;
use berth_types::secret::{MAX_SECRET_BYTES, variable_name_error};
use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};
use serde_json::json;

use crate::args::{SecretAction, SecretArgs};
use crate::context::CommandContext;
use crate::failure::{CliError, CliResult};
use crate::show::CommandOutput;
use crate::show::time::rfc3339;

const SET_HINT: &str = "run `berth secret set NAME` and type the value, or give it as standard input or with --from-file";

pub(crate) async fn run(context: &CommandContext, args: SecretArgs) -> CliResult {
    let user = args.user.unwrap_or_else(|| context.user());
    let text = match args.action.unwrap_or(SecretAction::List) {
        SecretAction::Set {
            name,
            from_file,
            value,
        } => {
            if !value.is_empty() || name.contains('=') {
                return Err(CliError::usage(
                    "a secret's value cannot be an argument, because other users can read command lines",
                    SET_HINT,
                ));
            }
            if let Some(error) = variable_name_error("NAME", &name) {
                return Err(CliError::usage(error.problem, error.hint));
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
            let stored = client
                .secrets(v1::ListSecretsRequest { user: user.clone() })
                .await?;
            if stored.secrets.iter().all(|secret| secret.name != name) {
                return Err(CliError::NotFound {
                    message: format!("{user} has no secret `{name}`"),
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
            std::os::unix::fs::chown(&file, owner, None).map_err(|e| CliError::file(&file, e))?;
            format!(
                "{} has a new first key: copy the file to every master, then run `berth secret reseal`",
                file.display()
            )
        }
        SecretAction::Reseal => context.client()?.reseal(v1::ResealRequest {}).await?.text,
    };
    context
        .printer
        .print_message(&text, json!({ "text": text }), "")?;
    Ok(0)
}

async fn list(context: &CommandContext, user: String) -> CliResult {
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
    context.printer.print(&CommandOutput {
        text: context.printer.table(&["NAME", "SET"], rows, &[]),
        json: json!({ "secrets": values }),
        names: secrets.iter().map(|secret| secret.name.clone()).collect(),
    })?;
    Ok(0)
}

fn read_value(name: &str, file: Option<&Path>) -> Result<Vec<u8>, CliError> {
    // Read enough for an oversized value to be rejected, even after its line ending is trimmed.
    let stdin = std::io::stdin();
    let limit = MAX_SECRET_BYTES as u64 + 8;
    let mut value = Vec::new();
    if let Some(path) = file {
        let read =
            std::fs::File::open(path).and_then(|file| file.take(limit).read_to_end(&mut value));
        return read.map(|_| value).map_err(|e| CliError::file(path, e));
    }
    if stdin.is_terminal() {
        let original = tcgetattr(&stdin).map_err(std::io::Error::from)?;
        let mut no_echo = original.clone();
        no_echo.local_modes = (no_echo.local_modes - LocalModes::ECHO) | LocalModes::ECHONL;
        tcsetattr(&stdin, OptionalActions::Now, &no_echo).map_err(std::io::Error::from)?;
        let read = write!(std::io::stderr(), "value of {name}: ")
            .and_then(|()| stdin.lock().read_until(b'\n', &mut value));
        // Flush the input, so that further pasted lines do not reach the shell.
        tcsetattr(&stdin, OptionalActions::Flush, &original).map_err(std::io::Error::from)?;
        read?;
    } else {
        stdin.take(limit).read_to_end(&mut value)?;
    }
    // Strip the byte order mark and line ending that editors and `echo` add to a single line.
    let line = std::str::from_utf8(&value).ok().map(|text| {
        text.trim_start_matches('\u{feff}')
            .trim_end_matches(['\r', '\n'])
    });
    Ok(line
        .filter(|line| !line.contains('\n'))
        .map(Vec::from)
        .unwrap_or(value))
}
