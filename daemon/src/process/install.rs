//! The paths under which systemd finds this program and its units.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

use crate::state::private_file;

/// Unit of the agent.
pub const AGENT_UNIT: &str = "networkdb.service";

/// Directory of the units that this program writes.
pub const DIR: &str = "/etc/systemd/system";

/// Directories in which systemd finds programs after each start of the machine.
const PROGRAMS: [&str; 3] = ["/usr/bin", "/usr/local/bin", "/usr/sbin"];

/// Path to which the program is copied if it was started from another directory.
const PROGRAM: &str = "/usr/local/bin/networkdb";

/// Path at which sudo finds the program on every distribution.
const LINK: &str = "/usr/bin/networkdb";

/// Returns true if this program has written the units.
pub fn is_written() -> bool {
    // Require a regular file, because removing an earlier package leaves links to /dev/null.
    Path::new(DIR).join(AGENT_UNIT).is_file()
}

/// Returns the path of this program, or of the copy that its units run.
pub(crate) fn installed_program() -> Result<PathBuf> {
    let own = std::env::current_exe().context("cannot find this program")?;
    Ok(if !is_installed(&own) && is_written() {
        PROGRAM.into()
    } else {
        own
    })
}

fn is_installed(program: &Path) -> bool {
    PROGRAMS
        .iter()
        .any(|dir| program.parent() == Some(dir.as_ref()))
}

/// Links this program from `/usr/local/bin` into `/usr/bin` if sudo does not search `/usr/local/bin`, as on RHEL.
pub fn link_for_sudo(program: &Path) -> Result<()> {
    // A missing file means that the host has no sudo.
    let rules = fs::read_to_string("/etc/sudoers").unwrap_or_default();
    let path = rules
        .lines()
        .rfind(|it| it.starts_with("Defaults") && it.contains("secure_path"));
    if program == Path::new(PROGRAM)
        && path.is_some_and(|it| !it.contains("/usr/local/bin"))
        && !Path::new(LINK).exists()
    {
        symlink(PROGRAM, LINK).with_context(|| {
            format!("sudo finds this program only as {PROGRAM}: cannot create {LINK}")
        })?;
    }
    Ok(())
}

/// Returns the path under which systemd finds this program. Copies it there if necessary.
pub fn install_program() -> Result<PathBuf> {
    let own = std::env::current_exe().context("cannot find this program")?;
    if is_installed(&own) {
        return Ok(own);
    }
    // Keep an equal copy, because the agent replaces its WireGuard process if the program is another file.
    let is_executable =
        fs::metadata(PROGRAM).is_ok_and(|it| it.permissions().mode() & 0o777 == 0o755);
    if is_executable && fs::read(PROGRAM).ok() == Some(fs::read(&own)?) {
        return Ok(PROGRAM.into());
    }
    let new = Path::new(PROGRAM).with_extension("new");
    // Set the mode of the copy, so that the agent's user can run the program whatever the umask of the build was.
    let copied = fs::copy(&own, &new)
        .and_then(|_| fs::set_permissions(&new, Permissions::from_mode(0o755)))
        .and_then(|()| private_file::replace(&new, PROGRAM.as_ref()));
    copied.with_context(|| format!("cannot copy this program to {PROGRAM}"))?;
    Ok(PROGRAM.into())
}
