//! Connection tracking table of a namespace. Counts the connections between frontends and targets, and deletes those to
//! removed targets.
//!
//! Message types and attributes are those of linux/netfilter/nfnetlink_conntrack.h. Same as `conntrack -L` and
//! `conntrack -D`.

mod selection;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::net::{IpAddr, SocketAddr};

use netlink_packet_core::{NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST, NLMSG_DONE, NLMSG_ERROR};
use netlink_sys::protocols::NETLINK_NETFILTER;
use rustix::io::Errno;

pub(super) use self::selection::Selection;
use super::host::uplink::UplinkNumber;
use super::sys::links::parse_ip;
use super::sys::netns;
use super::sys::socket::{
    Attributes, Frames, NESTED, RequestError, enlarge, find_attribute, parse_error, push_attribute,
    receive_into,
};
use crate::model::record::Protocol;
use crate::service::{Frontend, Published, Target};

/// `NFNL_SUBSYS_CTNETLINK << 8 | IPCTNL_MSG_CT_GET`.
const GET: u16 = 0x101;
/// `NFNL_SUBSYS_CTNETLINK << 8 | IPCTNL_MSG_CT_DELETE`.
const DELETE: u16 = 0x102;
/// `NFNL_SUBSYS_CTNETLINK << 8 | IPCTNL_MSG_CT_NEW`, the type of the messages in a dump.
const NEW: u16 = 0x100;

const CTA_TUPLE_ORIG: u16 = 1;
const CTA_TUPLE_REPLY: u16 = 2;
const CTA_STATUS: u16 = 3;
const CTA_PROTOINFO: u16 = 4;
const CTA_ID: u16 = 12;
const CTA_ZONE: u16 = 18;
const CTA_TUPLE_IP: u16 = 1;
const CTA_TUPLE_PROTO: u16 = 2;
const CTA_IP_SRC: [u16; 2] = [1, 3];
const CTA_IP_DST: [u16; 2] = [2, 4];
const CTA_PROTO_NUM: u16 = 1;
const CTA_PROTO_SRC_PORT: u16 = 2;
const CTA_PROTO_DST_PORT: u16 = 3;
const CTA_PROTOINFO_TCP: u16 = 1;
const CTA_PROTOINFO_TCP_STATE: u16 = 1;

/// TCP states of an open connection, from `TCP_CONNTRACK_SYN_SENT` to `TCP_CONNTRACK_CLOSE_WAIT`.
const OPEN: std::ops::RangeInclusive<u8> = 1..=5;

/// Status of a connection that has seen a reply (`IPS_SEEN_REPLY`).
const SEEN_REPLY: u8 = 2;

/// Number of connections that are deleted at a time. The errors of a whole batch fit into the buffer of the socket.
const BATCH: usize = 64;

/// Size of the receive buffer.
const RECEIVE_BYTES: usize = 64 * 1_024;

/// Netlink socket for the connection tracking table.
#[derive(Debug)]
pub(super) struct Connections {
    socket: netlink_sys::Socket,
    sequence: u32,
}

/// Tracked connection, with the fields used here.
#[derive(Debug, Default)]
struct Connection {
    family: u8,
    original: Tuple,
    reply: Tuple,
    /// Attributes that identify the connection in a delete request: the original tuple and the id.
    delete_attributes: Vec<u8>,
    is_open: bool,
    is_answered: bool,
}

/// A tracked connection, as its client sees it.
#[derive(Debug)]
pub(super) struct Flow {
    pub(super) protocol: u8,
    pub(super) source: IpAddr,
    pub(super) source_port: u16,
    pub(super) destination: SocketAddr,
    /// The destination after its translation.
    pub(super) answered_by: SocketAddr,
    pub(super) is_answered: bool,
    pub(super) is_masqueraded: bool,
}

#[derive(Debug, Default)]
struct Tuple {
    source: Option<IpAddr>,
    destination: Option<IpAddr>,
    protocol: u8,
    source_port: u16,
    destination_port: u16,
}

/// Runs `work` with the connection tracking table of a namespace.
pub(super) fn inside<T: Send>(
    namespace: &File,
    work: impl FnOnce(&mut Connections) -> Result<T, RequestError> + Send,
) -> Result<T, RequestError> {
    netns::inside(namespace, || Ok(work(&mut Connections::open()?)))?
}

/// Deletes the UDP flows of a namespace that `is_stale` selects. `is_stale` gets the source, the destination, and the
/// port from which the flow is answered.
pub(super) fn delete_udp(
    namespace: &File,
    is_stale: impl Fn(IpAddr, SocketAddr, u16) -> bool + Send,
) -> Result<(), RequestError> {
    const UDP: u8 = 17;
    inside(namespace, move |connections| {
        let stale = connections.list(&Selection::of_protocol(UDP, None), |it| {
            let flow = it.flow().filter(|it| it.protocol == UDP);
            flow.is_some_and(|it| is_stale(it.source, it.destination, it.answered_by.port()))
        })?;
        connections.remove(&stale)
    })
}

/// Deletes the flows of the calling thread's namespace that `is_stale` selects. The `selections` must cover all stale
/// flows, because other flows may not be examined.
pub(super) fn delete_on_host(
    selections: &[Selection],
    mut is_stale: impl FnMut(&Flow) -> bool,
) -> Result<(), RequestError> {
    let mut connections = Connections::open()?;
    let mut stale = Vec::new();
    let listed = connections.dump(selections, |payload| {
        let found = Connection::parse(payload);
        stale.extend(found.filter(|it| it.flow().is_some_and(|flow| is_stale(&flow))));
    });
    match listed {
        // The kernel lacks the netlink interface of conntrack. The flows then expire when their clients stop sending.
        Err(error) if error.is(Errno::INVAL) => Ok(()),
        listed => listed.and_then(|()| connections.remove(&stale)),
    }
}

impl Connections {
    /// Opens the table of the calling thread's namespace.
    fn open() -> io::Result<Self> {
        let socket = netlink_sys::Socket::new(NETLINK_NETFILTER)?;
        socket.connect(&netlink_sys::SocketAddr::new(0, 0))?;
        enlarge(&socket)?;
        Ok(Self {
            socket,
            sequence: 0,
        })
    }

    /// Counts open connections by frontend and target.
    pub(super) fn count(&mut self) -> Result<BTreeMap<(Frontend, Target), u64>, RequestError> {
        let mut counts = BTreeMap::new();
        self.dump(&[Selection::All], |payload| {
            let open = Connection::parse(payload).filter(|it| it.is_open);
            for path in open.iter().flat_map(Connection::paths) {
                *counts.entry(path).or_default() += 1;
            }
        })?;
        Ok(counts)
    }

    /// Lists the open connections for whose frontends and targets `is_wanted` returns true. `None` selects all
    /// protocols.
    pub(super) fn flows(
        &mut self,
        protocol: Option<Protocol>,
        is_wanted: impl Fn(&[(Frontend, Target)]) -> bool,
    ) -> Result<Vec<Flow>, RequestError> {
        let mut flows = Vec::new();
        self.dump(&[Selection::All], |payload| {
            let mut attributes = Attributes(payload.get(4..).unwrap_or_default());
            // Most entries are UDP, which has no `CTA_PROTOINFO`. Skip these without parsing if only TCP is wanted.
            if protocol != Some(Protocol::Tcp) || attributes.any(|it| it.0 == CTA_PROTOINFO) {
                let found =
                    Connection::parse(payload).filter(|it| it.is_open && is_wanted(&it.paths()));
                flows.extend(
                    found
                        .and_then(|it| it.flow())
                        .filter(|it| protocol.is_none_or(|own| own.number() == it.protocol)),
                );
            }
        })?;
        Ok(flows)
    }

    /// Deletes all connections between the given frontends and targets.
    ///
    /// `opened` are the frontends that had no target until now. Their connections that were not forwarded to any target
    /// are deleted too, because a client that keeps sending would keep such an entry alive, and never reach a target.
    pub(super) fn delete_paths(
        &mut self,
        paths: &[(Frontend, Target)],
        opened: &BTreeSet<Frontend>,
    ) -> Result<(), RequestError> {
        let paths: BTreeSet<&(Frontend, Target)> = paths.iter().collect();
        let stale = self.list(&[Selection::All], |connection| {
            let is_refused = connection.original.destination == connection.reply.source;
            let is_stale = |path: &(Frontend, Target)| {
                paths.contains(path) || is_refused && opened.contains(&path.0)
            };
            connection.paths().iter().any(is_stale)
        })?;
        self.remove(&stale)
    }

    fn list(
        &mut self,
        selections: &[Selection],
        is_wanted: impl Fn(&Connection) -> bool,
    ) -> Result<Vec<Connection>, RequestError> {
        let mut all = Vec::new();
        self.dump(selections, |payload| {
            all.extend(Connection::parse(payload).filter(&is_wanted));
        })?;
        Ok(all)
    }

    /// Passes at least the connections of the `selections` to `each`. A connection that matches several selections may
    /// be passed several times.
    fn dump(
        &mut self,
        selections: &[Selection],
        mut each: impl FnMut(&[u8]),
    ) -> Result<(), RequestError> {
        for selection in selection::cheapest(selections, selection::count()) {
            let (family, filter) = selection.encode();
            let request = self.request(GET, NLM_F_DUMP, family, &filter)?;
            self.socket.send(&request, 0)?;
            self.receive(|kind, payload| {
                if kind == NEW {
                    each(payload);
                }
            })?;
        }
        Ok(())
    }

    /// Deletes connections. A busy name server has hundreds of thousands of them, so only the last request of each
    /// batch asks for an acknowledgement.
    fn remove(&mut self, connections: &[Connection]) -> Result<(), RequestError> {
        for batch in connections.chunks(BATCH) {
            let mut requests = Vec::new();
            for (at, it) in batch.iter().enumerate() {
                let flags = if at + 1 == batch.len() { NLM_F_ACK } else { 0 };
                requests.extend(self.request(DELETE, flags, it.family, &it.delete_attributes)?);
            }
            self.socket.send(&requests, 0)?;
            match self.receive(|_, _| ()) {
                // The connection has ended in the meantime.
                Err(error) if error.is(Errno::NOENT) => {}
                outcome => outcome?,
            }
        }
        Ok(())
    }

    fn request(
        &mut self,
        kind: u16,
        flags: u16,
        family: u8,
        rest: &[u8],
    ) -> Result<Vec<u8>, RequestError> {
        self.sequence = self.sequence.wrapping_add(1);
        let length =
            u32::try_from(20 + rest.len()).map_err(|_| RequestError::custom("too long"))?;
        let mut message = length.to_ne_bytes().to_vec();
        message.extend(kind.to_ne_bytes());
        message.extend((flags | NLM_F_REQUEST).to_ne_bytes());
        message.extend(self.sequence.to_ne_bytes());
        message.extend([0; 4]);
        // `struct nfgenmsg`: family, version 0, resource 0.
        message.extend([family, 0, 0, 0]);
        message.extend(rest);
        Ok(message)
    }

    /// Passes messages to `handle` until the end of a dump or an answer.
    fn receive(&mut self, mut handle: impl FnMut(u16, &[u8])) -> Result<(), RequestError> {
        let mut buffer = vec![0; RECEIVE_BYTES];
        loop {
            let received = receive_into(&self.socket, &mut buffer)?;
            for frame in Frames(&buffer[..received]) {
                if frame.sequence != self.sequence {
                    continue;
                }
                match frame.kind {
                    NLMSG_DONE | NLMSG_ERROR => {
                        return parse_error(frame.payload).map_or(Ok(()), Err);
                    }
                    kind => handle(kind, frame.payload),
                }
            }
        }
    }
}

impl Connection {
    fn parse(payload: &[u8]) -> Option<Self> {
        let family = *payload.first()?;
        let mut connection = Self {
            family,
            is_open: true,
            ..Self::default()
        };
        for (kind, value) in Attributes(payload.get(4..)?) {
            match kind {
                CTA_TUPLE_ORIG => {
                    connection.original = Tuple::parse(value);
                    push_attribute(&mut connection.delete_attributes, kind | NESTED, value);
                }
                CTA_TUPLE_REPLY => connection.reply = Tuple::parse(value),
                CTA_ID | CTA_ZONE => push_attribute(&mut connection.delete_attributes, kind, value),
                CTA_STATUS => {
                    connection.is_answered =
                        value.last().is_some_and(|bits| bits & SEEN_REPLY != 0);
                }
                CTA_PROTOINFO => connection.is_open = is_open(value),
                _ => {}
            }
        }
        Some(connection)
    }

    fn flow(&self) -> Option<Flow> {
        let original = &self.original;
        let reply = &self.reply;
        Some(Flow {
            protocol: original.protocol,
            source: original.source?,
            source_port: original.source_port,
            destination: (original.destination?, original.destination_port).into(),
            answered_by: (reply.source?, reply.source_port).into(),
            is_answered: self.is_answered,
            is_masqueraded: reply.destination != original.source,
        })
    }

    /// Returns the frontend and target that the connection may belong to. The caller checks that they exist.
    fn paths(&self) -> Vec<(Frontend, Target)> {
        let (Some(to), Some(by)) = (self.original.destination, self.reply.source) else {
            return Vec::new();
        };
        if UplinkNumber::of_inner(to).is_none() {
            return vec![(Frontend::Address(to), Target { ip: by, port: 0 })];
        }
        let protocol = Protocol::from_number(self.original.protocol);
        let published = protocol.map(|protocol| Published {
            is_v6: to.is_ipv6(),
            protocol,
            port: self.original.destination_port,
        });
        let target = Target {
            ip: by,
            port: self.reply.source_port,
        };
        let path = published.map(|published| (Frontend::Published(published), target));
        path.into_iter().collect()
    }
}

impl Tuple {
    fn parse(value: &[u8]) -> Self {
        let mut tuple = Self::default();
        for (kind, value) in Attributes(value) {
            for (part, value) in Attributes(value) {
                match (kind, part) {
                    (CTA_TUPLE_IP, part) if CTA_IP_SRC.contains(&part) => {
                        tuple.source = parse_ip(value);
                    }
                    (CTA_TUPLE_IP, part) if CTA_IP_DST.contains(&part) => {
                        tuple.destination = parse_ip(value);
                    }
                    (CTA_TUPLE_PROTO, CTA_PROTO_NUM) => {
                        tuple.protocol = value.first().copied().unwrap_or_default();
                    }
                    (CTA_TUPLE_PROTO, CTA_PROTO_SRC_PORT) => tuple.source_port = port(value),
                    (CTA_TUPLE_PROTO, CTA_PROTO_DST_PORT) => tuple.destination_port = port(value),
                    _ => {}
                }
            }
        }
        tuple
    }
}

fn port(value: &[u8]) -> u16 {
    value.first_chunk().copied().map_or(0, u16::from_be_bytes)
}

/// Returns true if the protocol state is that of an open connection. Protocols other than TCP always count as open.
fn is_open(value: &[u8]) -> bool {
    let tcp = find_attribute(value, CTA_PROTOINFO_TCP);
    let state = tcp.and_then(|tcp| find_attribute(tcp, CTA_PROTOINFO_TCP_STATE));
    state.is_none_or(|state| state.first().is_some_and(|state| OPEN.contains(state)))
}
