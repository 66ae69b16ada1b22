//! `networkdb engine grant` and `revoke`: the networks of rootless Podman.
//!
//! The agent stores the grants. These commands also maintain the user units through which the agent starts the API of
//! a user's Podman, because the agent does not run as root.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use base::quote::one_line;
use daemon::api::grants::{Grant, Grants};
use daemon::engines::links::create_dir;
use daemon::engines::users::units::{DIR, SERVICE, SOCKET, condition};
use daemon::process::print_line;
use daemon::state::private_file::remove_file;
use diagnostic::Client;
use libnetwork::Name;
use nix::unistd::User;

use super::host::{has_systemd, systemctl};
use super::root;

/// The text of the service. It is the same as for root.
const SERVICE_TEXT: &str = include_str!("../../../packaging/systemd/networkdb-podman.service");

pub(super) async fn grant(client: &Client, user: &Name, networks: &[Name]) -> Result<()> {
    let _turn = root::take_turn()?;
    ensure!(
        has_systemd(),
        "rootless Podman needs systemd, which does not run on this host"
    );
    let networks = Vec::from_iter(networks.iter().map(Name::to_string));
    let request = |is_dry_run| Grant::add(user.as_str(), networks.clone(), is_dry_run);
    let wanted = daemon::call(client, &request(true)).await?;
    let mut grants = daemon::call(client, &Grants::get()).await?.grants;
    grants.retain(|it| it.uid != wanted.uid);
    grants.push(wanted.clone());
    write_units(&grants)?;
    if is_running(wanted.uid) {
        for_user(&wanted, &["daemon-reload"])?;
        if for_user(&wanted, &["start", SOCKET]).is_err() {
            // systemd refuses to start the socket while the service of a revoked grant still runs.
            for_user(&wanted, &["stop", SERVICE])?;
            for_user(&wanted, &["start", SOCKET])?;
        }
    }
    print_line(&describe(&daemon::call(client, &request(false)).await?));
    if !Path::new("/var/lib/systemd/linger")
        .join(user.as_str())
        .exists()
    {
        print_line(&format!(
            "The containers of {user} stop at logout. To keep them running, run: sudo loginctl enable-linger {user}"
        ));
    }
    Ok(())
}

pub(super) async fn revoke(client: &Client, user: &Name, networks: &[Name]) -> Result<()> {
    let _turn = root::take_turn()?;
    let networks = networks.iter().map(Name::to_string).collect();
    let rest = daemon::call(client, &Grant::revoke(user.as_str(), networks)).await?;
    for network in &rest.not_granted {
        print_line(&format!("User {user} did not have the network {network}."));
    }
    print_line(&match &rest.disconnected[..] {
        [] => describe(&rest),
        names => format!(
            "Disconnected {}. {}",
            one_line(&names.join(", ")),
            describe(&rest)
        ),
    });
    if rest.networks.is_empty() && is_running(rest.uid) {
        // The socket gives the user nothing, and ends with the user's systemd at the latest.
        drop(for_user(&rest, &["stop", "--no-block", SOCKET]));
    }
    write_units(&daemon::call(client, &Grants::get()).await?.grants)
}

/// Installs the units for the users with a grant. Without a grant, removes them.
pub(super) fn write_units(grants: &[Grant]) -> Result<()> {
    let dir = Path::new(DIR);
    if grants.is_empty() {
        let link = dir.join("sockets.target.wants").join(SOCKET);
        let files = [link, dir.join(SOCKET), dir.join(SERVICE)];
        return files.iter().try_for_each(|it| remove_file(it));
    }
    let conditions = String::from_iter(grants.iter().map(|it| condition(it.uid)));
    let socket = format!(
        "# `networkdb engine grant` writes this file. The agent connects here to start the API of a user's Podman.\n\
         [Unit]\nDescription=Socket of the Podman API for NetworkDB\n{conditions}\n\
         [Socket]\nListenStream=%t/networkdb-podman.sock\nSocketMode=0600\nRemoveOnStop=yes\nFlushPending=yes\nTriggerLimitIntervalSec=0\n\n\
         [Install]\nWantedBy=sockets.target\n"
    );
    for (name, text) in [(SOCKET, socket.as_str()), (SERVICE, SERVICE_TEXT)] {
        let path = dir.join(name);
        let written = create_dir(dir)
            .and_then(|()| fs::write(&path, text))
            .and_then(|()| fs::set_permissions(&path, Permissions::from_mode(0o644)));
        written.with_context(|| format!("cannot write {}", path.display()))?;
    }
    systemctl(&["--global", "enable", SOCKET])
}

/// Returns true if the systemd of a user runs.
fn is_running(uid: u32) -> bool {
    systemctl(&["--quiet", "is-active", &format!("user@{uid}.service")]).is_ok()
}

/// Gives a command to the systemd of a user. `systemctl --machine` would be simpler, but fails under SELinux.
fn for_user(grant: &Grant, args: &[&str]) -> Result<()> {
    let Grant { user, uid, .. } = grant;
    let found = User::from_uid((*uid).into()).context("cannot look up the user")?;
    let gid = found
        .with_context(|| format!("there is no user {user}"))?
        .gid;
    // The user can trace this process, so it gets neither the terminal nor the environment of root.
    let output = Command::new("setsid")
        .args(["--wait", "setpriv", "--clear-groups", "--reset-env"])
        .args([format!("--reuid={uid}"), format!("--regid={gid}")])
        .args(["env", &format!("XDG_RUNTIME_DIR=/run/user/{uid}")])
        .args(["systemctl", "--user"])
        .args(args)
        .current_dir("/")
        .output()
        .context("cannot run setsid")?;
    ensure!(
        output.status.success(),
        "systemctl --user {} failed for user {user}: {}",
        args.join(" "),
        one_line(String::from_utf8_lossy(&output.stderr).trim())
    );
    Ok(())
}

fn describe(grant: &Grant) -> String {
    let user = &grant.user;
    match &grant.networks[..] {
        [] => format!("User {user} can no longer use any network of the cluster on this host."),
        [only] => format!("User {user} can use the network {only} on this host."),
        all => format!(
            "User {user} can use the networks {} on this host.",
            all.join(", ")
        ),
    }
}
