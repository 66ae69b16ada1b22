//! Findings about the files and the kernel of this host, and the faults that the parts of its agent report.

use libnetwork::fault::Coded;
use libnetwork::fault::codes::Name;
use overlay_sync::kernel::limits;
use rustix::io::Errno;

use crate::findings::codes;
use crate::findings::facts::{Facts, FullTable, KernelFacts, SettingsFault};
use crate::findings::tracker::Cause;

pub(super) fn causes(facts: &Facts, causes: &mut Vec<Cause>) {
    let machine = &facts.machine;
    if let Some((path, fault)) = &machine.settings {
        let cause = Cause::new(
            "settings",
            match fault {
                SettingsFault::Invalid(error) => codes::settings_invalid(error, path.display()),
                SettingsFault::Secret(key) => codes::secret_in_settings(key, path.display()),
            },
        );
        causes.push(if facts.is_full { cause.after(0) } else { cause });
    }
    let faults = machine.faults.iter();
    let faults = faults.filter(|it| !it.cause().code.is_note());
    causes.extend(Cause::of_faults(faults).map(with_member));
    let dir = &machine.losses.dir;
    let mut add = |lost: Coded| causes.push(Cause::new(lost.code.name(), lost));
    if machine.losses.has_lost_key {
        add(codes::node_key_lost(dir.join("key").display()));
    }
    if let Some(reason) = &machine.key_file {
        add(codes::key_file_differs(reason));
    }
    if let Some(path) = &machine.lost_address {
        add(codes::address_file_missing(path.display()));
    }
    if let Some(path) = &machine.lost_socket {
        add(codes::socket_missing(path.display()));
    }
    if machine.lacks_podman_plugin {
        add(codes::podman_plugin_missing());
    }
    if facts.misses_lost_tables {
        add(codes::tables_lost(dir.display()));
    }
    kernel(&machine.kernel, causes);
}

/// Adds the host to a cause about a member's address, so that it explains the silence of that member alone.
fn with_member(cause: Cause) -> Cause {
    let is_of_member = cause.coded.code == Name::member_address_unreachable.code();
    let address = cause.coded.argument("advertised").filter(|_| is_of_member);
    let address = address.and_then(|it| it.1.parse().ok());
    cause.about(address, &[])
}

/// Returns the cause for an error in the state directory. A full disk or an exceeded quota has its own remedy.
pub(super) fn not_stored(error: impl ToString, facts: &Facts) -> Coded {
    let error = error.to_string();
    let is_full = [Errno::NOSPC, Errno::DQUOT]
        .iter()
        .any(|it| error.contains(&it.to_string()));
    codes::state_not_stored(error, facts.machine.losses.dir.display(), is_full)
}

/// Finds the tables of the kernel that are full.
fn kernel(facts: &KernelFacts, causes: &mut Vec<Cause>) {
    let mut add = |subject: &str, cause| causes.push(Cause::new(subject, cause));
    if let Some(error) = &facts.connections_error {
        add("uncounted", codes::connections_unreadable(error));
    }
    if let Some(FullTable {
        namespace,
        user,
        limit,
    }) = &facts.connections
    {
        let setting = format!(
            "net.netfilter.nf_conntrack_max={}",
            limit.saturating_mul(2).max(1 << 18)
        );
        add(
            "connections",
            codes::connections_full(namespace, *limit, setting).caused_by(user.as_deref()),
        );
    }
    if let Some(error) = &facts.neighbours_error {
        add("neighbours", codes::neighbours_unreadable(error));
    }
    for &(version, limit) in &facts.neighbours {
        let wanted = limit.saturating_mul(2).max(limits::NEIGHBOURS);
        let setting = format!("net.ipv{version}.neigh.default.gc_thresh3={wanted}");
        add(
            &format!("neighbours/{version}"),
            codes::neighbours_full(version, limit, setting),
        );
    }
}
