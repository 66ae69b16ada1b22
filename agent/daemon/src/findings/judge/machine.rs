//! Findings about the files and the kernel of this host, and the faults that the parts of its agent report.

use overlay_sync::kernel::limits;

use crate::findings::codes;
use crate::findings::facts::{Facts, KernelFacts, SettingsFault};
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
    causes.extend(Cause::of_faults(
        machine
            .faults
            .iter()
            .filter(|it| !it.cause().code.is_note()),
    ));
    let dir = &machine.losses.dir;
    let lost = [
        machine
            .losses
            .has_lost_key
            .then(|| codes::node_key_lost(dir.join("key").display())),
        facts
            .misses_lost_tables
            .then(|| codes::tables_lost(dir.display())),
    ];
    causes.extend(
        lost.into_iter()
            .flatten()
            .map(|it| Cause::new(it.code.name(), it)),
    );
    kernel(&machine.kernel, causes);
}

/// Finds the tables of the kernel that are full.
fn kernel(facts: &KernelFacts, causes: &mut Vec<Cause>) {
    if let Some(error) = &facts.connections_error {
        causes.push(Cause::new(
            "uncounted",
            codes::connections_unreadable(error),
        ));
    }
    if let Some((name, limit)) = &facts.connections {
        let setting = format!(
            "net.netfilter.nf_conntrack_max={}",
            limit.saturating_mul(2).max(1 << 18)
        );
        causes.push(Cause::new(
            "connections",
            codes::connections_full(name, *limit, setting),
        ));
    }
    if let Some(error) = &facts.neighbours_error {
        causes.push(Cause::new(
            "neighbours",
            codes::neighbours_unreadable(error),
        ));
    }
    for &(version, limit) in &facts.neighbours {
        let wanted = limit.saturating_mul(2).max(limits::NEIGHBOURS);
        let setting = format!("net.ipv{version}.neigh.default.gc_thresh3={wanted}");
        causes.push(Cause::new(
            format!("neighbours/{version}"),
            codes::neighbours_full(version, limit, setting),
        ));
    }
}
