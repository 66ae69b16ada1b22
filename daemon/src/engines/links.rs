//! The symbolic links through which Podman and the CNI runtimes find this program as a plugin.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;

use anyhow::{Context as _, Result};

use super::podman::network::DRIVER;
use super::podman::service::{PLUGINS, is_own_host};
use crate::process::install::installed_program;

/// Name of each link.
pub(crate) const NAME: &str = DRIVER;

/// Directories of CNI plugins: the usual one, and those of distributions.
const CNI: [&str; 3] = ["/opt/cni/bin", "/usr/lib/cni", "/usr/libexec/cni"];

/// Creates the link through which Podman finds the plugin, even if Podman is not installed yet. Does nothing if a
/// package has installed the plugin.
pub fn add_for_podman() -> Result<()> {
    match is_own_host() && !Path::new(PLUGINS[1]).join(NAME).exists() {
        true => add(PLUGINS[0].as_ref()),
        false => Ok(()),
    }
}

/// Reverses [`add_for_podman`].
pub fn remove_for_podman() -> Result<()> {
    match is_own_host() {
        true => remove(PLUGINS[0].as_ref()),
        false => Ok(()),
    }
}

/// Lets the runtimes of CNI find the plugin.
pub(super) fn add_for_cni() -> Result<()> {
    for dir in CNI[1..].iter().map(Path::new).filter(|it| it.exists()) {
        // Only print errors, because some systems have a read-only /usr.
        add(dir).unwrap_or_else(|error| crate::process::print_error(&format!("{error:#}")));
    }
    add(CNI[0].as_ref())
}

/// Reverses [`add_for_cni`].
pub(super) fn remove_for_cni() -> Result<()> {
    CNI.iter().try_for_each(|dir| remove(dir.as_ref()))
}

fn add(dir: &Path) -> Result<()> {
    let program = installed_program()?;
    let link = dir.join(NAME);
    let new = dir.join(".networkdb.new");
    // Remove a leftover temporary link. If that fails, `symlink` reports the error.
    drop(fs::remove_file(&new));
    let created = create_dir(dir)
        .and_then(|()| symlink(program, &new))
        .and_then(|()| fs::rename(&new, &link));
    created.with_context(|| format!("cannot create {}", link.display()))
}

fn remove(dir: &Path) -> Result<()> {
    let link = dir.join(NAME);
    if link.is_symlink() {
        fs::remove_file(&link).with_context(|| format!("cannot remove {}", link.display()))?;
        // This fails, as intended, if the directory holds other plugins.
        drop(fs::remove_dir(dir));
    }
    Ok(())
}

/// Creates a directory that all users can read, whatever the umask is.
pub fn create_dir(dir: &Path) -> io::Result<()> {
    let missing: Vec<_> = dir.ancestors().take_while(|it| !it.exists()).collect();
    fs::create_dir_all(dir)?;
    missing
        .iter()
        .try_for_each(|it| fs::set_permissions(it, Permissions::from_mode(0o755)))
}
