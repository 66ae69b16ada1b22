//! Finds the place for a new rule in the file that `iptables-restore` loads at boot. Builds the command that adds the
//! rule there, and changes nothing else.

use std::collections::BTreeSet;
use std::fs;

use base::quote::shell_word;
use overlay_sync::kernel::firewall::{Obstacle, Owner};

/// The files for IPv4 and IPv6, on Debian, Red Hat and Arch.
const FILES: [[&str; 2]; 3] = [
    ["/etc/iptables/rules.v4", "/etc/iptables/rules.v6"],
    ["/etc/sysconfig/iptables", "/etc/sysconfig/ip6tables"],
    [
        "/etc/iptables/iptables.rules",
        "/etc/iptables/ip6tables.rules",
    ],
];

/// A line in the table `filter` of a file. New rules are inserted before this line.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct Place {
    path: String,
    line: String,
}

impl Place {
    /// Returns the place for a rule that lets packets pass an obstacle, if a boot file has the obstacle's chain. `rule`
    /// is the rule that drops the packets, as iptables prints it.
    pub(crate) fn find(obstacle: &Obstacle, rule: Option<&str>) -> Option<Self> {
        let Owner::Iptables(program) = obstacle.owner else {
            return None;
        };
        FILES.iter().find_map(|paths| {
            // Resolve symbolic links, because `sed -i` would replace the link itself.
            let path = fs::canonicalize(paths[usize::from(program.starts_with("ip6"))]).ok()?;
            let bytes = fs::read(&path).ok()?;
            Some(Self {
                line: line_of(&String::from_utf8_lossy(&bytes), &obstacle.chain, rule)?.to_owned(),
                path: path.to_str()?.to_owned(),
            })
        })
    }

    /// Returns the command that inserts some rules.
    pub(crate) fn insertion(&self, rules: &BTreeSet<String>) -> String {
        let escaped = |text: &str, special: &str| {
            let each = text
                .chars()
                .map(|c| [special.contains(c).then_some('\\'), Some(c)]);
            each.flatten().flatten().collect::<String>()
        };
        let new: String = rules.iter().map(|it| escaped(it, r"\/&") + r"\n").collect();
        // Escape tabs, because not every shell can quote a tab on one line.
        let old = escaped(&self.line, r"\/.*[^$").replace('\t', r"\t");
        let script = format!(r"/^\*filter/,/^COMMIT/s/^{old}$/{new}&/");
        format!("sed -i {} {}", shell_word(&script), shell_word(&self.path))
    }
}

/// Returns the line of `file` before which to insert a new rule. That is the line which contains the dropping `rule`.
/// If the file has no such line, it is the chain's last rule, provided that this last rule drops packets from all
/// sources. Otherwise it is the end of the table.
fn line_of<'a>(file: &'a str, chain: &str, rule: Option<&str>) -> Option<&'a str> {
    let table = file.split('\n').skip_while(|it| !it.starts_with("*filter"));
    let end = table.clone().find(|it| it.starts_with("COMMIT"))?;
    let table = table.take_while(|it| *it != end);
    let is_declared = |it: &str| {
        words(it).first().and_then(|it| it.strip_prefix(':')) == Some(chain)
            || words(it) == ["-N", chain]
    };
    if !["INPUT", "FORWARD", "OUTPUT"].contains(&chain) && !table.clone().any(is_declared) {
        return None;
    }
    let mut own =
        table.filter(|it| matches!(words(it)[..], ["-A" | "--append", name, ..] if name == chain));
    let drops = |it: &&str| words(it).iter().any(|it| ["DROP", "REJECT"].contains(it));
    // Accept a line whose words all occur in `rule`, because iptables prints more words than the operator wrote, such
    // as `-m udp`.
    let printed = rule.map(words).unwrap_or_default();
    let is_same = |it: &&str| drops(it) && words(it).iter().all(|it| printed.contains(it));
    // A rule that drops only certain sources is a block list. The new rule must not precede it, or the blocked sources
    // would pass.
    let has_source = |it: &str| {
        words(it)
            .iter()
            .any(|it| ["-s", "--source", "--src-range", "--match-set"].contains(it))
    };
    let last = own.clone().last().filter(drops);
    let last = last.filter(|it| rule.is_some() && !has_source(it));
    Some(own.find(is_same).or(last).unwrap_or(end))
}

/// Splits a rule into words. Leaves out the rule's counters, the quotes of a comment, and the prefix length of a single
/// address.
fn words(line: &str) -> Vec<&str> {
    let all = line.split_whitespace().skip_while(|it| it.starts_with('['));
    all.map(|it| {
        it.trim_matches('"')
            .trim_end_matches("/32")
            .trim_end_matches("/128")
    })
    .collect()
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    const NEW: &str = "-A INPUT -s 169.254.0.0/16 -j ACCEPT";

    #[test]
    fn command_adds_its_rule_before_the_one_that_drops_and_changes_nothing_else() {
        let other =
            "# Mine\n*mangle\n-A INPUT -j DROP\nCOMMIT\n*filter\n-A INPUT -s 192.0.2.9 -j DROP\n";
        for (rule, rest) in [
            (None, "NEW\nCOMMIT\n*nat\nCOMMIT"),
            (Some("-A INPUT -j DROP"), "NEW\nCOMMIT\n"),
            (Some("-A INPUT -j DROP"), "NEW\n-A INPUT\t-j DROP\nCOMMIT\n"),
            (
                Some("-A INPUT -j DROP"),
                "NEW\n-A INPUT -j DROP\n-A INPUT -j REJECT\nCOMMIT\n",
            ),
            (
                Some(
                    "-A INPUT -s 10.0.0.1/32 -p udp -m udp --dport 1:5000 -j REJECT --reject-with icmp-port-unreachable",
                ),
                "NEW\n[3:40] -A INPUT  -p udp -s 10.0.0.1 --dport 1:5000 -j REJECT \n-A INPUT -j DROP\nCOMMIT\n",
            ),
            (
                Some("-A INPUT -j DROP"),
                "NEW\n--append INPUT -m comment --comment \"it's [a/b].* & \\1 ^$\" --jump DROP\nCOMMIT\n",
            ),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let expected = other.to_owned() + rest;
            let path = dir.path().join("my rules");
            let before = expected.replace("NEW\n", "");
            fs::write(&path, &before).unwrap();
            let place = Place {
                path: path.to_str().unwrap().to_owned(),
                line: line_of(&before, "INPUT", rule).unwrap().to_owned(),
            };
            let command = place.insertion(&[NEW.to_owned()].into());
            assert!(
                Command::new("sh")
                    .args(["-c", &command])
                    .status()
                    .unwrap()
                    .success()
            );
            assert_eq!(
                fs::read_to_string(&path).unwrap(),
                expected.replace("NEW", NEW)
            );
        }
    }

    #[test]
    fn file_that_would_not_load_the_rule_has_no_place() {
        let file = "*nat\n:other - [0:0]\nCOMMIT\n*filter\n:mine - [0:0]\nCOMMIT\n";
        assert_eq!(line_of(file, "mine", None), Some("COMMIT"));
        assert_eq!(
            [line_of(file, "other", None), line_of("", "INPUT", None)],
            [None; 2]
        );
    }
}
