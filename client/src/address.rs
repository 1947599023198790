//! Where the masters are: from flags, the environment, a local cluster's directory, the user's or the site's file, or the default.

use std::path::{Path, PathBuf};
use std::time::Duration;

use berth_config::suggest;
use berth_proto::channel;
use berth_tls::Dialler;
use serde_json::Value;

use crate::client::Client;
use crate::error::Error;
use crate::local_cluster::Cluster;

/// Where `berth dev` listens, and who says nothing else asks.
pub const DEFAULT: &str = "127.0.0.1:7600";
/// Names the masters for all users of a host, also where the environment is cleared.
const SITE_CONFIG: &str = "/etc/berth/client.toml";
/// Keys of both configuration files.
const KEYS: &[&str] = &["addresses", "dir", "tls_dir"];

/// Everything that may name the masters.
#[derive(Clone, Debug, Default)]
pub struct Sources {
    /// `--addr`.
    pub addr: Option<String>,
    /// `--dir`.
    pub dir: Option<PathBuf>,
    /// `--tls-dir`, or else `BERTH_TLS_DIR`.
    pub tls_dir: Option<PathBuf>,
    /// `BERTH_ADDR`.
    pub env_addr: Option<String>,
    /// `BERTH_DIR`.
    pub env_dir: Option<PathBuf>,
    /// The user's configuration file, which need not exist.
    pub config: Option<PathBuf>,
    /// The site's configuration file, which need not exist.
    pub site_config: Option<PathBuf>,
}

/// The masters, and the local cluster's directory if it is one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Address {
    /// `host:port` of each.
    pub masters: Vec<String>,
    /// Directory of the local cluster.
    pub dir: Option<PathBuf>,
    /// Directory of the certificate to show them.
    pub tls_dir: Option<PathBuf>,
    /// True if the user named none. `berth bench` then starts its own cluster, and leaves the site's alone.
    pub default: bool,
}

/// What a configuration file says.
#[derive(Default)]
struct Config {
    address: Option<Address>,
    tls_dir: Option<PathBuf>,
}

impl Address {
    /// A client of these masters, whose calls give up after `timeout`. Masters on other hosts need a certificate.
    pub fn client(&self, timeout: Duration) -> Result<Client, Error> {
        let client = Client::new(self.masters.clone(), timeout);
        // No certificate is shown at a Unix socket.
        let is_at_socket = self.masters.iter().all(|master| channel::is_socket(master));
        if let Some(dir) = self.tls_dir.as_deref().filter(|_| !is_at_socket) {
            return Ok(client.with(Dialler::from_dir(dir)?));
        }
        let is_remote =
            |master: &&String| !channel::is_loopback(master) && !channel::is_socket(master);
        match self.masters.iter().find(is_remote) {
            None => Ok(client),
            Some(other) => Err(Error::invalid(
                format!("{other} is on another host, and you have no certificate"),
                "get one with `berth join --token TOKEN`, then name its directory with --tls-dir or BERTH_TLS_DIR",
            )),
        }
    }
}

impl Sources {
    /// What a front end was told by flags, and what the environment of this process says.
    pub fn of_process(
        addr: Option<String>,
        dir: Option<PathBuf>,
        tls_dir: Option<PathBuf>,
    ) -> Self {
        let set = |name: &str| std::env::var(name).ok().filter(|v| !v.trim().is_empty());
        let config_home = set("XDG_CONFIG_HOME")
            .map(PathBuf::from)
            .or_else(|| std::env::home_dir().map(|home| home.join(".config")));
        Self {
            addr,
            dir,
            tls_dir: tls_dir
                .or_else(|| set("BERTH_TLS_DIR").map(PathBuf::from))
                .map(|dir| absolute(&dir)),
            env_addr: set("BERTH_ADDR"),
            env_dir: set("BERTH_DIR").map(PathBuf::from),
            config: config_home.map(|c| c.join("berth/config.toml")),
            site_config: Some(SITE_CONFIG.into()),
        }
    }

    /// The directory of the local cluster that is meant, if one is.
    pub fn directory(&self) -> Option<PathBuf> {
        self.dir.clone().or_else(|| self.env_dir.clone())
    }

    /// Finds the masters: a flag before the environment before the user's file before the site's before the default.
    pub fn resolve(&self) -> Result<Address, Error> {
        let mut address = self.masters()?;
        // The processes of a local cluster are on this host and have no authority.
        let local = self.addr.is_none() && address.dir.is_some();
        if !local {
            let listed = || self.listed(&address);
            address.tls_dir = self.tls_dir.clone().or_else(listed);
        }
        Ok(address)
    }

    /// The certificate that goes with a configuration file's masters, if these are some of them or on another host.
    fn listed(&self, address: &Address) -> Option<PathBuf> {
        let [user, site] = [&self.config, &self.site_config]
            .map(|path| read_config(path.as_deref()).unwrap_or_default());
        let (listed, tls_dir) = match user.address {
            Some(listed) => (listed, user.tls_dir),
            None => {
                let personal = || self.personal_tls_dir().ok().filter(|dir| dir.is_dir());
                (
                    site.address?,
                    user.tls_dir.or(site.tls_dir).or_else(personal),
                )
            }
        };
        let known = |m: &String| listed.masters.contains(m) || !channel::is_loopback(m);
        tls_dir.filter(|_| address.masters.iter().all(known))
    }

    /// `--tls-dir`, or else `BERTH_TLS_DIR`.
    pub fn tls_dir(&self) -> Option<PathBuf> {
        self.tls_dir.clone()
    }

    /// Where a person's certificate lies if nothing is said: beside the configuration file.
    pub fn personal_tls_dir(&self) -> Result<PathBuf, Error> {
        let config = self.config.as_deref().and_then(Path::parent);
        config
            .map(|dir| dir.join("tls"))
            .ok_or_else(|| Error::invalid("there is no home directory", "give --tls-dir DIR"))
    }

    /// Writes the configuration file if there is none; where it is, then.
    pub fn create_config(&self, text: &str) -> Result<Option<PathBuf>, Error> {
        let Some(path) = self.config.as_deref().filter(|path| !path.exists()) else {
            return Ok(None);
        };
        if let Some(dir) = path.parent() {
            std::fs::create_dir_all(dir).map_err(|e| Error::file(dir, e))?;
        }
        std::fs::write(path, text).map_err(|e| Error::file(path, e))?;
        Ok(Some(path.to_owned()))
    }

    fn masters(&self) -> Result<Address, Error> {
        if let Some(addr) = &self.addr {
            // A directory beside it tells which processes the masters are.
            return from_list(addr, "--addr", self.directory());
        }
        if let Some(dir) = &self.dir {
            return from_dir(dir);
        }
        if let Some(addr) = &self.env_addr {
            return from_list(addr, "BERTH_ADDR", self.env_dir.clone());
        }
        if let Some(dir) = &self.env_dir {
            return from_dir(dir);
        }
        if let Some(address) = read_config(self.config.as_deref())?.address {
            return Ok(address);
        }
        let site = read_config(self.site_config.as_deref())?.address;
        Ok(Address {
            default: true,
            ..site.map_or_else(|| from_list(DEFAULT, "the default", None), Ok)?
        })
    }
}

/// As it may stand in a configuration, which is read from other directories, too.
pub fn absolute(path: &Path) -> PathBuf {
    // Fails only for an empty path, or without a working directory; whoever uses it then says so.
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}

fn from_list(list: &str, source: &str, dir: Option<PathBuf>) -> Result<Address, Error> {
    let parts = list.split(',').map(str::trim).filter(|p| !p.is_empty());
    let masters: Vec<String> = parts
        .map(|p| {
            p.strip_prefix("http://")
                .unwrap_or(p)
                .trim_end_matches('/')
                .to_owned()
        })
        .collect();
    if let Some(bad) = masters.iter().find(|m| !is_address(m)) {
        return Err(Error::invalid(
            format!("{source}: `{bad}` is not an address"),
            "give host:port, several with commas between",
        ));
    }
    if masters.is_empty() {
        return Err(Error::invalid(
            format!("{source} names no master"),
            "give host:port, several with commas between",
        ));
    }
    Ok(Address {
        masters,
        dir,
        tls_dir: None,
        default: false,
    })
}

fn is_address(text: &str) -> bool {
    let host_and_port = text.rsplit_once(':');
    berth_proto::channel::is_socket(text)
        || host_and_port.is_some_and(|(host, port)| {
            !host.is_empty()
                && !host.contains(['/', ' ', '@'])
                && port.parse::<u16>().is_ok_and(|p| p > 0)
        })
}

fn from_dir(dir: &Path) -> Result<Address, Error> {
    let cluster = Cluster::load(dir)?;
    Ok(Address {
        masters: cluster.masters.iter().map(|m| m.address.clone()).collect(),
        dir: Some(dir.to_path_buf()),
        tls_dir: None,
        default: false,
    })
}

/// A file that does not exist says nothing.
fn read_config(path: Option<&Path>) -> Result<Config, Error> {
    // Also a file in a directory that is closed to this user.
    let Some(path) = path.filter(|path| path.exists()) else {
        return Ok(Config::default());
    };
    let text = std::fs::read_to_string(path).map_err(|e| Error::file(path, e))?;
    let wrong = |what: String, hint: String| {
        Err(Error::invalid(format!("{}: {what}", path.display()), hint))
    };
    let table: serde_json::Map<String, Value> = match toml::from_str(&text) {
        Ok(table) => table,
        Err(e) => return wrong(e.to_string(), String::new()),
    };
    if let Some(key) = table.keys().find(|k| !KEYS.contains(&k.as_str())) {
        // The daemons' files call them `masters`.
        let hint = (key == "masters")
            .then_some("addresses")
            .or_else(|| nearest(key, KEYS.iter().copied()))
            .map_or(format!("known keys: {}", KEYS.join(", ")), |n| {
                format!("did you mean `{n}`?")
            });
        return wrong(format!("unknown key `{key}`"), hint);
    }
    let source = path.display().to_string();
    let tls_dir = match table.get("tls_dir") {
        None => None,
        Some(Value::String(dir)) => Some(PathBuf::from(dir)),
        Some(_) => {
            return wrong(
                "`tls_dir` is not a string".into(),
                "tls_dir = \"/path\"".into(),
            );
        }
    };
    let address = match (table.get("addresses"), table.get("dir")) {
        (Some(Value::Array(list)), _) if list.iter().all(Value::is_string) => {
            let texts: Vec<&str> = list.iter().filter_map(Value::as_str).collect();
            Some(from_list(&texts.join(","), &source, None)?)
        }
        (None, Some(Value::String(dir))) => Some(from_dir(Path::new(dir))?),
        (None, None) => None,
        _ => {
            return wrong(
                "`addresses` or `dir` is of the wrong type".into(),
                "addresses = [\"host:port\"] or dir = \"/path\"".into(),
            );
        }
    };
    Ok(Config { address, tls_dir })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::local_cluster::tests::example;

    fn masters(sources: &Sources) -> Vec<String> {
        sources.resolve().unwrap().masters
    }

    #[test]
    fn a_flag_beats_the_environment_beats_the_file_beats_the_default() {
        let home = tempfile::tempdir().unwrap();
        let config = home.path().join("config.toml");
        std::fs::write(&config, "addresses = [\"file:1\"]").unwrap();
        let mut sources = Sources {
            addr: Some("flag:1, flag:2".into()),
            env_addr: Some("env:1".into()),
            config: Some(config.clone()),
            ..Sources::default()
        };
        assert_eq!(masters(&sources), ["flag:1", "flag:2"]);
        sources.addr = None;
        assert_eq!(masters(&sources), ["env:1"]);
        sources.env_addr = None;
        assert_eq!(masters(&sources), ["file:1"]);
        std::fs::remove_file(&config).unwrap();
        assert_eq!(masters(&sources), [DEFAULT]);
        assert!(sources.resolve().unwrap().default);
    }

    #[test]
    fn a_certificate_goes_with_the_masters_that_ask_for_it() {
        let home = tempfile::tempdir().unwrap();
        let config = home.path().join("config.toml");
        std::fs::write(
            &config,
            "addresses = ['head:1', '127.0.0.1:1']\ntls_dir = '/file'",
        )
        .unwrap();
        let resolve = |addr: Option<&str>, tls_dir: Option<&str>| {
            let sources = Sources {
                addr: addr.map(str::to_owned),
                tls_dir: tls_dir.map(PathBuf::from),
                config: Some(config.clone()),
                ..Sources::default()
            };
            sources.resolve().unwrap().tls_dir
        };
        let dir = |text: &str| Some(PathBuf::from(text));
        assert_eq!(resolve(None, None), dir("/file"));
        assert_eq!(resolve(None, Some("/flag")), dir("/flag"));
        assert_eq!(resolve(Some("127.0.0.1:1"), None), dir("/file"));
        assert_eq!(resolve(Some("other:9"), None), dir("/file"));
        assert_eq!(resolve(Some("127.0.0.1:7600"), None), None, "`berth dev`");
        assert_eq!(resolve(Some("127.0.0.1:7600"), Some("/flag")), dir("/flag"));
        let cluster = tempfile::tempdir().unwrap();
        example().save(cluster.path()).unwrap();
        let local = Sources {
            dir: Some(cluster.path().into()),
            tls_dir: dir("/env"),
            ..Sources::default()
        };
        assert_eq!(local.resolve().unwrap().tls_dir, None);
    }

    #[test]
    fn the_site_names_the_masters_and_each_user_has_their_own_certificate() {
        let home = tempfile::tempdir().unwrap();
        let [user, site, tls] =
            ["config.toml", "site.toml", "tls"].map(|name| home.path().join(name));
        std::fs::write(&site, "\u{feff}addresses = ['site:1']\r\n").unwrap();
        let sources = Sources {
            config: Some(user.clone()),
            site_config: Some(site.clone()),
            ..Sources::default()
        };
        let found = || {
            let address = sources.resolve().unwrap();
            (address.masters.concat(), address.tls_dir)
        };
        assert_eq!(found(), ("site:1".into(), None));
        assert!(sources.resolve().unwrap().default);
        std::fs::create_dir(&tls).unwrap();
        assert_eq!(found(), ("site:1".into(), Some(tls)));
        std::fs::write(&user, "tls_dir = '/mine'").unwrap();
        assert_eq!(found(), ("site:1".into(), Some("/mine".into())));
        std::fs::write(&site, "masters = ['site:1']").unwrap();
        let error = format!("{:?}", sources.resolve().unwrap_err());
        assert!(
            error.contains("site.toml") && error.contains("`addresses`?"),
            "{error}"
        );
        std::fs::write(&user, "addresses = ['user:1']").unwrap();
        assert_eq!(found(), ("user:1".into(), None));
    }

    #[test]
    fn the_certificate_s_directory_is_absolute() {
        let here = std::env::current_dir().unwrap();
        assert_eq!(
            Sources::of_process(None, None, Some("./tls".into())).tls_dir(),
            Some(here.join("tls"))
        );
    }

    #[test]
    fn a_directory_names_its_own_masters() {
        let dir = tempfile::tempdir().unwrap();
        let mut sources = Sources {
            dir: Some(dir.path().into()),
            env_addr: Some("env:1".into()),
            ..Sources::default()
        };
        let missing = sources.resolve().unwrap_err();
        assert!(missing.to_string().contains("no cluster"), "{missing}");
        let cluster = example();
        cluster.save(dir.path()).unwrap();
        let address = sources.resolve().unwrap();
        assert_eq!(address.masters, ["127.0.0.1:7001"]);
        assert_eq!(address.dir.as_deref(), Some(dir.path()));
        sources.env_dir = sources.dir.take();
        assert_eq!(masters(&sources), ["env:1"]);
    }

    #[test]
    fn malformed_addresses_are_refused() {
        for addr in ["", "host", "host:0", ":7600", "host:99999", "a/b:1", ","] {
            let sources = Sources {
                addr: Some(addr.into()),
                ..Sources::default()
            };
            assert!(sources.resolve().is_err(), "{addr}");
        }
        let sources = Sources {
            addr: Some("http://[::1]:7600/".into()),
            ..Sources::default()
        };
        assert_eq!(masters(&sources), ["[::1]:7600"]);
    }

    #[test]
    fn a_slip_in_the_configuration_file_is_named() {
        let home = tempfile::tempdir().unwrap();
        let config = home.path().join("config.toml");
        std::fs::write(&config, "adresses = []").unwrap();
        let sources = Sources {
            config: Some(config),
            ..Sources::default()
        };
        let error = sources.resolve().unwrap_err();
        assert!(
            matches!(&error, Error::Invalid { hint, .. } if hint.contains("`addresses`")),
            "{error:?}"
        );
    }
}
