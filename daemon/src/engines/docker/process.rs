//! Finds the Docker daemon of this host, and the network namespaces of its containers.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use overlay_sync::kernel::netns::NamespaceId;

/// Socket of the API.
pub(super) const SOCKET: &str = "/run/docker.sock";

/// File in which Docker writes its process id by default.
const PROCESS_FILE: &str = "/run/docker.pid";

/// Name of the process.
const PROCESS: &str = "dockerd";

/// Returns true if Docker runs on this host.
pub(super) fn runs_here() -> bool {
    process().is_some()
}

/// Returns the `/proc` directory of the Docker daemon in this network namespace. The socket alone proves nothing: a
/// container, for example, can see the socket of another host's daemon.
pub(super) fn process() -> Option<PathBuf> {
    let namespace = |process: &Path| NamespaceId::of(&process.join("ns/net")).ok();
    let own = namespace("/proc/self".as_ref());
    let is_here = |process: &PathBuf| own.is_some() && namespace(process) == own;
    if !Path::new(SOCKET).exists() {
        return None;
    }
    if let Ok(number) = fs::read_to_string(PROCESS_FILE) {
        return Some(Path::new("/proc").join(number.trim())).filter(is_here);
    }
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    let is_docker = |process: &PathBuf| {
        let name = fs::read_to_string(process.join("comm"));
        name.is_ok_and(|name| name.trim() == PROCESS)
    };
    let mut engines = processes.map(|process| process.path()).filter(is_docker);
    engines.find(is_here)
}

/// Returns the path at which this process finds the network namespace that Docker calls `key`, or `None` if the
/// namespace does not exist. The path can differ from `key`, because Docker can have its own mount namespace, as in
/// Ubuntu's snap.
pub(super) fn namespace(process: &Path, key: &str) -> Option<PathBuf> {
    let device = |path: &Path| fs::metadata(path).ok().map(|it| it.dev());
    let of_namespaces = device("/proc/self/ns/net".as_ref())?;
    // Avoid `/var/run`, because it is a symbolic link that would lead back to the mounts of this process.
    let inside = key
        .strip_prefix("/var")
        .filter(|rest| rest.starts_with("/run/"));
    let inside = process
        .join("root")
        .join(inside.unwrap_or(key).trim_start_matches('/'));
    let mut paths = [key.into(), inside].into_iter();
    paths.find(|path: &PathBuf| device(path) == Some(of_namespaces))
}

/// Returns true if the ports of a bridge show that `userland-proxy` is off. Docker sets hairpin mode on the ports only
/// in that case, and its API does not report the setting.
pub(super) fn lacks_proxy(bridge: &str) -> bool {
    let ports = fs::read_dir(format!("/sys/class/net/{bridge}/brif"));
    let ports = ports.into_iter().flatten().flatten();
    let modes = ports.filter_map(|it| fs::read_to_string(it.path().join("hairpin_mode")).ok());
    let mut modes = modes.peekable();
    modes.peek().is_some() && modes.all(|it| it.trim() == "1")
}

/// Returns false if a flag or the config file of a daemon turns `iptables` off, or if its flags cannot be read.
/// Docker's API does not report this setting.
pub(super) fn writes_rules(process: &Path) -> bool {
    let Ok(line) = fs::read_to_string(process.join("cmdline")) else {
        return false;
    };
    let words: Vec<&str> = line.split(['\0', '=']).collect();
    let value = |flag: &str| words.windows(2).find(|it| it[0] == flag).map(|it| it[1]);
    let file = value("--config-file").unwrap_or("/etc/docker/daemon.json");
    let config = fs::read(process.join("root").join(file.trim_start_matches('/')));
    let config = serde_json::from_slice::<serde_json::Value>(&config.unwrap_or_default());
    let is_off = |it: &str| ["false", "f", "0"].contains(&it.to_lowercase().as_str());
    !value("--iptables").is_some_and(is_off) && !config.is_ok_and(|it| it["iptables"] == false)
}
