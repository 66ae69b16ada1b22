//! Simulates many hosts on one machine: network namespaces joined by a bridge, real processes in them, and faults.
//!
//! A host is a network namespace with an address on `eth0`, its own loopback device, and a hosts file that lists the
//! others as `host1`, `host2` and so on. The bridge has a namespace of its own, so the machine's network is not
//! changed. The kernel holds the whole state: any process can find a group of hosts by its name, add faults and remove
//! it.
//!
//! [`Hosts`] are created and removed by another process, `testkit hosts keep`. It notices the end of its parent,
//! whatever killed it, because its standard input is closed.
//!
//! Needs root, `ip` and `bridge` (iproute2), `nft` and `ethtool`. The kernel must support veth, bridges, packet sockets,
//! and nftables for bridges with rules for interface names (`NF_TABLES_BRIDGE` without `NFT_BRIDGE_META`), but not netem.

pub mod fault;
mod net;
pub mod relay;

use std::io::{BufRead as _, BufReader};
use std::net::{Ipv4Addr, Ipv6Addr};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::LazyLock;

use anyhow::{Context as _, Result, bail, ensure};
use overlay_sync::kernel::balancer::BalancerKind;

pub use net::{address, command, create, enter_file, remove, run_in};

use crate::e2e::process::{note, testkit_binary};
use crate::skip;

/// Limit on hosts of one switch, whose addresses differ in one byte.
pub const HOSTS_MAX: u64 = 250;

/// Namespace of the calling process.
const OWN: &str = "/proc/self/ns/net";

/// Programs that all simulated hosts need.
const PROGRAMS: [&str; 8] = [
    "ip", "bridge", "nft", "ethtool", "mount", "nsenter", "setpriv", "unshare",
];

/// Script that uses the kernel features which simulated hosts need.
const PROBE: &str = "ip link add br0 type bridge
    ip link add veth0 type veth peer name veth1
    ip link add vxlan0 type vxlan id 1 dstport 4789
    ethtool -K veth0 tx off
    nft add table bridge probe
    nft add table inet probe";

/// A group of running hosts. They are removed on drop, or when the process ends for any reason.
#[derive(Debug)]
pub struct Hosts {
    name: String,
    subnet: u8,
    /// Removes the hosts when its standard input is closed.
    keeper: Option<Child>,
}

impl Hosts {
    /// Creates hosts with the addresses 10.77.`subnet`.2 and so on. Fails if the name is in use.
    pub fn up(name: &str, count: usize, subnet: u8) -> Result<Self> {
        let args = ["keep", name, &count.to_string(), &subnet.to_string()];
        Ok(Self {
            name: name.to_owned(),
            subnet,
            keeper: Some(start_helper(Path::new(OWN), &args)?),
        })
    }

    /// Returns the address of a host.
    #[must_use]
    pub fn address(&self, host: usize) -> Ipv4Addr {
        address(self.subnet, host)
    }

    /// Returns the IPv6 address of a host.
    #[must_use]
    pub fn address_v6(&self, host: usize) -> Ipv6Addr {
        net::address_v6(self.subnet, host)
    }

    /// Returns the file of a host's network namespace.
    #[must_use]
    pub fn namespace(&self, host: usize) -> PathBuf {
        net::path(&net::namespace(&self.name, host))
    }

    /// Returns the file of the network namespace of the bridge. Its port `pN` is connected to host N.
    #[must_use]
    pub fn switch(&self) -> PathBuf {
        net::switch(&self.name)
    }

    /// Returns a command that runs its arguments on a host.
    pub fn command(&self, host: usize) -> Result<Command> {
        command(&self.name, host)
    }

    /// Runs a function on a new thread in the network namespace of a host. Sockets that it opens stay there.
    pub fn enter<T: Send>(&self, host: usize, work: impl FnOnce() -> T + Send) -> Result<T> {
        enter_file(&self.namespace(host), work)
    }

    /// Adds faults in the syntax of `testkit hosts fault add`.
    pub fn add_faults(&self, line: &str) -> Result<()> {
        fault::add(&self.name, &line.split_whitespace().collect::<Vec<_>>())
    }

    /// Clears all faults.
    pub fn clear_faults(&self) -> Result<()> {
        fault::clear(&self.name)
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        // Waiting closes the standard input of the keeper.
        let ended = self.keeper.take().map(Child::wait_with_output);
        if let Some(Ok(output)) = ended
            && !output.status.success()
        {
            let error = String::from_utf8_lossy(&output.stderr);
            note(&format!("hosts {} remain: {error}", self.name));
        }
    }
}

/// Starts `testkit hosts` with hidden arguments in a network namespace, and waits until it prints `ready`.
fn start_helper(namespace: &Path, args: &[&str]) -> Result<Child> {
    let mut helper = Command::new("nsenter")
        .arg(format!("--net={}", namespace.display()))
        .arg(testkit_binary()?)
        .arg("hosts")
        .args(args)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        // Ctrl-C in a terminal signals the whole process group; the helper must survive it.
        .process_group(0)
        .spawn()
        .context("start nsenter")?;
    let mut line = String::new();
    let stdout = helper.stdout.take().context("stdout is piped")?;
    BufReader::new(stdout).read_line(&mut line)?;
    if line != "ready\n" {
        let output = helper.wait_with_output()?;
        bail!("{}", String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(helper)
}

/// Returns true, and prints the reason, if this machine cannot simulate hosts. In CI that is an error.
pub fn is_skipped() -> Result<bool> {
    static MISSING: LazyLock<Option<String>> = LazyLock::new(missing);
    skip::if_missing(MISSING.clone())
}

/// Returns what this machine lacks to simulate hosts.
fn missing() -> Option<String> {
    if let Err(error) = check_root() {
        return Some(error.to_string());
    }
    if let Some(missing) = skip::missing_programs(&PROGRAMS) {
        return Some(missing);
    }
    if let Err(error) = BalancerKind::Nftables.check_support() {
        return Some(error.to_string());
    }
    let mut probe = Command::new("unshare");
    probe.args(["--net", "--mount", "sh", "-ec", PROBE]);
    let error = match probe.output() {
        Ok(output) if output.status.success() => return None,
        Ok(output) => String::from_utf8_lossy(&output.stderr).into_owned(),
        Err(error) => error.to_string(),
    };
    let error = error.lines().next().unwrap_or_default();
    Some(format!(
        "cannot create namespaces with a bridge, veth, VXLAN and nftables: {error}"
    ))
}

/// Returns an error unless the process runs as root.
pub fn check_root() -> Result<()> {
    ensure!(
        rustix::process::geteuid().is_root(),
        "creating network namespaces requires root"
    );
    Ok(())
}
