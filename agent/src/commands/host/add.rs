//! `networkdb add`: copies this program to other hosts over SSH, and joins those hosts to the cluster.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::net::{IpAddr, ToSocketAddrs as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::parent_id;
use std::process::{Child, Command, ExitCode, Stdio};
use std::{env, thread};

use anyhow::{Context as _, Result, bail, ensure};
use base::quote::one_line;
use daemon::api::invitations::Invitation;
use daemon::process::{print_error, print_line};
use daemon::settings::address::read_host;
use libnetwork::hosts::membership::address::{Named, Stored, Wanted, is_domain};
use serde_json::Value;

use super::{Home, address, check_membership, current_token, encryption, invite, root, up};
use crate::commands::args::{AddArgs, HostFlags, UpArgs};
use crate::commands::user::Account;

/// Prefix of the line in which the remote host describes itself. The prefix is needed because login scripts may print
/// other lines.
const GREETING: &str = "networkdb-host ";

/// The line with which the remote host requests the token. The script prints it to both stdout and stderr.
const NO_INVITATION: &str = "networkdb-needs-token";

/// The script that runs on the remote host.
///
/// It first prints the host's architecture and the path of the program; the path shows whether the package is
/// installed. It then reads three lines (the invitation, the flag `--advertise-addr` if given, and the size of the
/// program), followed by the program itself, and joins with the invitation.
///
/// The script asks for a token instead of using the invitation in three cases: the host's version has no `join`
/// command; the host cannot reach the invitation's issuer; or the host is a member already, and may need the member
/// addresses that a token contains.
///
/// The login shell can be any shell, so the script is one line without single quotes, backslashes or exclamation marks.
const SCRIPT: &str = concat!(
    r#"set -e; s=; [ "$(id -u)" = 0 ] || s="sudo -n"; to=/usr/local/bin/networkdb; "#,
    r#"for dir in /usr/lib /lib; do if [ -e $dir/systemd/system/networkdb.service ]; then to=/usr/bin/networkdb; fi; done; "#,
    r#"echo "networkdb-host $(uname -m) $to"; read -r invitation; read -r flag; read -r size; "#,
    r#"if [ "$size" -gt 0 ]; then $s mkdir -p /usr/local/bin; head -c "$size" | $s tee $to.new >/dev/null; $s chmod 755 $to.new; "#,
    r#"if [ "$($s cat $to.new | wc -c)" -eq "$size" ] && $to.new --version >/dev/null; then $s mv $to.new $to; "#,
    r#"else $s rm $to.new; exit 126; fi; fi; "#,
    r#"if $s test -e /var/lib/networkdb/agent.json; then invitation=; fi; "#,
    r#"code=3; if [ -n "$invitation" ]; then code=0; echo "$invitation" | $s $to join - -o json ${flag:+"$flag"} || code=$?; fi; "#,
    r#"[ $code = 2 ] || [ $code = 3 ] || exit $code; echo networkdb-needs-token >&2; echo networkdb-needs-token; read -r token; "#,
    r#"echo "$token" | $s $to up --join - -o json ${flag:+"$flag"}"#,
);

/// Exit code of the script if the host cannot run the program.
const CANNOT_RUN: i32 = 126;

/// Options for the first ssh attempt, which runs as root and never prompts. The host may be reachable only with the ssh
/// settings of the user who called sudo. The connect timeout then ends the attempt soon, so that the next login is
/// tried.
const UNATTENDED: [&str; 2] = ["-oBatchMode=yes", "-oConnectTimeout=30"];

/// Error for a failed login or a failed sudo on the remote host. In both cases the program has not run there. The text
/// is the reason.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct NoAccess(String);

/// Runs the command. This host becomes a member first.
pub(crate) async fn add(args: &AddArgs) -> Result<ExitCode> {
    root::require()?;
    let name = Named::in_setting(
        args.advertise_addr.as_ref(),
        &read_host([])?,
        &Stored::default(),
    );
    let is_ip = matches!(args.advertise_addr, Some(Wanted::Ip(_))) || name.is_some_and(is_domain);
    ensure!(
        !is_ip || args.hosts.len() == 1,
        "--advertise-addr: several hosts cannot have one address; give an interface or a subnet, or add them one by one"
    );
    let home = Home::default();
    let turn = root::take_turn()?;
    if current_token(&home).await.is_err() {
        super::start::resume(&home).await?;
        home.restore_config()?;
        let is_new = !home.config().exists();
        let own = UpArgs {
            flags: HostFlags {
                advertise_addr: args.advertise_addr.clone().filter(|_| is_new && !is_ip),
                encrypted: args.encrypted,
                ..HostFlags::default()
            },
            ..UpArgs::default()
        };
        let future: Vec<IpAddr> = args.hosts.iter().filter_map(|it| resolve(it)).collect();
        super::start::start(&home, &own, None, &future).await?;
        print_line(&format!(
            "This host is up. {}",
            address::describe_address(&home).await?
        ));
        up::connect_engines(&home)
            .await
            .iter()
            .for_each(|it| print_line(it));
    }
    check_membership(&home).await?;
    if args.encrypted.is_some() {
        let mut lines = Vec::new();
        encryption::set_up(&home, args.encrypted, &mut lines).await?;
        lines.iter().for_each(|it| print_line(it));
    }
    drop(turn);
    join_all(&home, args).await
}

/// Joins all hosts concurrently, with one invitation.
async fn join_all(home: &Home, args: &AddArgs) -> Result<ExitCode> {
    let token = current_token(home).await?.to_string();
    let invited = invite::create(home, invite::LIFE, u16::try_from(args.hosts.len())?).await;
    let invited = invited
        .inspect_err(|error| {
            print_error(&format!(
                "cannot create an invitation, so the hosts get the token instead: {error:#}"
            ))
        })
        .ok();
    let invitation = invited
        .as_ref()
        .map(|it| it.0.to_string())
        .unwrap_or_default();
    let flag = args.advertise_addr.as_ref();
    let flag = flag.map(|it| format!("--advertise-addr={it}"));
    let lines = format!("{invitation}\n{}\n", flag.unwrap_or_default());
    let results: Vec<Result<String>> = thread::scope(|scope| {
        let hosts = args.hosts.iter();
        let running: Vec<_> = hosts
            .map(|it| scope.spawn(|| join(it, &lines, &token)))
            .collect();
        let ended = running.into_iter().map(|thread| thread.join());
        ended.map(|it| it.expect("it does not panic")).collect()
    });
    if let Some((_, issued)) = invited
        && let Err(error) =
            daemon::call(&home.client(), &Invitation::revoke(&issued.invitation.id)).await
    {
        print_error(&format!(
            "invitation {} may stay valid for an hour: {error}",
            issued.invitation.id
        ));
    }
    let mut code = ExitCode::SUCCESS;
    for (host, result) in args.hosts.iter().zip(results) {
        match result {
            Ok(details) => print_line(&format!("{host} is up.{details}")),
            Err(error) => {
                print_error(&format!("{host}: {error:#}"));
                code = ExitCode::FAILURE;
            }
        }
    }
    Ok(code)
}

/// Splits `[ssh://][USER@]HOST[:PORT]` into user, host and port. The returned user includes the trailing `@`.
fn split(host: &str) -> (&str, &str, Option<u16>) {
    let host = host.strip_prefix("ssh://").unwrap_or(host);
    let (user, place) = host.split_at(host.rfind('@').map_or(0, |at| at + 1));
    let with_port = place.rsplit_once(':');
    let with_port = with_port.filter(|(name, _)| name.ends_with(']') || !name.contains(':'));
    let (name, port) = match with_port.map(|(name, port)| (name, port.parse())) {
        Some((name, Ok(port))) => (name, Some(port)),
        Some((_, Err(_))) | None => (place, None),
    };
    (user, name.trim_matches(['[', ']']), port)
}

/// Returns an address of a host, preferably IPv4. Returns `None` for a name that only ssh's config file defines.
fn resolve(host: &str) -> Option<IpAddr> {
    let addrs = (split(host).1, 0).to_socket_addrs().ok()?;
    addrs.map(|addr| addr.ip()).min_by_key(IpAddr::is_ipv6)
}

/// Joins a host, and returns the sentences to print about it.
///
/// Under sudo, up to three ssh logins are tried in this order: as root without prompts, as the user who called sudo,
/// and as root with prompts. Root without prompts comes first, because that attempt cannot block, whereas the user's
/// login could wait for a password.
fn join(host: &str, lines: &str, token: &str) -> Result<String> {
    let Some(caller) = env::var("SUDO_UID").ok().filter(|it| it != "0") else {
        return join_with(Command::new("ssh"), host, lines, token);
    };
    let lacks_access =
        |joined: &Result<String>| joined.as_ref().is_err_and(anyhow::Error::is::<NoAccess>);
    let mut unattended = Command::new("ssh");
    unattended.args(UNATTENDED);
    let joined = join_with(unattended, host, lines, token);
    if !lacks_access(&joined) {
        return joined;
    }
    let as_caller = join_with(ssh_of(&caller)?, host, lines, token);
    if !lacks_access(&as_caller) {
        return as_caller;
    }
    let as_root = join_with(Command::new("ssh"), host, lines, token);
    match lacks_access(&as_root) {
        true => as_caller.context("ssh has failed both as you and as root"),
        false => as_root,
    }
}

/// Returns a command that runs ssh as the user who has called sudo.
fn ssh_of(caller: &str) -> Result<Command> {
    let mut ssh = Command::new("ssh");
    Account::find(caller)?.apply(&mut ssh, false);
    // Read `SSH_AUTH_SOCK` from the parent process. sudo removes the variable from our environment, but sudo's own
    // process still has it.
    let variables = fs::read(format!("/proc/{}/environ", parent_id())).unwrap_or_default();
    let mut variables = variables.split(|it| *it == 0);
    if let Some(socket) = variables.find_map(|it| it.strip_prefix(b"SSH_AUTH_SOCK=")) {
        ssh.env("SSH_AUTH_SOCK", OsStr::from_bytes(socket));
    }
    Ok(ssh)
}

fn join_with(mut ssh: Command, host: &str, lines: &str, token: &str) -> Result<String> {
    let (user, name, port) = split(host);
    ssh.args(port.map(|port| format!("-p{port}")));
    // `--` keeps a host that begins with a dash from being read as an option.
    ssh.args(["--", &format!("{user}{name}"), &format!("sh -c '{SCRIPT}'")]);
    ssh.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = ssh
        .stderr(Stdio::piped())
        .spawn()
        .context("cannot run ssh")?;
    let mut errors = child.stderr.take().context("a pipe")?;
    let errors = thread::spawn(move || io::read_to_string(&mut errors));
    let talked = talk(&mut child, lines, token);
    let status = child.wait()?;
    let errors = errors
        .join()
        .expect("it does not panic")
        .unwrap_or_default();
    let errors = errors
        .rsplit(NO_INVITATION)
        .next()
        .unwrap_or_default()
        .trim();
    match talked {
        Ok(details) if status.success() => {
            let findings = errors
                .lines()
                .filter_map(|it| it.strip_prefix("networkdb: "));
            findings.for_each(|it| print_error(&format!("{host}: {it}")));
            Ok(details)
        }
        // An I/O error only means that the remote host has stopped reading. Skip it, so that the following match arms
        // report the host's own error.
        Err(error) if !error.is::<io::Error>() => Err(error),
        Ok(_) | Err(_) if status.code() == Some(CANNOT_RUN) => bail!(
            "it cannot run this program: {errors}. Install the package there, or use a static build: cargo xtask dist --target \
             {}-unknown-linux-musl",
            env::consts::ARCH
        ),
        Ok(_) | Err(_) if errors.lines().any(|it| it.starts_with("networkdb: ")) => {
            bail!("{errors} (ssh: {status})")
        }
        Ok(_) | Err(_) if errors.lines().any(|it| it.starts_with("sudo")) => {
            bail!(NoAccess(format!(
                "{errors}. This command cannot type a password for sudo there, so add the host as root@{name}, or run the command that \
             `networkdb invite` prints on it"
            )))
        }
        Ok(_) | Err(_) => bail!(NoAccess(format!("{errors} (ssh: {status})"))),
    }
}

/// Reads the script's description of its host, and sends the script its input. Returns the sentences to print about the
/// host.
fn talk(ssh: &mut Child, lines: &str, token: &str) -> Result<String> {
    let mut input = ssh.stdin.take().context("a pipe")?;
    let mut output = BufReader::new(ssh.stdout.take().context("a pipe")?)
        .lines()
        .map_while(Result::ok);
    let greeting = output.find_map(|line| Some(line.split_once(GREETING)?.1.to_owned()));
    let greeting = greeting.ok_or(io::Error::from(io::ErrorKind::UnexpectedEof))?;
    let (machine, path) = greeting.trim().split_once(' ').unwrap_or_default();
    let mut details = String::new();
    if path.starts_with("/usr/bin/") {
        details += " It keeps the version of its installed package.";
        writeln!(input, "{lines}0")?;
    } else {
        let uname = rustix::system::uname();
        let own = uname.machine().to_string_lossy();
        ensure!(
            machine == own,
            "it has the architecture {machine:?}, and this host {own:?}: install networkdb there, and run the command that \
             `networkdb invite` prints"
        );
        let mut program = File::open("/proc/self/exe")?;
        writeln!(input, "{lines}{}", program.metadata()?.len())?;
        io::copy(&mut program, &mut input)?;
    }
    let mut output = output.peekable();
    if output.next_if_eq(NO_INVITATION).is_some() {
        details += " It could not use an invitation, so it has got the token instead.";
        writeln!(input, "{token}")?;
    }
    drop(input);
    let report: Value = serde_json::from_str(&String::from_iter(output)).unwrap_or_default();
    if let Some(address) = report["address_text"].as_str() {
        details = format!(" {}{details}", one_line(address));
    }
    Ok(details)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_read_as_people_write_them() {
        for (text, parts) in [
            ("web", ("", "web", None)),
            ("me@web:2222", ("me@", "web", Some(2_222))),
            (
                "ssh://me@example.com@web:22",
                ("me@example.com@", "web", Some(22)),
            ),
            ("me@fd00::2", ("me@", "fd00::2", None)),
            ("[fd00::2]", ("", "fd00::2", None)),
            ("me@[fd00::2]:22", ("me@", "fd00::2", Some(22))),
        ] {
            assert_eq!(split(text), parts);
        }
    }

    #[test]
    fn script_passes_any_login_shell() {
        assert!(!SCRIPT.contains(['\'', '\\', '!', '\n']));
        assert!(SCRIPT.contains(GREETING) && SCRIPT.contains(NO_INVITATION));
    }
}
