//! Selects targets with nftables, for kernels without IPVS.
//!
//! The module `table` has the rules. The rules apply to the first packet of a connection; connection tracking handles
//! the later packets. A target that is removed from the rules therefore keeps its connections, so the connections to a
//! removed endpoint must be deleted explicitly.
//!
//! All changes of a call are one transaction. A packet that arrives during the commit may miss the first base chain,
//! and then gets its target in the [second base chain](crate::kernel::nft::table::nat_chains). The table is read again
//! only after another program has changed rules.

mod read;
mod table;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;

pub(super) use self::table::SEED;
use self::table::{SLOTS_MAX, ServicesTable, TABLE};
use super::{Place, TargetSelector};
use crate::kernel::conntrack::{self, Connections};
use crate::kernel::nft;
use crate::kernel::nft::generation::ReadAt;
use crate::kernel::sys::netns::{self, NamespaceId};
use crate::kernel::sys::socket::RequestError;
use crate::service::plan::ServiceOp;
use crate::service::{Forwarding, Frontend, Scheduler, Target, VirtualService};

/// Selects targets with nftables.
#[derive(Debug, Default)]
pub(super) struct Nftables {
    /// Cached table of each namespace. The cache includes our own changes since the last read.
    tables: BTreeMap<NamespaceId, (ServicesTable, ReadAt)>,
}

impl Nftables {
    /// Checks that nftables can be used in a namespace.
    pub(super) fn check_support(namespace: Option<&File>) -> Result<(), RequestError> {
        match nft::unavailable_reason(namespace) {
            Some(reason) => Err(RequestError::custom(&reason)),
            None => Ok(()),
        }
    }
}

impl TargetSelector for Nftables {
    fn name(&self) -> &'static str {
        "nftables"
    }

    fn table(&self) -> &'static str {
        TABLE
    }

    fn supports_zero_weight(&self) -> bool {
        false
    }

    fn unsupported_reason(&self, service: &VirtualService) -> Option<&'static str> {
        match (service.scheduler, service.forwarding) {
            (Scheduler::LeastConnections, _) => {
                Some("the scheduler lc requires IPVS: nftables does not count connections")
            }
            (_, Forwarding::Direct) => {
                Some("direct routing requires IPVS: nftables translates addresses")
            }
            (_, Forwarding::Nat) => {
                let slots: u64 = service.targets.values().map(|it| u64::from(*it)).sum();
                (slots > SLOTS_MAX).then_some(
                    "with nftables, the weights of a service must not exceed 65536 in sum",
                )
            }
        }
    }

    fn read(
        &mut self,
        (namespace, _): Place<'_>,
    ) -> Result<BTreeMap<Frontend, (u32, VirtualService)>, RequestError> {
        let known = self.take_table(namespace)?;
        let found = known.0.services();
        self.tables.insert(netns::id_of(namespace)?, known);
        Ok(found)
    }

    fn apply(
        &mut self,
        (namespace, _): Place<'_>,
        script: &str,
        ops: &[ServiceOp],
    ) -> Result<Vec<(usize, RequestError)>, RequestError> {
        match self.transact(namespace, script, ops) {
            Ok(()) => return Ok(Vec::new()),
            Err(error) if ops.is_empty() => return Err(error),
            Err(_) => {}
        }
        // The transaction failed as a whole. Apply the operations one by one, so that the valid ones succeed.
        nft::apply(Some(namespace), script)?;
        let each = ops.iter().enumerate().filter_map(|(at, op)| {
            let op = std::slice::from_ref(op);
            Some((at, self.transact(namespace, "", op).err()?))
        });
        Ok(each.collect())
    }

    fn connections(
        &mut self,
        (namespace, _): Place<'_>,
    ) -> Result<BTreeMap<(Frontend, Target), u64>, RequestError> {
        conntrack::inside(namespace, Connections::count)
    }

    fn clear(&mut self, namespace: &File) -> Result<(), RequestError> {
        self.tables.remove(&netns::id_of(namespace)?);
        Ok(())
    }
}

impl Nftables {
    /// Takes the table of a namespace out of the cache, or reads the table from the kernel if the cache is stale.
    fn take_table(&mut self, namespace: &File) -> Result<(ServicesTable, ReadAt), RequestError> {
        if let Some((table, mut read_at)) = self.tables.remove(&netns::id_of(namespace)?)
            && read_at.is_current(namespace)?
        {
            return Ok((table, read_at));
        }
        let read_at = ReadAt::now(namespace)?;
        Ok((netns::inside(namespace, || Ok(read::table()))??, read_at))
    }

    /// Applies a script and operations in one transaction.
    fn transact(
        &mut self,
        namespace: &File,
        script: &str,
        ops: &[ServiceOp],
    ) -> Result<(), RequestError> {
        let (mut table, read_at) = self.take_table(namespace)?;
        let mut ended = Vec::new();
        let mut opened = BTreeSet::new();
        for op in ops {
            if let ServiceOp::EndConnections(frontend, target) = op {
                ended.push((*frontend, *target));
            } else if let ServiceOp::Set(frontend, _) = op
                && !table.has_targets(frontend)
            {
                opened.insert(*frontend);
            }
        }
        let changes = table.apply(ops);
        opened.retain(|frontend| table.has_targets(frontend));
        nft::apply(Some(namespace), &format!("{script}{changes}"))?;
        self.tables
            .insert(netns::id_of(namespace)?, (table, read_at));
        if ended.is_empty() && opened.is_empty() {
            return Ok(());
        }
        conntrack::inside(namespace, |it| it.delete_paths(&ended, &opened))
    }
}
