//! Commands that open a firewall for our packets, now and after a reboot.

use std::collections::{BTreeMap, BTreeSet};

use base::quote::{one_line, shell_word};
use overlay_sync::kernel::firewall::{Hook, Obstacle, Owner, Traffic};

use crate::findings::read::{Files, Place};

const TRANSIENT: &str = "no file was found that loads these rules at boot, so also add the new ones where yours come from";
const NO_ZONE: &str = "the zone is not known, so add --zone to the commands unless the interface is in the default zone";

/// Commands for a firewall.
#[derive(Debug, Default)]
struct Commands {
    /// The commands in execution order, without duplicates.
    all: Vec<String>,
    /// Options of `firewall-cmd`, by the option that selects their zone.
    zones: BTreeMap<String, BTreeSet<String>>,
    /// Rules to add to the iptables boot files, by their place in the file.
    saved: BTreeMap<Place, BTreeSet<String>>,
    /// The work that the commands leave to the operator.
    actions: BTreeSet<&'static str>,
}

impl Files {
    /// Returns the nftables boot file if it may define the chain, directly or through an include.
    fn source_of(&self, table: &str, chain: &str) -> Option<&'static str> {
        let (path, words) = self.nftables.as_ref()?;
        let has = |word: &str| words.iter().any(|held| held == word);
        (has("include") || has(table) && has(chain)).then_some(path)
    }
}

/// Returns the remedy for the obstacles: the manual work, which may be empty, and one command line.
pub(super) fn open(obstacles: &[&Obstacle], files: &Files) -> (String, String) {
    let mut commands = Commands::default();
    // Insert from the last rule to the first, so that the positions of the remaining rules stay valid.
    let mut obstacles = obstacles.to_vec();
    obstacles.sort_by_key(|it| std::cmp::Reverse(it.rule));
    for obstacle in obstacles {
        match &obstacle.owner {
            Owner::Ufw => commands.ufw(obstacle),
            Owner::Firewalld => commands.firewalld(obstacle, files),
            Owner::Iptables(program) => commands.iptables(program, obstacle, files),
            Owner::Nftables(family, table) => commands.nftables((family, table), obstacle, files),
            _ => {}
        }
    }
    for (zone, changes) in std::mem::take(&mut commands.zones) {
        let changes = Vec::from_iter(changes).join(" ");
        // Change both configurations instead of reloading, because a reload would discard rules that are not permanent.
        commands.add(format!("firewall-cmd --permanent {zone}{changes}"));
        commands.add(format!("firewall-cmd {zone}{changes}"));
    }
    let saved = commands.saved.iter();
    commands
        .all
        .extend(saved.map(|(place, rules)| place.insertion(rules)));
    let actions = Vec::from_iter(commands.actions).join(", and ");
    (actions, one_line(&commands.all.join(" && ")))
}

/// Selects the keywords that match the translated address of packets in `hook`: `source` for incoming packets,
/// `destination` for outgoing packets, and both for forwarded packets.
fn sides(hook: Hook, [source, destination]: [&str; 2]) -> impl Iterator<Item = &str> {
    let source = (hook != Hook::Output).then_some(source);
    source
        .into_iter()
        .chain((hook != Hook::Input).then_some(destination))
}

impl Commands {
    fn add(&mut self, command: String) {
        if !self.all.contains(&command) {
            self.all.push(command);
        }
    }

    fn ufw(&mut self, obstacle: &Obstacle) {
        let out = if obstacle.hook == Hook::Output {
            "out "
        } else {
            ""
        };
        match &obstacle.traffic {
            Traffic::Port(protocol, port) => {
                let rule = format!("allow {out}{port}/{}", protocol.name());
                if obstacle.chain.contains("-user-") {
                    // The new rule must come first, but `ufw prepend` does nothing if a rule for the same packets
                    // exists. So run three commands: `ufw allow` overwrites any such rule, `ufw delete` removes the
                    // overwritten rule, and `ufw prepend` inserts the new rule.
                    self.add(format!(
                        "ufw {rule} && ufw delete {rule} && ufw prepend {rule}"
                    ));
                } else {
                    self.add(format!("ufw {rule}"));
                }
            }
            Traffic::Link(link) => {
                for side in ["in", "out"] {
                    self.add(format!("ufw route allow {side} on {}", shell_word(link)));
                }
            }
            Traffic::Translated(range) => {
                let route = if obstacle.hook == Hook::Forward {
                    "route "
                } else {
                    ""
                };
                for side in sides(obstacle.hook, ["from", "to"]) {
                    self.add(format!("ufw {route}prepend allow {out}{side} {range}"));
                }
            }
            _ => {}
        }
    }

    fn firewalld(&mut self, obstacle: &Obstacle, files: &Files) {
        let chain = format!("{}_", obstacle.chain);
        let is_early = chain.ends_with("_deny_") || chain.ends_with("_pre_");
        // Look for a zone name anywhere in the chain's name, because each firewalld version names its chains
        // differently. Some versions reject in a chain that all zones share; then use the zone of this host's
        // interface.
        let zones = files
            .zones
            .iter()
            .filter(|it| chain.contains(&format!("_{it}_")));
        let zone = zones.max_by_key(|it| it.len()).or(files.own_zone.as_ref());
        if zone.is_none() && matches!(obstacle.traffic, Traffic::Port(..)) {
            self.actions.insert(NO_ZONE);
        }
        let zone = zone.map_or(String::new(), |zone| {
            format!("--zone={} ", shell_word(zone))
        });
        let (zone, change) = match &obstacle.traffic {
            Traffic::Port(protocol, port) if is_early => {
                let rule = format!("port port={port} protocol={} accept", protocol.name());
                (
                    zone,
                    format!("--add-rich-rule='rule priority=-32768 {rule}'"),
                )
            }
            Traffic::Port(protocol, port) => {
                (zone, format!("--add-port={port}/{}", protocol.name()))
            }
            Traffic::Link(link) => (
                "--zone=trusted ".to_owned(),
                format!("--change-interface={}", shell_word(link)),
            ),
            // Only a policy of the operator drops these packets, and only rules in that policy can exempt them.
            Traffic::Translated(_) => {
                return self.add("firewall-cmd --list-all-policies".to_owned());
            }
            _ => return,
        };
        self.zones.entry(zone).or_default().insert(change);
    }

    fn iptables(&mut self, program: &str, obstacle: &Obstacle, files: &Files) {
        let chain = shell_word(&obstacle.chain);
        let place = match obstacle.rule {
            Some(number) => format!("-I {chain} {number}"),
            None => format!("-A {chain}"),
        };
        let selectors = match &obstacle.traffic {
            Traffic::Port(protocol, port) => vec![format!("-p {} --dport {port}", protocol.name())],
            Traffic::Link(link) => ["-i", "-o"]
                .map(|side| format!("{side} {}", shell_word(link)))
                .into(),
            Traffic::Translated(range) => sides(obstacle.hook, ["-s", "-d"])
                .map(|side| format!("{side} {range} -m conntrack --ctstate DNAT"))
                .collect(),
            _ => Vec::new(),
        };
        for selector in selectors {
            self.add(format!("{program} {place} {selector} -j ACCEPT"));
            // Edit the boot file instead of running `iptables-save`, which would also store Docker's rules with the
            // current addresses of the containers.
            match files.iptables.get(obstacle) {
                Some(place) => {
                    let rules = self.saved.entry(place.clone()).or_default();
                    rules.insert(format!("-A {} {selector} -j ACCEPT", obstacle.chain));
                }
                None => drop(self.actions.insert(TRANSIENT)),
            }
        }
    }

    fn nftables(&mut self, (family, table): (&str, &str), obstacle: &Obstacle, files: &Files) {
        let chain = &obstacle.chain;
        let verb = if obstacle.rule.is_some() {
            "insert"
        } else {
            "add"
        };
        let selectors = match &obstacle.traffic {
            Traffic::Port(protocol, port) => vec![format!("{} dport {port}", protocol.name())],
            Traffic::Link(link) => ["iifname", "oifname"]
                .map(|side| format!("{side} \"{link}\""))
                .into(),
            Traffic::Translated(range) => {
                let ip = if range.addr().is_ipv4() { "ip" } else { "ip6" };
                sides(obstacle.hook, ["saddr", "daddr"])
                    .map(|side| format!("{ip} {side} {range} ct status dnat"))
                    .collect()
            }
            _ => Vec::new(),
        };
        let is_plain = |name: &str| {
            name.bytes()
                .all(|it| it.is_ascii_alphanumeric() || b"_-./".contains(&it))
        };
        // Programs other than `nft` can create arbitrary names, which would be parsed as code in a script.
        if !is_plain(table) || !is_plain(chain) {
            return self.add("nft list ruleset".to_owned());
        }
        let path = files.source_of(table, chain);
        self.actions.extend(path.is_none().then_some(TRANSIENT));
        for selector in selectors {
            let rule = format!("{verb} rule {family} {table} {chain} {selector} accept");
            self.add(format!("nft '{rule}'"));
            if let Some(path) = path {
                // Declare the table and the chain, so that the file still loads if it does not define them. Start with
                // a line feed, because the file's last line may lack one.
                let exists =
                    format!("add table {family} {table}; add chain {family} {table} {chain}");
                self.add(format!("printf '\\n%s\\n' '{exists}; {rule}' >>{path}"));
            }
        }
    }
}
