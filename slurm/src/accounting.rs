//! `sacctmgr`, `sshare` and `sreport`, and the calls about the configuration that other commands share.

use berth_client::{Client, Error};
use berth_slurm::commands::{SACCTMGR, SREPORT, SSHARE};
use berth_slurm::show::sreport::Report;
use berth_slurm::show::{sacctmgr, sshare};
use berth_types::{Isolation, SiteConfig};
use nix::unistd::{Group, User};
use tokio::time::timeout;

use super::host::Host;
use super::{Done, print, query, read};

/// How often a change is tried while other admins change the configuration.
const TRIES: usize = 20;

/// True for the answer of masters from before there were teams.
fn lacks_teams(error: &Error) -> bool {
    matches!(error, Error::Api(error) if ["UNIMPLEMENTED", "CLUSTER_NOT_UPGRADED"].contains(&error.reason.as_str()))
}

/// The answer, or an empty one from masters without teams.
fn or_empty<T: Default>(answer: Result<T, Error>) -> Result<T, Error> {
    answer.or_else(|error| lacks_teams(&error).then(T::default).ok_or(error))
}

pub(super) async fn config(host: &Host) -> Done<SiteConfig> {
    Ok(or_empty(host.patient(host.any_client()?).config().await)?.0)
}

/// Changes the configuration atomically, and returns the new one. `None` from masters without teams.
pub(super) async fn change_config<E: From<Error>>(
    client: &Client,
    change: impl Fn(&mut SiteConfig) -> Result<(), E>,
) -> Result<Option<SiteConfig>, E> {
    let mut tries = 1..TRIES;
    loop {
        let Some((mut config, revision)) = or_empty(client.config().await.map(Some))? else {
            return Ok(None);
        };
        change(&mut config)?;
        match client.apply_config(config.clone(), Some(revision)).await {
            Err(Error::Api(error))
                if error.reason == "CONFIG_CHANGED" && tries.next().is_some() => {}
            answer => return Ok(or_empty(answer.map(|_| Some(config)))?),
        }
    }
}

/// With the users of Unix groups as members. A group does not list those whose primary group it is, so of them only the caller
/// and the users on the command line are found.
async fn with_group_members(host: &Host, words: &[String]) -> Done<SiteConfig> {
    let (mut config, caller) = (config(host).await?, host.context.user());
    let names = words
        .iter()
        .flat_map(|word| word.split(['=', ',']))
        .chain([caller.as_str()]);
    let users = std::cell::LazyCell::new(|| {
        Vec::from_iter(names.filter_map(|name| User::from_name(name).ok()?))
    });
    for team in config.teams.values_mut() {
        for group in team
            .groups
            .iter()
            .filter_map(|name| Group::from_name(name).ok()?)
        {
            let primary = users.iter().filter(|user| user.gid == group.gid);
            team.members
                .extend(primary.map(|user| user.name.clone()).chain(group.mem));
        }
    }
    Ok(config)
}

pub(super) async fn sacctmgr(host: &Host, words: &[String]) -> Done {
    let (options, rest) = read(&SACCTMGR, words)?;
    let query = sacctmgr::Query::of(&rest, &options)?;
    let config = with_group_members(host, &rest).await?;
    print(&query.text(&config, &options, &host.context.user())?).map(|()| 0)
}

pub(super) async fn sshare(host: &Host, words: &[String]) -> Done {
    let (options, _) = read(&SSHARE, words)?;
    query::helped(&options, sshare::FIELDS)?;
    let config = with_group_members(host, &[options.list("users").join(",")]).await?;
    if config.teams.is_empty() {
        let queues = host.patient(host.any_client()?).queues().await?;
        let text = sshare::of_queues(&queues, &options, &host.site(&options, &[]))?;
        return print(&text).map(|()| 0);
    }
    let teams = or_empty(host.patient(host.any_client()?).teams().await)?;
    print(&sshare::text(
        &config,
        &teams,
        &options,
        &host.site(&options, &[]),
    )?)
    .map(|()| 0)
}

pub(super) async fn sreport(host: &Host, words: &[String]) -> Done {
    let (options, rest) = read(&SREPORT, words)?;
    let site = host.site(&options, &[]);
    let report = Report::of(&rest, &options, &site)?;
    let client = host.patient(host.any_client()?);
    let usage = or_empty(client.team_usage(report.from_ms, Some(report.to_ms)).await)?;
    let config = config(host).await?;
    if config.teams.is_empty() && usage.rows.is_empty() {
        host.warn(&[
            "this cluster has no teams; `berth report` has the usage of its users".to_owned(),
        ]);
    }
    let full_name = |name: &str| {
        let gecos = User::from_name(name)
            .ok()
            .flatten()
            .map(|user| user.gecos)
            .unwrap_or_default();
        gecos
            .to_string_lossy()
            .split(',')
            .next()
            .unwrap_or_default()
            .to_owned()
    };
    print(&report.text((&config, &usage), &options, &site, &full_name)?).map(|()| 0)
}

/// With the isolation of each node. Empty if no master tells soon: `scontrol show config` works without one, and in node hooks.
pub(super) async fn config_if_reachable(host: &Host) -> (Option<SiteConfig>, Vec<Isolation>) {
    let limit = std::time::Duration::from_secs(2);
    let nodes = async { host.any_client().ok()?.nodes().await.ok() };
    let (config, nodes) = tokio::join!(timeout(limit, config(host)), timeout(limit, nodes));
    let nodes = nodes.ok().flatten().unwrap_or_default();
    (
        config.ok().and_then(Result::ok),
        nodes.into_iter().map(|node| node.isolation).collect(),
    )
}
