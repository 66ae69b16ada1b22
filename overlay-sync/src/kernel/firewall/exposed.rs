//! The table `inet networkdb-exposed`. Only programs of this host use the interfaces of exposed networks, and only they begin a
//! connection.

use netlink_packet_route::link::InfoKind;

use crate::kernel::nft::netlink::INET;
use crate::kernel::nft::table::{self, Table};
use crate::kernel::sys::links;
use crate::kernel::sys::socket::{RequestError, Socket};

const TABLE: &str = "networkdb-exposed";

/// Start of the names of these interfaces. Other rules match those that begin with `networkdb`.
pub const PREFIX: &str = "ndb-";

/// Sets the table while such an interface exists, and removes it otherwise.
pub(super) fn reconcile(socket: &mut Socket) -> Result<(), RequestError> {
    let links = links::list(socket, InfoKind::Veth)?;
    if !links.iter().any(|it| it.name.starts_with(PREFIX)) {
        return table::remove(INET, TABLE);
    }
    let link = format!("\"{PREFIX}*\"");
    let begin = [
        "ct state established,related accept",
        "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept",
        "drop",
    ];
    let forward = ["iifname", "oifname"].map(|it| format!("{it} {link} drop"));
    Table::new(INET, TABLE, "")
        .chain("begin", "", begin)
        .chain(
            "input",
            "filter hook input priority filter",
            [format!("iifname {link} jump begin")],
        )
        .chain("forward", "filter hook forward priority filter", forward)
        .set()
}
