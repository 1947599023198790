//! Teams, QOS and the site file.

mod warnings;

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::path::Path;

use berth_client::Error;
use berth_job::site::{self, Entry};
use berth_types::site::MAX_CONFIG_BYTES;
use berth_types::team::EVERYBODY;
use berth_types::units::counted;
use berth_types::{ApiError, Fault, SiteConfig};
use serde_json::json;

use crate::args::{ConfigAction, QosAction, SiteCommand, SiteFile, TeamAction, TeamSet};
use crate::console::note;
use crate::context::Context;
use crate::failure::{Failure, Outcome, exit};
use crate::show::{View, team};
pub(super) use warnings::about_accounts;

/// TOML is longer than the encoded configuration.
const MAX_FILE_BYTES: usize = 8 * MAX_CONFIG_BYTES;

pub(crate) async fn run(context: &Context, command: SiteCommand) -> Outcome {
    let view = match command {
        SiteCommand::Config(action) => return config(context, action).await,
        SiteCommand::Teams { user } => teams(context, user).await?,
        SiteCommand::Team(TeamAction::Set(set)) => {
            edit(context, &mut |config| set_team(config, &set)).await?
        }
        SiteCommand::Team(TeamAction::Delete { team }) => {
            edit(context, &mut |config| delete_team(config, &team)).await?
        }
        SiteCommand::Qos { action: None } => {
            team::qos(&context.screen, &context.client()?.config().await?.0)
        }
        SiteCommand::Qos {
            action: Some(action),
        } => edit(context, &mut |config| change_qos(config, &action)).await?,
    };
    context.screen.print(&view)?;
    Ok(0)
}

async fn teams(context: &Context, user: Option<String>) -> Result<View, Failure> {
    let client = context.client()?;
    let ((mut config, _), views) = tokio::try_join!(client.config(), client.teams())?;
    if config.teams.is_empty() {
        note("there are no teams; `berth team set NAME --members USERS` creates one");
    }
    let Some(user) = user else {
        return Ok(team::list(&context.screen, &config, &views, None));
    };
    let output = std::process::Command::new("id")
        .args(["-Gnz", "--", &user])
        .output();
    let groups = output.map(|output| output.stdout).unwrap_or_default();
    let is_in = |group: &String| {
        groups
            .split(|byte| *byte == 0)
            .any(|name| name == group.as_bytes())
    };
    let (mut roles, mut shown) = (BTreeMap::new(), BTreeSet::new());
    for (name, team) in &config.teams {
        let is_default = config.default_teams.get(&user) == Some(name);
        if team
            .members
            .iter()
            .any(|member| *member == user || member == EVERYBODY)
            || team.groups.iter().any(is_in)
        {
            roles.insert(name.clone(), if is_default { "default" } else { "yes" });
            shown.extend(config.lineage(name).map(|(name, _)| name.clone()));
        }
    }
    config.teams.retain(|name, _| shown.contains(name));
    Ok(team::list(&context.screen, &config, &views, Some(&roles)))
}

pub(super) fn bad_flag(fault: Fault) -> Failure {
    Failure::usage(format!("{}: {}", fault.field, fault.what), fault.hint)
}

fn not_found(what: String, command: &str) -> Failure {
    let hint = format!("`berth {command}` lists them");
    Failure::Named { what, hint }
}

fn set_team(config: &mut SiteConfig, set: &TeamSet) -> Result<(), Failure> {
    let team = config.teams.entry(set.team.clone()).or_default();
    team.set(&set.settings.given()).map_err(bad_flag)?;
    let mut members = BTreeSet::from_iter(team.members.clone());
    let added = set.add_members.iter().map(|user| user.trim().to_owned());
    team.members
        .extend(added.filter(|user| members.insert(user.clone())));
    let removed = BTreeSet::from_iter(set.remove_members.iter().map(|user| user.trim()));
    if let Some(user) = removed.iter().find(|user| !members.contains(**user)) {
        return Err(not_found(
            format!("`{user}` is not among the members of `{}`", set.team),
            "teams -o wide",
        ));
    }
    team.members.retain(|user| !removed.contains(user.as_str()));
    site::drop_stale_defaults(&mut config.default_teams, &config.teams);
    let defaults = set
        .default_for
        .iter()
        .map(|user| (user.trim().to_owned(), set.team.clone()));
    config.default_teams.extend(defaults);
    Ok(())
}

fn delete_team(config: &mut SiteConfig, name: &str) -> Result<(), Failure> {
    config
        .teams
        .remove(name)
        .ok_or_else(|| not_found(format!("there is no team `{name}`"), "teams"))?;
    config.default_teams.retain(|_, team| team != name);
    check_unused(config, name)
}

fn change_qos(config: &mut SiteConfig, action: &QosAction) -> Result<(), Failure> {
    match action {
        QosAction::Set { qos, settings } => config
            .qos
            .entry(qos.clone())
            .or_default()
            .set(&settings.given())
            .map_err(bad_flag),
        QosAction::Delete { qos } => {
            config
                .qos
                .remove(qos)
                .ok_or_else(|| not_found(format!("there is no QOS `{qos}`"), "qos"))?;
            check_unused(config, qos)
        }
    }
}

fn check_unused(config: &SiteConfig, deleted: &str) -> Result<(), Failure> {
    match Vec::from_iter(config.faults().into_iter().map(|fault| fault.field)).as_slice() {
        [] => Ok(()),
        fields => Err(Failure::local(
            format!("`{deleted}` is still named by {}", some_of(fields)),
            "change that first",
        )),
    }
}

fn rejected(error: ApiError) -> Failure {
    let hint = "nothing was changed".to_owned();
    ApiError { hint, ..error }.into()
}

fn some_of(names: &[String]) -> String {
    match names.split_at(names.len().min(5)) {
        (all, []) => all.join(", "),
        (first, rest) => format!("{} and {} more", first.join(", "), rest.len()),
    }
}

/// Reads, changes and writes the configuration, and starts again if somebody else has changed it meanwhile.
pub(super) async fn edit(
    context: &Context,
    change: &mut dyn FnMut(&mut SiteConfig) -> Result<(), Failure>,
) -> Result<View, Failure> {
    let (client, start) = (context.client()?, std::time::Instant::now());
    let (mut before, mut revision) = client.config().await?;
    loop {
        let mut after = before.clone();
        change(&mut after)?;
        let faults = after
            .deduplicate()
            .map_or_else(|fault| vec![fault], |()| after.faults());
        if !faults.is_empty() {
            return Err(rejected(ApiError::faults("CONFIG_INVALID", faults)));
        }
        let changes = site::changes(&before, &after);
        if changes.is_empty() {
            return Ok(team::changes(&changes));
        }
        match client.apply_config(after.clone(), Some(revision)).await {
            Err(Error::Api(error))
                if error.reason == "CONFIG_CHANGED" && start.elapsed() < context.global.timeout =>
            {
                let present = client.config().await?;
                // Otherwise it was this call, whose first answer got lost.
                if present.0 != after {
                    (before, revision) = present;
                    continue;
                }
            }
            Err(Error::Api(error)) if error.reason == "CONFIG_INVALID" => {
                return Err(rejected(*error));
            }
            outcome => _ = outcome?,
        }
        warnings::about_change(&client, &before, &after).await;
        return Ok(team::changes(&changes));
    }
}

async fn config(context: &Context, action: ConfigAction) -> Outcome {
    let (mut kept, mut code) = (Vec::new(), 0);
    let view = match action {
        ConfigAction::Export => team::export(&context.client()?.config().await?.0),
        ConfigAction::Check { file } => {
            let config = site::parse(&read(&file)?).map_err(|errors| invalid(&file, &errors))?;
            let (queues, teams) = (
                counted(config.queues.len(), "queue"),
                counted(config.teams.len(), "team"),
            );
            let file = file.display().to_string();
            View {
                text: format!(
                    "{file} is valid: {queues}, {teams}, {} QOS\n",
                    config.qos.len()
                ),
                value: json!({ "file": file, "valid": true }),
                names: vec![file],
            }
        }
        ConfigAction::Diff(args) => {
            let (text, client) = (read(&args.file)?, context.client()?);
            let (before, after);
            (before, _) = client.config().await?;
            (after, kept) = wanted(&args, &text, &before)?;
            warnings::about_change(&client, &before, &after).await;
            let changes = site::changes(&before, &after);
            code = if changes.is_empty() { 0 } else { exit::FAILED };
            team::changes(&changes)
        }
        ConfigAction::Apply(args) => {
            let text = read(&args.file)?;
            let mut replace = |config: &mut SiteConfig| {
                (*config, kept) = wanted(&args, &text, config)?;
                Ok(())
            };
            edit(context, &mut replace).await?
        }
    };
    context.screen.print(&view)?;
    if !kept.is_empty() {
        note(&format!(
            "not in the file, and kept without --prune: {}",
            some_of(&kept)
        ));
    }
    Ok(code)
}

/// The configuration after a file, and the entries that are kept although it does not list them.
fn wanted(
    args: &SiteFile,
    text: &str,
    present: &SiteConfig,
) -> Result<(SiteConfig, Vec<String>), Failure> {
    // A failed `berth config export > FILE` leaves such a file.
    if args.prune && text.trim().is_empty() {
        let hint = "if that is what you want, give a file that has only a comment";
        return Err(Failure::usage(
            "the file is empty, so --prune would delete all queues, teams and QOS",
            hint,
        ));
    }
    let nothing = SiteConfig::default();
    site::overlay(text, if args.prune { &nothing } else { present })
        .map_err(|errors| invalid(&args.file, &errors))
}

fn invalid(path: &Path, what: &dyn std::fmt::Display) -> Failure {
    let name = if path == "-" {
        Path::new("standard input")
    } else {
        path
    };
    Failure::usage(
        format!("{}: {what}", name.display()),
        "docs/reference/site-file.md explains the format",
    )
}

fn read(path: &Path) -> Result<String, Failure> {
    let input: Box<dyn Read> = match path == "-" {
        true => Box::new(std::io::stdin()),
        false => Box::new(std::fs::File::open(path).map_err(|error| invalid(path, &error))?),
    };
    let mut bytes = Vec::new();
    match input
        .take(MAX_FILE_BYTES as u64 + 1)
        .read_to_end(&mut bytes)
    {
        Ok(..=MAX_FILE_BYTES) => {
            berth_job::jobfile::decode(&bytes).map_err(|why| invalid(path, &why))
        }
        Ok(_) => Err(invalid(
            path,
            &format!("larger than {} MiB", MAX_FILE_BYTES >> 20),
        )),
        Err(error) => Err(invalid(path, &error)),
    }
}
