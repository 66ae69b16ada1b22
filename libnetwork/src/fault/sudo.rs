//! Adds `sudo` to the commands in a message, so that a reader who is not root can paste them.
//!
//! Quoted text is never changed. All text from other hosts is quoted, so such text never gets a `sudo`. This module
//! adds no quotes itself.

use super::mask_quoted;

/// The programs of remedies that need root.
const PROGRAMS: &str = "apt-get bridge chmod chown curl dnf docker ethtool firewall-cmd ip journalctl kill modprobe networkdb nft \
    nsenter podman rm sed ssd sysctl systemctl tail timedatectl ufw zypper";

/// Returns a command line with `sudo` before each program that needs it.
#[must_use]
pub fn command_with_sudo(command: &str) -> String {
    with_sudo(&format!("run: {command}")).split_off("run: ".len())
}

/// Adds `sudo` to the commands in a text. A command is in backquotes, or runs from `run: ` to the end.
#[must_use]
pub fn with_sudo(text: &str) -> String {
    let own = mask_quoted(text);
    let run = own.find("run: ").map_or(own.len(), |at| at + "run: ".len());
    let mut written = String::new();
    let mut done = 0;
    let mut is_in_backquotes = false;
    for (at, _) in text.char_indices() {
        let (before, rest) = own.split_at(at);
        is_in_backquotes ^= before.ends_with('`');
        let is_command = at >= run || is_in_backquotes;
        let has_arguments = || rest.split('`').next().is_some_and(|it| it.contains(' '));
        let is_start = [" && ", "; ", "run: "]
            .iter()
            .any(|it| before.ends_with(it))
            || is_in_backquotes && before.ends_with('`') && has_arguments();
        let (old, new) = match is_command {
            true if is_start && needs_root(rest) => ("", "sudo "),
            true if rest.starts_with(">>/") => (">>", "| sudo tee -a "),
            false if rest.starts_with("as root run: ") => ("as root ", ""),
            true | false => continue,
        };
        written.extend([&text[done..at], new]);
        done = at + old.len();
    }
    written + &text[done..]
}

fn needs_root(command: &str) -> bool {
    let mut words = command.split([' ', ';', '`']);
    match (words.next().unwrap_or_default(), words.next()) {
        // These commands call sudo themselves, which keeps their token out of sudo's log.
        ("networkdb", Some("up" | "init" | "join")) => false,
        (program, _) => {
            PROGRAMS.split(' ').any(|it| it == program)
                || ["iptables", "ip6tables"]
                    .iter()
                    .any(|it| program.starts_with(it))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_part_of_a_command_gets_sudo_once() {
        for expected in [
            "closed; run: sudo ufw allow 1/tcp && sudo ip6tables-save -f /x; ping a",
            "run `sudo networkdb token` here, not `rm`; then run: sudo networkdb down && networkdb up",
            r#"the host's label "`rm a`; run: rm \"b" is wrong; run: sudo rm c"#,
            r"run: sudo rm 'a; rm '\''b >>/c' && printf 'x; nft y' | sudo tee -a /etc/x",
        ] {
            let plain = expected
                .replace("| sudo tee -a ", ">>")
                .replace("sudo ", "");
            assert_eq!([with_sudo(&plain), with_sudo(expected)], [expected; 2]);
        }
    }
}
