//! Sandboxes: network namespaces for programs, with their own host name and files in `/etc`.

use std::fmt::Write as _;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::os::fd::AsRawFd as _;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::{fs, io};

use base::input::SmallFile;
use overlay_sync::kernel::container::Namespace;
use overlay_sync::kernel::netns::HostView;
pub use overlay_sync::kernel::netns::enter_user_namespace;
use rustix::process::geteuid;

use crate::resolvconf::{HostFile, ResolvConf};

/// Names that each host has.
const LOCAL_NAMES: &str = "127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\n";

/// A network namespace. It exists until this value is dropped and the last process in it has exited.
#[derive(Debug)]
pub struct Sandbox {
    namespace: Namespace,
    options: SandboxOptions,
}

/// Host name of a sandbox, and names that its processes find without a name server.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct SandboxOptions {
    /// The host name.
    pub hostname: String,
    /// The domain name. `hostname -f` prints the host name followed by the domain name.
    pub domainname: Option<String>,
    /// Other names with their addresses.
    pub extra_hosts: Vec<(String, IpAddr)>,
    /// Pairs of a directory and the path at which the sandbox's programs see it.
    pub dirs: Vec<(PathBuf, PathBuf)>,
}

impl Sandbox {
    /// Creates a sandbox. It has no interface yet, except for the loopback device.
    pub fn new(options: SandboxOptions) -> io::Result<Self> {
        let namespace = Namespace::create()?;
        Ok(Self { namespace, options })
    }

    /// Returns a sandbox with the network of the host.
    pub fn of_host(options: SandboxOptions) -> io::Result<Self> {
        let namespace = Namespace::open("/proc/self/ns/net".as_ref())?;
        Ok(Self { namespace, options })
    }

    /// Returns the path by which other processes of this host open the namespace while this value exists.
    #[must_use]
    pub fn key(&self) -> PathBuf {
        // `process::id` can differ from this id, because `/proc` may belong to the host's PID namespace.
        let process = fs::read_link("/proc/self").unwrap_or_else(|_| "self".into());
        let file = self.namespace.file().as_raw_fd();
        format!("/proc/{}/fd/{file}", process.display()).into()
    }

    /// Connects to a TCP server that is reachable from the sandbox.
    pub fn connect(&self, server: SocketAddr) -> io::Result<TcpStream> {
        self.namespace.connect_tcp(server)
    }

    /// Starts a program in the sandbox. The sandbox's host name resolves to `addresses`, the addresses of its
    /// endpoints. Without `name_server`, the program uses the name servers of the host.
    pub fn start(
        &self,
        command: &mut Command,
        addresses: &[IpAddr],
        name_server: Option<Ipv4Addr>,
    ) -> io::Result<Child> {
        let sources = SmallFile::open("/etc/nsswitch.conf".as_ref());
        let sources = sources.and_then(SmallFile::text_lossy);
        let view = HostView {
            hostname: self.options.hostname.clone(),
            dirs: self.options.dirs.clone(),
            files: vec![
                ("hosts", self.options.hosts(addresses)),
                ("hostname", format!("{}\n", self.options.hostname)),
                ("resolv.conf", resolv_conf(addresses, name_server)?),
                ("nsswitch.conf", nsswitch(&sources.unwrap_or_default())),
            ],
        };
        self.namespace.spawn(&view, command)
    }
}

/// Returns true if this process can create networks on the host. A process that cannot must call
/// [`enter_user_namespace`] first.
#[must_use]
pub fn is_root() -> bool {
    geteuid().is_root()
}

impl SandboxOptions {
    /// Returns the content of `/etc/hosts`.
    fn hosts(&self, addresses: &[IpAddr]) -> String {
        let mut hosts = LOCAL_NAMES.to_owned();
        let name = &self.hostname;
        let names = match &self.domainname {
            // The first name is the canonical one.
            Some(domain) => format!("{name}.{domain} {name}"),
            None => name.clone(),
        };
        let own = addresses.iter().map(|ip| (&names, ip));
        let others = self.extra_hosts.iter().map(|(name, ip)| (name, ip));
        for (names, ip) in own.chain(others) {
            writeln!(hosts, "{ip}\t{names}").expect("writing to a string cannot fail");
        }
        hosts
    }
}

/// Returns the host's `resolv.conf` for a sandbox: with `name_server` as its only server, or else without the servers
/// that the sandbox cannot reach.
fn resolv_conf(addresses: &[IpAddr], name_server: Option<Ipv4Addr>) -> io::Result<String> {
    let content = match HostFile::new("/").get() {
        Ok(file) => file.content,
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        Err(error) => return Err(error),
    };
    let mut conf = ResolvConf::parse(&content);
    match name_server {
        Some(server) => conf.use_names_of_networks(server),
        // A sandbox without addresses has the network of the host or no network, so the file stays unchanged.
        None if addresses.is_empty() => {}
        None => conf.filter_nameservers(addresses.iter().any(IpAddr::is_ipv6)),
    }
    Ok(conf.to_string())
}

/// Returns the host's `nsswitch.conf`, but host names are looked up in `/etc/hosts` first and then by DNS.
fn nsswitch(content: &str) -> String {
    let others = content
        .lines()
        .filter(|line| !line.trim_start().starts_with("hosts:"));
    let mut text: String = others.map(|line| format!("{line}\n")).collect();
    text.push_str("hosts: files dns\n");
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sandbox_finds_itself_and_extra_hosts() {
        let options = SandboxOptions {
            hostname: "test".to_owned(),
            domainname: Some("docker.io".to_owned()),
            extra_hosts: vec![("db".to_owned(), [10, 0, 1, 9].into())],
            dirs: Vec::new(),
        };
        let hosts = options.hosts(&[[10, 0, 1, 5].into()]);
        let own = hosts.strip_prefix(LOCAL_NAMES).unwrap();
        assert_eq!(own, "10.0.1.5\ttest.docker.io test\n10.0.1.9\tdb\n");
    }

    #[test]
    fn only_the_line_for_hosts_is_replaced() {
        let text =
            "passwd: files systemd\n hosts: files mdns4_minimal [NOTFOUND=return]\nnetworks: files";
        let expected = "passwd: files systemd\nnetworks: files\nhosts: files dns\n";
        assert_eq!(nsswitch(text), expected);
    }
}
