//! Tells containerd how to reach registries: the directory of their settings, and the proxy.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use node_network::stock_paths::{self, REGISTRIES_DIR};
use tracing::warn;

use crate::config::NodeConfig;

const PROXY_VARIABLES: [&str; 3] = ["HTTPS_PROXY", "HTTP_PROXY", "NO_PROXY"];

/// CNI plug-ins inherit containerd's variables, and must reach the cluster's addresses directly.
const DEFAULT_NO_PROXY: &str = "localhost,127.0.0.0/8,10.0.0.0/8,100.64.0.0/10,172.16.0.0/12,192.168.0.0/16,fc00::/7,.svc,.cluster.local";

/// Returns the directory with the settings of the node's pool.
pub fn own_dir(config: &NodeConfig) -> PathBuf {
    config.data_dir.join("certs.d")
}

/// Makes containerd's directory appear at its stock path, and returns the path that containerd must read.
pub fn mount(config: &NodeConfig) -> PathBuf {
    let own = own_dir(config);
    let stock = Path::new(REGISTRIES_DIR);
    let used = match stock_paths::mount_dir(&own, stock, config.own_namespaces) {
        Ok(true) => Ok(own.clone()),
        // The machine has settings of its own. containerd 2 reads only one directory.
        Ok(false) => copy_missing(&own, stock).map(|()| stock.to_owned()),
        Err(error) => Err(error),
    };
    used.unwrap_or_else(|error| {
        warn!(error = %base_error::chain(&error), "failed to use {REGISTRIES_DIR}; reading {}", own.display());
        own
    })
}

/// Copies the files of the registries in `own` for which `stock` has no directory.
fn copy_missing(own: &Path, stock: &Path) -> io::Result<()> {
    for registry in own.read_dir()? {
        let registry = registry?;
        let target = stock.join(registry.file_name());
        if target.exists() || !registry.path().is_dir() {
            continue;
        }

        // The directory appears with all of its files, or not at all.
        let draft = stock.join(".roadstead.draft");
        let _ = std::fs::remove_dir_all(&draft);
        std::fs::create_dir(&draft)?;
        for file in registry.path().read_dir()? {
            let file = file?;
            let copy = draft.join(file.file_name());
            std::fs::copy(file.path(), &copy)?;
            std::fs::File::open(copy)?.sync_all()?;
        }
        base_files::rename_durably(&draft, &target)?;
    }
    Ok(())
}

/// Returns the proxy variables of this process, in upper case. Go accepts both spellings.
pub fn proxy_from_env() -> BTreeMap<String, String> {
    let value = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
    let variable = |name: &str| Some((name.to_owned(), value(name).or_else(|| value(&name.to_lowercase()))?));
    PROXY_VARIABLES.into_iter().filter_map(variable).collect()
}

/// Returns the proxy variables that containerd needs besides the `inherited` ones. `pullProxy` takes precedence over the
/// proxy for the cluster.
pub fn environment(config: &NodeConfig, inherited: &BTreeMap<String, String>) -> BTreeMap<String, String> {
    let mut variables = BTreeMap::new();
    if let Some(proxy) = &config.proxy {
        variables.extend(["HTTPS_PROXY", "HTTP_PROXY"].map(|name| (name.to_owned(), proxy.clone().into())));
    }
    variables.extend(config.pull_proxy.clone());
    if !variables.is_empty() {
        variables.entry("NO_PROXY".to_owned()).or_insert_with(|| DEFAULT_NO_PROXY.to_owned());
    }
    variables.retain(|name, _| !inherited.contains_key(name));
    variables
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pulls_use_the_most_specific_proxy() {
        let https = |proxy: Option<&str>| {
            BTreeMap::from_iter(proxy.map(|url| ("HTTPS_PROXY".to_owned(), url.to_owned())))
        };
        for (cluster, stored, inherited, expected) in [
            (None, None, None, None),
            (Some("http://cluster:1"), None, None, Some("http://cluster:1")),
            (Some("http://cluster:1"), Some("http://stored:1"), None, Some("http://stored:1")),
            (Some("http://cluster:1"), Some("http://stored:1"), Some("http://unit:1"), None),
        ] {
            let mut config = NodeConfig::new("n", "/data", "https://server");
            config.proxy = cluster.map(|url: &str| url.parse().unwrap());
            config.pull_proxy = https(stored);

            let actual = environment(&config, &https(inherited));
            assert_eq!(actual.get("HTTPS_PROXY").map(String::as_str), expected, "{actual:?}");
            assert_eq!(actual.contains_key("NO_PROXY"), cluster.is_some());
        }
    }

    #[test]
    fn the_settings_of_the_machine_are_kept() {
        let [own, stock] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        for (dir, registry, text) in
            [(&own, "a.example", "pool"), (&own, "b.example", "pool"), (&stock, "b.example", "machine")]
        {
            std::fs::create_dir(dir.path().join(registry)).unwrap();
            std::fs::write(dir.path().join(registry).join("hosts.toml"), text).unwrap();
        }

        copy_missing(own.path(), stock.path()).unwrap();
        let read =
            |registry: &str| std::fs::read_to_string(stock.path().join(registry).join("hosts.toml")).unwrap();
        assert_eq!(["a.example", "b.example"].map(read), ["pool", "machine"]);
    }
}
