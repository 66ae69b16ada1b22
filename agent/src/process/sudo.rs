//! Adds `sudo` to the commands in a message, so that a reader who is not root can paste them.
//!
//! It adds no quotes, so the names in a command stay text.

use std::env;
use std::path::Path;

use rustix::process::geteuid;

/// The programs of remedies that need root.
const PROGRAMS: &str = "apt-get bridge chmod chown curl dnf docker ethtool firewall-cmd ip journalctl kill modprobe networkdb nft \
    nsenter podman rm ssd sysctl systemctl tail timedatectl ufw zypper";

/// Returns a message as the user of this command needs it.
pub(crate) fn for_reader(text: &str) -> String {
    let needs_sudo = match geteuid().is_root() {
        // After `sudo -i`, the variable names a shell.
        true => env::var("SUDO_COMMAND").is_ok_and(|it| {
            it.split(' ')
                .next()
                .is_some_and(|it| it.ends_with("/networkdb"))
        }),
        // Other agents belong to the user.
        false => Path::new("/var/lib/networkdb").exists(),
    };
    if needs_sudo {
        with_sudo(text)
    } else {
        text.to_owned()
    }
}

/// A command is in backquotes, or follows `run: ` up to the end.
fn with_sudo(text: &str) -> String {
    let (prose, command) = text.split_at(
        text.find("run: ")
            .map_or(text.len(), |at| at + "run: ".len()),
    );
    let parts =
        prose
            .split('`')
            .enumerate()
            .map(|(at, part)| match at % 2 == 1 && part.contains(' ') {
                true => in_command(part),
                false => part.replace("as root run: ", "run: "),
            });
    Vec::from_iter(parts).join("`") + &in_command(command)
}

fn in_command(command: &str) -> String {
    let (mut written, mut is_quoted) = (String::new(), false);
    let mut letters = command.char_indices();
    while let Some((at, letter)) = letters.next() {
        let (before, rest) = command.split_at(at);
        let is_start = at == 0
            || [" && ", "; ", "run: "]
                .iter()
                .any(|it| before.ends_with(it));
        if !is_quoted && is_start && needs_root(rest) {
            written += "sudo ";
        }
        match letter {
            '>' if !is_quoted && rest.starts_with(">>/") => {
                written += "| sudo tee -a ";
                letters.next();
            }
            '\\' if !is_quoted => {
                written.extend([letter].into_iter().chain(letters.next().map(|it| it.1)))
            }
            _ => written.push(letter),
        }
        is_quoted ^= letter == '\'';
    }
    written
}

fn needs_root(command: &str) -> bool {
    let mut words = command.split([' ', ';']);
    match (words.next().unwrap_or_default(), words.next()) {
        // It calls sudo itself, and keeps its token out of sudo's log.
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
            r"run: sudo rm 'a; rm '\''b >>/c' && printf 'x; nft y' | sudo tee -a /etc/x",
        ] {
            let plain = expected
                .replace("| sudo tee -a ", ">>")
                .replace("sudo ", "");
            assert_eq!([with_sudo(&plain), with_sudo(expected)], [expected; 2]);
        }
    }
}
