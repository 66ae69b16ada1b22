//! Finds out whether firewall rules may rewrite headers, as `ip ttl set 1` does. Newer kernels refuse such rules in a
//! network namespace that belongs to a user namespace. They still accept rules for NAT, marks and TCP options.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::sync::OnceLock;

use crate::kernel::sys::socket::RequestError;

/// Conntrack zone for packets whose source address is set by NAT, because no rule may rewrite it directly.
pub(in crate::kernel) const ZONE: u16 = 28_260;

/// Inode of the first user namespace (`USER_NS_INIT_INO` in linux/nsfs.h).
const FIRST_USER_NAMESPACE: u64 = 0xefff_fffd;

const PROBE: &str = "table inet networkdb-probe {\nchain probe {\nip ttl set 1\n}\n}\n";

/// Returns false if the kernel refuses rules that rewrite headers. In a user namespace, the first call runs `nft`.
#[must_use]
pub fn can_rewrite_headers() -> bool {
    static KNOWN: OnceLock<bool> = OnceLock::new();
    if let Some(known) = KNOWN.get() {
        return *known;
    }
    if fs::metadata("/proc/self/ns/user").is_ok_and(|it| it.ino() == FIRST_USER_NAMESPACE) {
        return *KNOWN.get_or_init(|| true);
    }
    match super::check(PROBE) {
        Ok(()) => *KNOWN.get_or_init(|| true),
        Err(error) if is_refusal(&error) => *KNOWN.get_or_init(|| false),
        // `nft` failed for another reason, so the caller's own rules will fail too. The result is not cached.
        Err(_) => true,
    }
}

/// Returns true for the error with which the kernel refuses a rule that rewrites a header.
pub(in crate::kernel) fn is_refusal(error: &RequestError) -> bool {
    let text = error.to_string();
    text.contains("Could not process rule: Operation not permitted")
}
