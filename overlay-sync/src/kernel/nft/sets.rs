//! Changes and searches sets without the program. It would read all their elements, and a block list has a hundred thousand.

use std::collections::BTreeMap;
use std::net::IpAddr;

use netlink_packet_core::NLM_F_CREATE;
use rustix::io::Errno;

use super::generation;
use super::netlink::{
    self, DATA, DELETE_ELEMENTS, ELEMENTS, GET_ELEMENTS, HEADER, INET, KEY, MAP, NEW_ELEMENTS,
    TABLE, VALUE, part, request, text,
};
use super::table::set_for;
use crate::kernel::sys::socket::{Attributes, NESTED, Raw, RequestError, Socket, push_attribute};

/// Attribute of an element in a list (`NFTA_LIST_ELEM`).
const LIST_ELEMENT: u16 = 1;

/// A named set or map in the calling thread's namespace.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(in crate::kernel) struct Set {
    pub(in crate::kernel) family: u8,
    pub(in crate::kernel) table: String,
    pub(in crate::kernel) name: String,
}

impl Set {
    /// Returns the set whose elements have changed, if a message of the kernel is about that.
    pub(in crate::kernel) fn of_change(kind: u16, payload: &[u8]) -> Option<Self> {
        let attributes = payload.get(HEADER..).filter(|_| is_about_elements(kind))?;
        Some(Self {
            family: *payload.first()?,
            table: text(attributes, TABLE)?,
            name: text(attributes, MAP)?,
        })
    }

    /// Returns true if it has more elements than `limit`. It reads few more than these. A range counts twice.
    pub(in crate::kernel) fn exceeds(&self, limit: usize) -> Result<bool, RequestError> {
        let mut count = 0;
        let read = Socket::open_netfilter()?.dump_until(self.request(GET_ELEMENTS), |answer| {
            let listed = answer.get(HEADER..).and_then(|it| part(it, ELEMENTS));
            count += Attributes(listed.unwrap_or_default()).count();
            count > limit
        });
        match read {
            Err(error) if !error.is(Errno::NOENT) => Err(error),
            Ok(()) | Err(_) => Ok(count > limit),
        }
    }

    /// Same as `nft get element`. It fails if the keys of the set are no such addresses.
    pub(in crate::kernel) fn contains(
        &self,
        socket: &mut Socket,
        ip: IpAddr,
    ) -> Result<bool, RequestError> {
        match socket.get(self.request_with(GET_ELEMENTS, ip, None), |_, _| Some(())) {
            Err(error) if error.is(Errno::NOENT) => Ok(false),
            found => Ok(found?.is_some()),
        }
    }

    fn request(&self, kind: u16) -> Raw {
        let names = [(TABLE, self.table.as_str()), (MAP, self.name.as_str())];
        request(kind, self.family, &names)
    }

    fn request_with(&self, kind: u16, key: IpAddr, value: Option<IpAddr>) -> Raw {
        let (mut element, mut nested) = (Vec::new(), Vec::new());
        for (kind, ip) in [(KEY, key)].into_iter().chain(value.map(|it| (DATA, it))) {
            let mut data = Vec::new();
            match ip {
                IpAddr::V4(ip) => push_attribute(&mut data, VALUE, &ip.octets()),
                IpAddr::V6(ip) => push_attribute(&mut data, VALUE, &ip.octets()),
            }
            push_attribute(&mut element, kind | NESTED, &data);
        }
        push_attribute(&mut nested, LIST_ELEMENT | NESTED, &element);
        let mut request = self.request(kind);
        push_attribute(&mut request.1, ELEMENTS | NESTED, &nested);
        request
    }
}

/// Returns true for the type of a message that adds elements or deletes some.
pub(in crate::kernel) fn is_about_elements(kind: u16) -> bool {
    [NEW_ELEMENTS, DELETE_ELEMENTS].contains(&kind)
}

/// Deletes and adds addresses of the sets `NAME4` and `NAME6` in one transaction. There must be a change.
pub(in crate::kernel) fn change_addresses<'a>(
    (table, name): (&str, &str),
    deleted: impl Iterator<Item = &'a IpAddr>,
    added: impl Iterator<Item = &'a IpAddr>,
) -> Result<(), RequestError> {
    let request = |kind, ip: &IpAddr| {
        let set = Set {
            family: INET,
            table: table.to_owned(),
            name: set_for(name, *ip),
        };
        set.request_with(kind, *ip, None)
    };
    let deleted = deleted.map(|ip| (request(DELETE_ELEMENTS, ip), 0));
    let added = added.map(|ip| (request(NEW_ELEMENTS, ip), NLM_F_CREATE));
    generation::transact(|| netlink::transact(deleted.chain(added)))
}

/// Elements of maps from addresses to addresses, by the name of the map and the key.
pub(in crate::kernel) type AddressMaps = BTreeMap<(&'static str, IpAddr), IpAddr>;

/// Turns the `held` elements into the `wanted` ones in one transaction. They must differ.
pub(in crate::kernel) fn change_maps(
    table: &str,
    held: &AddressMaps,
    wanted: &AddressMaps,
) -> Result<(), RequestError> {
    let request = |kind, (name, key): (&str, IpAddr), value| {
        let map = Set {
            family: INET,
            table: table.to_owned(),
            name: name.to_owned(),
        };
        map.request_with(kind, key, value)
    };
    let deleted = held
        .iter()
        .filter(|(key, it)| wanted.get(*key) != Some(*it));
    let deleted = deleted.map(|(key, _)| (request(DELETE_ELEMENTS, *key, None), 0));
    let added = wanted
        .iter()
        .filter(|(key, it)| held.get(*key) != Some(*it));
    let added = added.map(|(key, it)| (request(NEW_ELEMENTS, *key, Some(*it)), NLM_F_CREATE));
    generation::transact(|| netlink::transact(deleted.chain(added)))
}
