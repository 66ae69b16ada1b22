//! Lets the packets of our links pass the policy `DROP` that Docker gives to the chain `FORWARD` of iptables.
//!
//! The jump to our chain is the last rule that a packet can reach, so `DOCKER-USER` and all other rules come first. On
//! a host without Docker, the operator has set the policy, so nothing is changed.

use std::fs;
use std::path::PathBuf;

use rustix::io::Errno;
use tracing::warn;

use super::host::OwnLink;
use crate::kernel::nft::netlink;
use crate::kernel::sys::socket::RequestError;
use crate::program;

/// Our chain.
const CHAIN: &str = "NETWORKDB-FORWARD";

/// Docker's chain for the operator's rules.
const DOCKER_CHAIN: &str = "DOCKER-USER";

/// Files that list the tables of the legacy kernel interface, for IPv4 and IPv6.
const LEGACY_TABLES: [&str; 2] = [
    "/proc/thread-self/net/ip_tables_names",
    "/proc/thread-self/net/ip6_tables_names",
];

/// A variant of the program `iptables`.
#[derive(Clone, Debug)]
pub(super) struct Iptables {
    pub(super) name: &'static str,
    pub(super) is_v6: bool,
    pub(super) is_legacy: bool,
    path: PathBuf,
}

impl Iptables {
    /// Returns the installed variants whose table `filter` exists. The other variants are left out, because running
    /// one of them would create its table.
    pub(super) fn in_use() -> Result<Vec<Self>, RequestError> {
        let mut found = Vec::new();
        for (is_v6, family, [plain, nft, legacy]) in [
            (
                false,
                netlink::IPV4,
                ["iptables", "iptables-nft", "iptables-legacy"],
            ),
            (
                true,
                netlink::IPV6,
                ["ip6tables", "ip6tables-nft", "ip6tables-legacy"],
            ),
        ] {
            let chains = netlink::chains(family, "filter")?;
            let is_builtin = |name: &String| ["INPUT", "FORWARD", "OUTPUT"].contains(&&**name);
            let variants = [
                (
                    nft,
                    false,
                    chains.iter().any(|it| is_builtin(it) || it == CHAIN),
                ),
                (legacy, true, has_legacy_table(is_v6, "filter")),
            ];
            for (name, is_legacy, _) in variants.into_iter().filter(|(.., exists)| *exists) {
                // Prefer the plain name for the default variant, because the operator knows it by that name.
                let is_same = |path: &PathBuf| {
                    let target = fs::canonicalize(path).unwrap_or_default();
                    target.to_string_lossy().contains("nft") != is_legacy
                };
                let default = program::find(plain)
                    .filter(is_same)
                    .map(|path| (plain, path));
                let path = default.or_else(|| Some((name, program::find(name)?)));
                found.extend(path.map(|(name, path)| Self {
                    name,
                    is_v6,
                    is_legacy,
                    path,
                }));
            }
        }
        Ok(found)
    }

    /// Returns true if rules exist whose changes the kernel does not report.
    pub(super) fn has_legacy_tables() -> bool {
        has_legacy_table(false, "filter") || has_legacy_table(true, "filter")
    }

    /// Returns the table `filter` in the form of `iptables -S`. The result is empty if `nft` has written rules that
    /// iptables cannot show.
    pub(super) fn list(&self) -> Result<String, RequestError> {
        self.list_with(&["-S"])
    }

    /// Returns the other tables that exist, by name.
    pub(super) fn list_further(&self) -> Result<Vec<(&'static str, String)>, RequestError> {
        let mut listed = Vec::new();
        for table in ["raw", "mangle", "nat"] {
            let exists = match self.is_legacy {
                true => has_legacy_table(self.is_v6, table),
                false => netlink::has_table(self.family(), table)?,
            };
            if exists {
                listed.push((table, self.list_with(&["-t", table, "-S"])?));
            }
        }
        Ok(listed)
    }

    fn list_with(&self, args: &[&str]) -> Result<String, RequestError> {
        match self.run(args) {
            Err(error) if error.to_string().contains("incompatible") => Ok(String::new()),
            listed => listed,
        }
    }

    fn family(&self) -> u8 {
        if self.is_v6 {
            netlink::IPV6
        } else {
            netlink::IPV4
        }
    }

    fn run(&self, args: &[&str]) -> Result<String, RequestError> {
        let mut command = program::command(&self.path);
        let output = program::output(command.args(["-w", "5"]).args(args), "")?;
        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }
        let error = String::from_utf8_lossy(&output.stderr);
        let name = self.name;
        let args = args.join(" ");
        let error = error.trim();
        Err(RequestError::custom(&format!("{name} {args}: {error}")))
    }
}

/// Returns true if an error says that iptables hangs or cannot get its lock. Its rules are then unknown, and may drop
/// our packets.
fn is_blocked(error: &RequestError) -> bool {
    error.is(Errno::TIMEDOUT) || error.to_string().contains("xtables lock")
}

fn has_legacy_table(is_v6: bool, table: &str) -> bool {
    let names = fs::read_to_string(LEGACY_TABLES[usize::from(is_v6)]);
    names.is_ok_and(|names| names.lines().any(|name| name == table))
}

/// Accepts the packets of our links on a host with Docker. Removes our chain if there are no links or no Docker.
pub(super) fn reconcile(own: &[OwnLink]) -> Result<(), RequestError> {
    let links: Vec<&str> = own.iter().map(|link| link.name.as_str()).collect();
    for program in Iptables::in_use()? {
        let family = program.family();
        let is_concerned = |name: &String| name == CHAIN || name == DOCKER_CHAIN && !own.is_empty();
        if !program.is_legacy && !netlink::chains(family, "filter")?.iter().any(is_concerned) {
            continue;
        }
        let listed = match program.list() {
            Ok(listed) => listed,
            // A blocked iptables is an error only if we have links. Without links, at worst a chain of ours is left
            // over.
            Err(error) if is_blocked(&error) && !own.is_empty() => return Err(error),
            // A variant that does not work here must not keep containers from starting.
            Err(error) => {
                warn!(%error, "cannot read the rules of iptables");
                continue;
            }
        };
        for command in plan(&listed, &links) {
            program.run(&command.split(' ').collect::<Vec<_>>())?;
        }
    }
    Ok(())
}

/// Returns the commands that turn a table, as `iptables -S` lists it, into one that accepts the packets of these links.
fn plan(listed: &str, links: &[&str]) -> Vec<String> {
    let has = |line: &str| listed.lines().any(|held| held == line);
    let rules = |chain: &str| {
        let start = format!("-A {chain} ");
        let rules = listed.lines().filter_map(|line| line.strip_prefix(&start));
        rules.collect::<Vec<&str>>()
    };
    let accepts = |link: &&str| ["-i", "-o"].map(|side| format!("{side} {link} -j ACCEPT"));
    let has_docker = has(&format!("-N {DOCKER_CHAIN}"));
    let wanted: Vec<String> = links
        .iter()
        .filter(|_| has_docker)
        .flat_map(accepts)
        .collect();
    let held = rules(CHAIN);
    let has_chain = has(&format!("-N {CHAIN}"));
    let mut commands = Vec::new();
    if !wanted.is_empty() && !has_chain {
        commands.push(format!("-N {CHAIN}"));
    }
    let missing = wanted.iter().filter(|rule| !held.contains(&rule.as_str()));
    commands.extend(missing.map(|rule| format!("-A {CHAIN} {rule}")));
    let jump = format!("-j {CHAIN}");
    let mut forward = rules("FORWARD");
    let place = (!wanted.is_empty()).then(|| jump_position(&forward));
    let kept = place.map(|place| match place.checked_sub(1) {
        Some(before) if forward[before] == jump => before,
        Some(_) | None => {
            commands.push(format!("-I FORWARD {} {jump}", place + 1));
            forward.insert(place, &jump);
            place
        }
    });
    // Remove surplus jumps. Prefer deleting by text, because a rule number could hit a rule that another program has
    // just inserted. Deleting by text removes the first match, so only a jump after the kept one needs its number.
    let last_first = forward.iter().enumerate().rev();
    for (at, _) in last_first.filter(|(_, it)| **it == jump) {
        match kept {
            Some(kept) if at == kept => {}
            Some(kept) if at > kept => commands.push(format!("-D FORWARD {}", at + 1)),
            Some(_) | None => commands.push(format!("-D FORWARD {jump}")),
        }
    }
    let stale = held
        .iter()
        .filter(|rule| !wanted.iter().any(|it| it == *rule));
    let stale: Vec<&&str> = stale.collect();
    match wanted.is_empty() && has_chain {
        true => commands.extend([format!("-F {CHAIN}"), format!("-X {CHAIN}")]),
        false => commands.extend(stale.iter().map(|rule| format!("-D {CHAIN} {rule}"))),
    }
    commands
}

/// Returns the number of rules that precede our jump. The jump comes after all rules, except for final catch-all rules
/// that act like a policy.
fn jump_position(forward: &[&str]) -> usize {
    let is_final = |rule: &&str| {
        let is_of_ufw = rule.starts_with("-j ufw") && rule.ends_with("-after-logging-forward");
        is_of_ufw || *rule == "-j DROP" || rule.starts_with("-j REJECT")
    };
    let docker = format!("-j {DOCKER_CHAIN}");
    let start = forward.iter().position(|rule| *rule == docker).unwrap_or(0);
    let found = forward[start..].iter().position(is_final);
    found.map_or(forward.len(), |at| start + at)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DOCKER: &str = "-P FORWARD DROP\n-N DOCKER-USER\n-A FORWARD -j DOCKER-USER\n";
    const OURS: &str = "-N NETWORKDB-FORWARD\n-A FORWARD -j NETWORKDB-FORWARD
-A NETWORKDB-FORWARD -i br-1 -j ACCEPT\n-A NETWORKDB-FORWARD -o br-1 -j ACCEPT\n";

    #[test]
    fn policy_of_the_operator_is_not_overruled() {
        assert!(plan("-P FORWARD DROP\n", &["br-1"]).is_empty());
    }

    #[test]
    fn jump_follows_the_rules_of_others_and_precedes_a_final_one() {
        assert!(plan(&format!("{DOCKER}{OURS}"), &["br-1"]).is_empty());
        let later = format!("{DOCKER}{OURS}-A FORWARD -s 10.0.0.1/32 -j DROP\n-A FORWARD -j DROP");
        let moved = [
            "-I FORWARD 4 -j NETWORKDB-FORWARD",
            "-D FORWARD -j NETWORKDB-FORWARD",
        ];
        assert_eq!(plan(&later, &["br-1"]), moved);
    }

    #[test]
    fn chain_goes_with_the_last_link() {
        let removed = [
            "-D FORWARD -j NETWORKDB-FORWARD",
            "-F NETWORKDB-FORWARD",
            "-X NETWORKDB-FORWARD",
        ];
        assert_eq!(plan(&format!("{DOCKER}{OURS}"), &[]), removed);
    }
}
