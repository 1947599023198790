//! Tests of parsing and validating a master's configuration.

use std::path::Path;
use std::time::Duration;

use berth_types::pool::ProviderKind;
use berth_types::{MasterId, StoreCredentials};

use super::{ConfigError, LogFormat, MasterConfig};

const PROPOSER: u64 = 5;
const CLUSTER_ID: u64 = 6;

const VALID: &str = r#"
id = 1
data_dir = "/tmp/m1"
listen = "127.0.0.1:7101"

[[masters]]
id = 2
address = "127.0.0.1:7102"

[[masters]]
id = 1
address = "localhost:7101"

[[masters]]
id = 3
address = "127.0.0.1:7103"
"#;

fn parse(text: &str) -> Result<MasterConfig, ConfigError> {
    MasterConfig::parse(text, Path::new("master.toml"))
}

/// Returns each validation error as its field and `message; hint`.
fn validation_errors(text: &str) -> Vec<(String, String)> {
    match parse(text) {
        Err(ConfigError::Invalid { errors, .. }) => {
            assert!(
                errors.iter().all(|error| !error.hint.is_empty()),
                "{errors:?}"
            );
            errors
                .into_iter()
                .map(|error| (error.field, format!("{}; {}", error.problem, error.hint)))
                .collect()
        }
        other => panic!("expected validation errors, got {other:?}"),
    }
}

fn invalid_fields(text: &str) -> Vec<String> {
    let errors = validation_errors(text);
    errors.into_iter().map(|(field, _)| field).collect()
}

#[track_caller]
fn assert_reports(text: &str, field: &str, expected: &str) {
    let errors = validation_errors(text);
    let is_reported = errors
        .iter()
        .any(|(name, message)| name == field && message.contains(expected));
    assert!(is_reported, "no `{field}` with `{expected}` in {errors:?}");
}

#[test]
fn minimal_file_gets_defaults() {
    let config = parse(VALID).unwrap();
    assert_eq!(config.id, MasterId(1));
    let ids: Vec<_> = config.masters.iter().map(|(id, _)| id.0).collect();
    assert_eq!(ids, [1, 2, 3]);
    assert_eq!(config.policy, "fifo");
    assert_eq!(config.storage, "redb");
    assert_eq!((config.join, config.log_format), (false, LogFormat::Text));
    let replica = config.replica_config(PROPOSER, CLUSTER_ID);
    let default = berth_replica::ReplicaConfig::default();
    assert_eq!(replica.election_ticks, default.election_ticks);
    assert_eq!(replica.heartbeat_ticks, default.heartbeat_ticks);
    assert_eq!(replica.node_timeout_ms, default.node_timeout_ms);
    assert_eq!(replica.proposer, PROPOSER);
    assert_eq!(replica.bootstrap.unwrap().cluster_id, CLUSTER_ID);
}

#[test]
fn pools_are_read_with_their_programs() {
    let pool = "[[pools]]\nname = 'big'\nmax_nodes = 4\nscale_up = '/up'\nscale_down = '/down'\n\
                gpus = 2\ngpu = 'a100'\ncpus = 8\nmemory = '64GiB'\nprice_per_hour = 2.5\n";
    let valid = format!("policy = 'soft+autoscale:idle=60+fifo'\n{VALID}");
    let config = parse(&format!("{valid}\n{pool}")).unwrap();
    let [big] = config.pools.as_slice() else {
        panic!("{:?}", config.pools)
    };
    assert_eq!((big.config.min_nodes, big.config.max_nodes), (0, 4));
    assert_eq!(big.config.node.labels["pool"], "big");
    assert_eq!(big.config.node.gpus.len(), 2);
    assert_eq!(big.config.node.millicpu, 8_000);
    let offered = big.config.node.admission.capabilities;
    assert!(offered.files && offered.services && offered.scripts && offered.images);
    assert_eq!(
        config.replica_config(PROPOSER, CLUSTER_ID).pools,
        std::slice::from_ref(&big.config)
    );

    // A relative path, a missing maximum and a duplicate name are all reported.
    let bad = pool
        .replace("'/up'", "'up'")
        .replace("max_nodes = 4", "min_nodes = 2");
    assert_eq!(
        invalid_fields(&format!("{valid}\n{bad}{pool}{pool}")),
        ["pools[0].scale_up", "pools[0].max_nodes", "pools[2].name"]
    );

    // The default policy sizes pools too.
    assert!(parse(&format!("{VALID}\n{pool}")).is_ok());
}

const EC2: &str = "type = 'ec2'\nregion = 'eu-west-1'\ncredentials_file = '/keys'\n\
                   endpoint = 'http://127.0.0.1:1'\nmetadata_endpoint = 'http://127.0.0.1:2'\n";
const SCRIPT: &str = "type = 'script'\nprogram = '/provider'\n";

#[test]
fn providers_reach_the_replica_with_their_kind_and_timeout() {
    let text = format!("{VALID}[providers.aws]\n{EC2}[providers.own]\n{SCRIPT}timeout = '7s'");
    let providers = parse(&text)
        .unwrap()
        .replica_config(PROPOSER, CLUSTER_ID)
        .providers;
    assert_eq!(providers["aws"].kind, ProviderKind::Ec2);
    assert_eq!(providers["own"].kind, ProviderKind::Script);
    assert_eq!(providers["own"].timeout_ms, 7_000);
}

#[test]
fn provider_errors_name_their_key() {
    for (keys, field) in [
        (SCRIPT.replace("type = 'script'", ""), "type"),
        (SCRIPT.replace("script", "gce"), "type"),
        (SCRIPT.replace('/', ""), "program"),
        (format!("{SCRIPT}region = 'a'"), "region"),
        (
            format!("{SCRIPT}join_addresses = ['no address']"),
            "join_addresses[0]",
        ),
        (EC2.replace("eu-west-1", "EU West"), "region"),
        (EC2.replace("http://127.0.0.1:1", "no URL"), "endpoint"),
        (
            EC2.replace("http://127.0.0.1:2", "no URL"),
            "metadata_endpoint",
        ),
        (
            EC2.replace("credentials_file = '/keys'", ""),
            "credentials_file",
        ),
        (format!("{EC2}instance_role = true"), "instance_role"),
    ] {
        let fields = invalid_fields(&format!("{VALID}[providers.p]\n{keys}"));
        assert_eq!(fields, [format!("providers.p.{field}")], "{keys}");
    }
}

#[test]
fn every_key_is_read() {
    let text = format!(
        "{}\n{VALID}\n{}",
        "policy = 'srtf'\nstorage = 'redb'\nlog_format = 'json'\nsnapshot_entries = 7\ncheck_every = 8\njoin = true",
        "[timeouts]\ntick = '10ms'\nelection = '1s'\nheartbeat = '100ms'\nnode = '5s'\nlease = '6s'\nfence_margin = '7s'
round = '8s'\npolicy = '9s'\ncall = '10s'"
    );
    let config = parse(&text).unwrap();
    assert_eq!(config.policy, "srtf");
    assert_eq!(config.storage, "redb");
    assert_eq!((config.join, config.log_format), (true, LogFormat::Json));
    assert_eq!(config.timeouts.policy, Duration::from_secs(9));
    let replica = config.replica_config(PROPOSER, CLUSTER_ID);
    assert!(
        replica.bootstrap.is_none(),
        "a joining master should not bootstrap a cluster"
    );
    assert_eq!(replica.tick_ms, 10);
    assert_eq!(replica.election_ticks, 100);
    assert_eq!(replica.heartbeat_ticks, 10);
    assert_eq!(replica.node_timeout_ms, 5_000);
    assert_eq!(replica.lease_ms, 6_000);
    assert_eq!(replica.fence_margin_ms, 7_000);
    assert_eq!(replica.round_tick_ms, 8_000);
    assert_eq!(replica.call_timeout_ms, 10_000);
    assert_eq!((replica.snapshot_entries, replica.check_every), (7, 8));
}

#[test]
fn misspelt_training_objective_is_reported_with_the_choices() {
    assert_reports(
        &format!("train_objective = 'slowdwn'\n{VALID}"),
        "train_objective",
        "did you mean `slowdown`? One of completion-time, slowdown",
    );
}

/// Each case has the text to replace in [`VALID`], its replacement, the expected field, and part of the expected error.
const INVALID_CASES: &[(&str, &str, &str, &str)] = &[
    ("id = 1", "id = 0", "id", "a whole number from 1"),
    ("id = 1\n", "", "id", "missing"),
    ("id = 1\n", "id = -1\n", "id", "a whole number from 1"),
    ("id = 1\n", "id = 'one'\n", "id", "whole number"),
    ("id = 1\n", "id = 4\n", "masters", "join = true"),
    (
        "data_dir",
        "data_dri",
        "data_dri",
        "did you mean `data_dir`?",
    ),
    ("/tmp/m1", "", "data_dir", "empty"),
    (
        "listen = \"127.0.0.1",
        "listen = \"0.0.0.0",
        "listen",
        "not a loopback address; other hosts need certificates",
    ),
    (
        "listen = \"127.0.0.1:7101",
        "listen = \"127.0.0.1",
        "listen",
        "host:port",
    ),
    (
        "listen = \"127.0.0.1:7101",
        "listen = \"127.0.0.1:7109",
        "masters",
        "port of `listen`",
    ),
    (
        "127.0.0.1:7102",
        "192.0.2.7:7102",
        "masters[0].address",
        "not a loopback address",
    ),
    ("id = 3", "id = 2", "masters[2].id", "listed twice"),
    ("id = 3", "idd = 3", "masters[2].idd", "did you mean `id`?"),
];

/// Each case has a key to add to [`VALID`], its value, and part of the expected error.
const INVALID_SETTINGS: &[(&str, &str, &str)] = &[
    ("policy", "'fiffo'", "did you mean `fifo`?"),
    ("storage", "'rocks'", "one of redb, sled"),
    ("join", "'yes'", "true or false"),
    ("timeouts", "5", "[timeouts]"),
    ("timeouts.election", "5", "unit"),
    ("timeouts.election", "'5 parsecs'", "unit"),
    ("timeouts.election", "'0s'", "1ms"),
    ("timeouts.election", "'50ms'", "three heartbeats"),
    ("timeouts.elektion", "'1s'", "did you mean `election`?"),
    ("snapshot_entries", "0", "a whole number from 1"),
];

#[test]
fn each_error_names_its_field_and_a_fix() {
    for (from, to, field, expected) in INVALID_CASES {
        let text = VALID.replacen(*from, to, 1);
        assert_ne!(text, VALID, "row {to} changes nothing");
        assert_reports(&text, field, expected);
    }
    for (key, value, expected) in INVALID_SETTINGS {
        assert_reports(&format!("{key} = {value}\n{VALID}"), key, expected);
    }
}

#[test]
fn all_errors_are_reported_at_once() {
    let text = "id = 0\nlisten = '10.0.0.1:1'\npolicy = 5\nfoo = 1\n[timeouts]\nnode = 'x'";
    let fields = invalid_fields(text);
    for field in ["id", "data_dir", "listen", "policy", "foo", "timeouts.node"] {
        assert!(
            fields.iter().any(|name| name == field),
            "{field} is missing in {fields:?}"
        );
    }
}

#[test]
fn even_number_of_masters_is_rejected() {
    let (two_masters, _) = VALID.split_once("[[masters]]\nid = 3").unwrap();
    assert_reports(two_masters, "masters", "2 masters");
}

#[test]
fn joining_master_must_list_another_master() {
    let (no_masters, _) = VALID.split_once("[[masters]]").unwrap();
    let text = format!("join = true\n{no_masters}");
    assert_reports(&text, "masters", "no other master");
}

#[test]
fn syntax_error_names_file_and_line() {
    let error = parse("id = ").unwrap_err().to_string();
    assert!(
        error.contains("master.toml") && error.contains("line 1"),
        "{error}"
    );
}

#[test]
fn metrics_address_must_be_loopback() {
    let config = parse(&format!("metrics = '127.0.0.1:9401'\n{VALID}")).unwrap();
    assert_eq!(config.metrics, Some("127.0.0.1:9401".parse().unwrap()));
    for tls in ["", "tls_dir = '/t'\n"] {
        let errors = validation_errors(&format!("{tls}metrics = '0.0.0.0:9401'\n{VALID}"));
        let [(field, message)] = errors.as_slice() else {
            panic!("{errors:?}")
        };
        assert_eq!(field, "metrics");
        assert!(message.contains("at the address of `listen`"), "{message}");
    }
}

#[test]
fn object_store_errors_name_their_key() {
    for (keys, field) in [
        ("url = 'gs://lab'", "url"),
        ("region = 'eu-west-1'", "url"),
        ("trusted_nodes = ['gpu-*', '*-a100']", "trusted_nodes[1]"),
        ("url = 's3://lab'\nendpoint = 'store:9000'", "endpoint"),
        ("allowed_endpoints = ['aws', '*']", "allowed_endpoints[1]"),
    ] {
        let errors = validation_errors(&format!("{VALID}[object_store]\n{keys}"));
        assert_eq!(errors.len(), 1, "{errors:?}");
        assert_eq!(errors[0].0, format!("object_store.{field}"));
    }
}

#[test]
fn store_of_a_cluster_with_certificates_needs_its_trusted_nodes() {
    let text = format!("tls_dir = '/tls'\n{VALID}[object_store]\nurl = 's3://lab'\n");
    assert_eq!(validation_errors(&text)[0].0, "object_store.trusted_nodes");

    let pool = "[[pools]]\nname = 'big'\nmin_nodes = 1\nmax_nodes = 1\nscale_up = '/up'\nscale_down = '/down'\n\
                cpus = 8\nmemory = '64GiB'";
    let config = parse(&format!("{text}trusted_nodes = []\n{pool}")).unwrap();
    let site = config.object_store.site.unwrap();
    assert!(site.trusted_nodes.is_empty());
    assert_eq!(site.trusted_pools, ["big"]);
}

#[test]
fn backups_use_the_sites_store_unless_they_have_their_own() {
    let site = "[object_store]\nurl = 's3://lab'\ncredentials_file = '/keys'";
    let backups = |keys: &str| {
        parse(&format!("{VALID}{site}\n[backups]\n{keys}"))
            .unwrap()
            .backups
            .unwrap()
    };
    assert_eq!(parse(VALID).unwrap().backups, None);
    assert_eq!(backups("").every, Some(Duration::from_secs(3_600)));
    assert!(backups("").connection.credentials_file.is_some());
    assert_eq!(backups("every = 'off'").every, None);
    let own = backups("url = 's3://vault'");
    assert_eq!(own.url.bucket(), Some("vault"));
    assert_eq!(own.connection.credentials_file, None);
}

#[test]
fn backup_errors_name_their_key() {
    for (keys, field) in [
        ("every = '1h'", "url"),
        ("credentials_file = '/keys'", "url"),
        ("url = 's3://vault'\nevery = '0s'", "every"),
        ("url = 's3://vault'\nkeep = 0", "keep"),
    ] {
        let errors = validation_errors(&format!("{VALID}[backups]\n{keys}"));
        assert_eq!(errors.len(), 1, "{errors:?}");
        assert_eq!(errors[0].0, format!("backups.{field}"));
    }
}

#[test]
fn site_credentials_are_reread_in_either_format() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("credentials");
    let text = format!("{VALID}[object_store]\nurl = 's3://lab'\ncredentials_file = {file:?}");
    let config = parse(&text).unwrap().object_store;
    let secret_key = |content: &str| -> Result<String, String> {
        std::fs::write(&file, content).unwrap();
        Ok(config.site_access()?.credentials()?.secret_access_key)
    };
    let other = "[other]\naws_access_key_id = x\naws_secret_access_key = y\n";
    assert!(secret_key(other).is_err());
    let ini = format!("{other}[default]\naws_access_key_id = a\naws_secret_access_key = b=\n");
    assert_eq!(secret_key(&ini).unwrap(), "b=");
    let shell = "AWS_ACCESS_KEY_ID=c\nexport AWS_SECRET_ACCESS_KEY='d'\n";
    assert_eq!(secret_key(shell).unwrap(), "d");
    for saved in [
        "\u{feff}aws_access_key_id = a\r\naws_secret_access_key = e#:=\r\n",
        "aws_access_key_id: a\naws_secret_access_key: e#:=  # rotated",
        "AWS_ACCESS_KEY_ID=a\nAWS_SECRET_ACCESS_KEY=old\nAWS_SECRET_ACCESS_KEY=\"e#:=\" # new",
    ] {
        assert_eq!(secret_key(saved).unwrap(), "e#:=", "{saved}");
    }
    assert!(secret_key(&format!("\u{feff}{other}")).is_err());
}

#[test]
fn allowed_endpoints_match_whole_addresses() {
    let text = format!("{VALID}[object_store]\nallowed_endpoints = ['aws', 'https://s3.example']");
    let config = parse(&text).unwrap().object_store;
    for (endpoint, region, is_allowed) in [
        ("", "eu-west-1", true),
        ("", "other.example/", false),
        ("https://S3.example/", "", true),
        ("https://s3.example.test", "", false),
    ] {
        let credentials = StoreCredentials {
            endpoint: endpoint.into(),
            region: region.into(),
            ..StoreCredentials::default()
        };
        assert_eq!(
            config.check_allowed(&credentials).is_ok(),
            is_allowed,
            "{endpoint} {region}"
        );
    }
}
