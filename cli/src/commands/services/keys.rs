//! `berth key`. Masters get only the hash of a key.

use berth_types::AccessKey;
use serde_json::json;

use crate::args::{Key, KeyAction};
use crate::console::note;
use crate::context::Context;
use crate::failure::{Failure, Outcome};
use crate::show::View;
use crate::show::time::rfc3339;

pub(crate) async fn run(context: &Context, args: Key) -> Outcome {
    let (client, user) = (
        context.client()?,
        args.user.unwrap_or_else(|| context.user()),
    );
    let known = client.keys(&user).await?;
    let key = |name: &str, sha256| AccessKey {
        user: user.clone(),
        name: name.to_owned(),
        sha256,
        created_ms: 0,
    };
    match args.action.unwrap_or(KeyAction::List) {
        KeyAction::Create { name } => {
            let mut bytes = [0; 16];
            getrandom::getrandom(&mut bytes).map_err(std::io::Error::from)?;
            let secret = format!("berth-{:032x}", u128::from_le_bytes(bytes));
            client
                .change_key(&key(&name, berth_gateway::hash_of_key(&secret)))
                .await?;
            context
                .screen
                .say(&secret, json!({ "name": name, "key": secret }), &secret)?;
            if context.screen.for_people() {
                note(&format!(
                    "this API key gives access to all services of {user}, and is not shown again"
                ));
            }
        }
        KeyAction::Delete { name } if known.iter().any(|key| key.name == name) => {
            client.change_key(&key(&name, String::new())).await?;
            context.screen.say(
                &format!("key {name} is deleted"),
                json!({ "name": name }),
                &name,
            )?;
        }
        KeyAction::Delete { name } => {
            let (what, hint) = (
                format!("{user} has no key `{name}`"),
                "`berth key list` shows them".to_owned(),
            );
            return Err(Failure::Named { what, hint });
        }
        KeyAction::List => {
            let rows = known
                .iter()
                .map(|key| vec![key.name.clone(), rfc3339(key.created_ms)]);
            let values = known
                .iter()
                .map(|key| json!({ "name": key.name, "created_at": rfc3339(key.created_ms) }));
            context.screen.print(&View {
                text: context.screen.table(&["NAME", "CREATED"], rows, &[]),
                value: json!({ "keys": Vec::from_iter(values) }),
                names: known.iter().map(|key| key.name.clone()).collect(),
            })?;
        }
    }
    Ok(0)
}
