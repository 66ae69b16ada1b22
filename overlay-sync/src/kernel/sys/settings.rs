//! Settings (sysctls) that the data path relies on in the namespaces of networks.
//!
//! The kernel reports changes of forwarding, but not of other settings. `overlay::monitor` therefore polls the
//! settings, from files that stay open.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use super::netns;
use super::socket::{Attributes, find_attribute};

/// Directory of the settings of the calling thread's namespace.
const DIR: &str = "/proc/sys/net";

/// Settings below [`DIR`] and their required values, in addition to [`netns::DEFAULTS`]. Those that the kernel lacks
/// are ignored.
const OF_NAMESPACE: [(&str, &str); 15] = [
    // Forward packets between segments and to the backends of services.
    ("ipv4/ip_forward", "1"),
    ("ipv6/conf/all/forwarding", "1"),
    // Some hosts turn IPv6 off for new namespaces.
    ("ipv6/conf/all/disable_ipv6", "0"),
    ("ipv6/conf/default/disable_ipv6", "0"),
    // Redirects would let containers bypass the balancer.
    ("ipv4/conf/all/send_redirects", "0"),
    ("ipv4/conf/default/send_redirects", "0"),
    // Namespaces inherit this setting from the host. Some values hide the addresses of services.
    ("ipv4/conf/all/arp_ignore", "0"),
    // No ICMP rate limit, so that every connection to a service without backends is refused, not only one per second.
    ("ipv4/icmp_ratelimit", "0"),
    ("ipv6/icmp/ratelimit", "0"),
    // Do not filter bridged frames.
    ("bridge/bridge-nf-call-iptables", "0"),
    ("bridge/bridge-nf-call-ip6tables", "0"),
    ("bridge/bridge-nf-call-arptables", "0"),
    // IPVS: track connections, so that nftables can translate their source addresses.
    ("ipv4/vs/conntrack", "1"),
    // End connections to a removed target at once instead of letting them time out, and select a new target if a client
    // reuses the port of a connection to a target with weight 0.
    ("ipv4/vs/expire_nodest_conn", "1"),
    // Expire persistence entries of targets with weight 0.
    ("ipv4/vs/expire_quiescent_template", "1"),
];

/// Required settings of each bridge. The fields are:
///
/// * the type of the netlink attribute that has all settings of an IP version;
/// * the position of the setting in that attribute (forwarding is at 0 in both linux/ip.h and linux/ipv6.h);
/// * the file of the setting;
/// * the required value.
const OF_BRIDGE: [(u16, usize, &str, u32); 5] = [
    (AF_INET, 0, "ipv4/conf/BRIDGE/forwarding", 1),
    (AF_INET, 5, "ipv4/conf/BRIDGE/send_redirects", 0),
    (AF_INET, 18, "ipv4/conf/BRIDGE/arp_ignore", 0),
    (AF_INET6, 0, "ipv6/conf/BRIDGE/forwarding", 1),
    (AF_INET6, DISABLE_IPV6, "ipv6/conf/BRIDGE/disable_ipv6", 0),
];

// Attributes in `IFLA_AF_SPEC` are address families. Each contains the settings as an array of numbers.
const AF_INET: u16 = 2;
const AF_INET6: u16 = 10;
const IFLA_INET_CONF: u16 = 1;
const IFLA_INET6_CONF: u16 = 2;

/// Position of the setting `disable_ipv6` (`DEVCONF_DISABLE_IPV6`).
const DISABLE_IPV6: usize = 26;

/// A setting that is not polled. The kernel takes its global lock of all links (RTNL) to read it, and the reader spins
/// while any namespace holds that lock. The setting affects only new links, and each full sync checks it.
const NEEDS_LOCK: &str = "ipv6/conf/default/addr_gen_mode";

/// Open settings of one namespace.
#[derive(Debug)]
pub(crate) struct Settings(Vec<Setting>);

#[derive(Debug)]
struct Setting {
    key: &'static str,
    required: &'static str,
    file: File,
    is_writable: bool,
}

/// Settings of a bridge.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) struct BridgeSettings {
    /// Wrong settings; each bit stands for an entry of [`OF_BRIDGE`].
    wrong: u8,
    /// The bridge can have IPv6 addresses.
    pub(crate) has_ipv6: bool,
}

impl Settings {
    /// Opens the settings of a namespace.
    pub(crate) fn open(namespace: &File) -> io::Result<Self> {
        netns::inside(namespace, || {
            let all = netns::DEFAULTS.iter().chain(&OF_NAMESPACE);
            let existing = all.filter_map(|(key, required)| Setting::open(key, required));
            Ok(Self(existing.collect()))
        })
    }

    /// Returns the wrong settings that this process can restore.
    pub(crate) fn wrong(&self) -> BTreeSet<&'static str> {
        self.find_wrong(true)
    }

    /// Returns true if all writable settings are right, except for [`NEEDS_LOCK`], which is costly to read.
    pub(crate) fn seem_right(&self) -> bool {
        let mut polled = self
            .0
            .iter()
            .filter(|it| it.is_writable && it.key != NEEDS_LOCK);
        polled.all(Setting::is_right)
    }

    /// Returns the wrong settings that this process cannot change, for example because `/proc/sys` is read-only.
    pub(crate) fn locked(&self) -> BTreeSet<&'static str> {
        self.find_wrong(false)
    }

    fn find_wrong(&self, is_writable: bool) -> BTreeSet<&'static str> {
        let all = self.0.iter();
        let selected = all.filter(|setting| setting.is_writable == is_writable);
        let wrong = selected.filter(|setting| !setting.is_right());
        wrong.map(|setting| setting.key).collect()
    }

    /// Returns true if this process can change settings.
    pub(crate) fn are_writable(&self) -> bool {
        self.0.iter().any(|setting| setting.is_writable)
    }

    /// Sets a setting to its required value.
    pub(crate) fn restore(&self, key: &str) -> io::Result<()> {
        let mut all = self.0.iter();
        match all.find(|setting| setting.key == key) {
            Some(setting) => setting.file.write_all_at(setting.required.as_bytes(), 0),
            // The kernel module of the setting was removed.
            None => Ok(()),
        }
    }
}

impl Setting {
    /// Opens a setting of the calling thread's namespace; returns `None` if the kernel lacks it.
    fn open(key: &'static str, required: &'static str) -> Option<Self> {
        let path = Path::new(DIR).join(key);
        let writable = File::options().read(true).write(true).open(&path);
        let is_writable = writable.is_ok();
        let file = writable.or_else(|_| File::open(&path)).ok()?;
        Some(Self {
            key,
            required,
            file,
            is_writable,
        })
    }

    fn is_right(&self) -> bool {
        let mut buffer = [0; 16];
        match self.file.read_at(&mut buffer, 0) {
            Ok(length) => buffer[..length].trim_ascii() == self.required.as_bytes(),
            // The kernel module of the setting was removed.
            Err(_) => true,
        }
    }
}

impl BridgeSettings {
    /// Reads the attribute `IFLA_AF_SPEC` of a link.
    pub(crate) fn parse(value: &[u8]) -> Self {
        let mut settings = Self::default();
        for (family, value) in Attributes(value) {
            let kind = match family {
                AF_INET => IFLA_INET_CONF,
                AF_INET6 => IFLA_INET6_CONF,
                _ => continue,
            };
            let numbers = find_attribute(value, kind).unwrap_or_default();
            let at = |position: usize| {
                let number = numbers.get(4 * position..)?.first_chunk().copied();
                number.map(u32::from_ne_bytes)
            };
            for (bit, (of, position, _, required)) in OF_BRIDGE.iter().enumerate() {
                if *of == family && at(*position).is_some_and(|number| number != *required) {
                    settings.wrong |= 1 << bit;
                }
            }
            settings.has_ipv6 |= family == AF_INET6 && at(DISABLE_IPV6) == Some(0);
        }
        settings
    }

    /// Returns true if a setting is wrong.
    pub(crate) fn are_wrong(self) -> bool {
        self.wrong != 0
    }

    /// Restores the settings of a bridge in a namespace.
    pub(crate) fn restore(self, namespace: &File, bridge: &str) -> io::Result<()> {
        netns::inside(namespace, || {
            for (bit, (_, _, key, required)) in OF_BRIDGE.iter().enumerate() {
                if self.wrong & (1 << bit) != 0 {
                    netns::set_sysctl(&key.replace("BRIDGE", bridge), &required.to_string())?;
                }
            }
            Ok(())
        })
    }
}

/// Returns true if the calling thread's namespace has a setting.
pub(crate) fn exists(key: &str) -> bool {
    Path::new(DIR).join(key).exists()
}

/// Returns true if a setting of the calling thread's namespace has another value than required and can be changed.
pub(crate) fn is_restorable(key: &str, required: &str) -> bool {
    let path = Path::new(DIR).join(key);
    let is_wrong = fs::read_to_string(&path).is_ok_and(|held| held.trim() != required);
    is_wrong
        && !matches!(
            File::options().write(true).open(path),
            Err(error) if error.kind() == ErrorKind::ReadOnlyFilesystem
        )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
        let length = u16::try_from(4 + value.len()).unwrap();
        [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), value].concat()
    }

    #[test]
    fn wrong_settings_of_a_bridge_are_found() {
        let numbers = |numbers: &[u32]| -> Vec<u8> {
            numbers.iter().flat_map(|it| it.to_ne_bytes()).collect()
        };
        let mut v4 = [0; 30];
        v4[0] = 1;
        let mut v6 = [0; 30];
        v6[0] = 1;
        let parse = |v4: &[u32], v6: &[u32]| {
            let v4 = attribute(AF_INET, &attribute(IFLA_INET_CONF, &numbers(v4)));
            let v6 = attribute(AF_INET6, &attribute(IFLA_INET6_CONF, &numbers(v6)));
            BridgeSettings::parse(&[v4, v6].concat())
        };
        let right = parse(&v4, &v6);
        assert!(!right.are_wrong());
        assert!(right.has_ipv6);
        v4[5] = 1;
        v6[DISABLE_IPV6] = 1;
        let wrong = BridgeSettings {
            wrong: 0b1_0010,
            has_ipv6: false,
        };
        assert_eq!(parse(&v4, &v6), wrong);
        // Older kernels have fewer settings, and some have no IPv6.
        assert_eq!(parse(&v4[..1], &[]), BridgeSettings::default());
    }
}
