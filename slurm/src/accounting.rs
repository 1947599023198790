//! `sacctmgr`, `sshare` and `sreport`, and helpers for reading and changing the site configuration.

use berth_client::{Client, Error};
use berth_slurm::commands::{SACCTMGR, SREPORT, SSHARE};
use berth_slurm::show::sreport::SreportQuery;
use berth_slurm::show::{sacctmgr, sshare};
use berth_types::{SiteConfig, TaskIsolation};
use nix::unistd::{Group, User};
use tokio::time::timeout;

use super::host::CommandHost;
use super::{SlurmResult, parse_args, print, query};

/// Limits the tries of a change that conflicts with other admins' changes.
const MAX_TRIES: usize = 20;

/// True if the error comes from masters that predate teams.
fn lacks_teams(error: &Error) -> bool {
    matches!(error, Error::Api(error) if ["UNIMPLEMENTED", "CLUSTER_NOT_UPGRADED"].contains(&error.reason.as_str()))
}

/// Substitutes an empty value if the masters predate teams.
fn or_empty<T: Default>(result: Result<T, Error>) -> Result<T, Error> {
    result.or_else(|error| lacks_teams(&error).then(T::default).ok_or(error))
}

pub(super) async fn fetch_config(host: &CommandHost) -> SlurmResult<SiteConfig> {
    Ok(or_empty(host.outage_tolerant(host.any_client()?).config().await)?.0)
}

/// Changes the configuration atomically, and returns the new one. `None` from masters without teams.
pub(super) async fn change_config<E: From<Error>>(
    client: &Client,
    change: impl Fn(&mut SiteConfig) -> Result<(), E>,
) -> Result<Option<SiteConfig>, E> {
    let mut tries = 1..MAX_TRIES;
    loop {
        let Some((mut config, revision)) = or_empty(client.config().await.map(Some))? else {
            return Ok(None);
        };
        change(&mut config)?;
        match client.apply_config(config.clone(), Some(revision)).await {
            Err(Error::Api(error))
                if error.reason == "CONFIG_CHANGED" && tries.next().is_some() => {}
            result => return Ok(or_empty(result.map(|_| Some(config)))?),
        }
    }
}

/// Fetches the configuration, and expands Unix groups into team members. A group does not list the users whose primary
/// group it is, so of those only the caller and users named in `words` are found.
async fn config_with_group_members(
    host: &CommandHost,
    words: &[String],
) -> SlurmResult<SiteConfig> {
    let mut config = fetch_config(host).await?;
    let caller = host.context.user();
    let names = words
        .iter()
        .flat_map(|word| word.split(['=', ',']))
        .chain([caller.as_str()]);
    let users = std::cell::LazyCell::new(|| {
        names
            .filter_map(|name| User::from_name(name).ok()?)
            .collect::<Vec<_>>()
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

pub(super) async fn sacctmgr(host: &CommandHost, words: &[String]) -> SlurmResult {
    let (options, rest) = parse_args(&SACCTMGR, words)?;
    let query = sacctmgr::SacctmgrQuery::parse(&rest, &options)?;
    let config = config_with_group_members(host, &rest).await?;
    print(&query.render(&config, &options, &host.context.user())?).map(|()| 0)
}

pub(super) async fn sshare(host: &CommandHost, words: &[String]) -> SlurmResult {
    let (options, _) = parse_args(&SSHARE, words)?;
    query::handle_field_help(&options, sshare::FIELDS)?;
    let config = config_with_group_members(host, &[options.list("users").join(",")]).await?;
    if config.teams.is_empty() {
        let queues = host.outage_tolerant(host.any_client()?).queues().await?;
        let text = sshare::render_queues(&queues, &options, &host.display_context(&options, &[]))?;
        return print(&text).map(|()| 0);
    }
    let teams = or_empty(host.outage_tolerant(host.any_client()?).teams().await)?;
    print(&sshare::render_teams(
        &config,
        &teams,
        &options,
        &host.display_context(&options, &[]),
    )?)
    .map(|()| 0)
}

pub(super) async fn sreport(host: &CommandHost, words: &[String]) -> SlurmResult {
    let (options, rest) = parse_args(&SREPORT, words)?;
    let display = host.display_context(&options, &[]);
    let report = SreportQuery::parse(&rest, &options, &display)?;
    let client = host.outage_tolerant(host.any_client()?);
    let usage = or_empty(client.team_usage(report.from_ms, Some(report.to_ms)).await)?;
    let config = fetch_config(host).await?;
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
    print(&report.render((&config, &usage), &options, &display, &full_name)?).map(|()| 0)
}

/// Fetches the configuration and each node's isolation. Both are empty if no master replies soon, because `scontrol
/// show config` must work without one, and in node hooks.
pub(super) async fn config_if_reachable(
    host: &CommandHost,
) -> (Option<SiteConfig>, Vec<TaskIsolation>) {
    let limit = std::time::Duration::from_secs(2);
    let nodes = async { host.any_client().ok()?.nodes().await.ok() };
    let (config, nodes) = tokio::join!(timeout(limit, fetch_config(host)), timeout(limit, nodes));
    let nodes = nodes.ok().flatten().unwrap_or_default();
    (
        config.ok().and_then(Result::ok),
        nodes.into_iter().map(|node| node.isolation).collect(),
    )
}
