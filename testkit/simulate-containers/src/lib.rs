//! Simulated hosts with networks, services and containers.
//!
//! Each seed runs the agents' part of `libnetwork` on the nodes of a [`Cluster`](networkdb::test::Cluster), with random calls of
//! operators and some kinds of faults. The same seed gives the same run. After every 40 operations all faults end, and the hosts
//! have to agree. The invariants:
//!
//! | | |
//! |---|---|
//! | A1 | A definition that was created and not removed exists on all hosts, while one disk that had it survives. |
//! | A2 | A removed definition does not return, unless a host was attached to the network. |
//! | A3 | A network with endpoints is defined, and all hosts have the same definitions. Networks exclude each other only after a partition. |
//! | B1 | Without a partition, two running containers never have the same address, whatever agents and hosts do. |
//! | B2 | After a partition, each running container has an address of its own on all hosts, or its host has reported that it lost it. |
//! | B3 | When all containers are deleted and the failed hosts have expired, no lease is left. |
//! | B4 | A host gets an address in time, however many others fail. |
//! | B5 | No container gets the gateway or an auxiliary address. Automatic addresses are in the range of the network. |
//! | B6 | Without a partition, no container has the VIP of a service. After one, a service that shares its VIP moves if an address is free. |
//!
//! An address can be given out twice, and a definition can get a rival, if no running agent knows it for a moment: all that
//! knew it have failed or are paused. The same holds after a disk was replaced by an old copy. Such cases are treated like a
//! partition. What both sides of a partition change may have either result. A command may lose against a concurrent one if all
//! hosts report that.

mod addresses;
mod agent;
mod check;
mod definitions;
mod engines;
pub mod fuzz;
mod swarm;
#[cfg(test)]
mod work;
mod world;
mod years;

use networkdb::internal::Rule;
use tokio::runtime::Builder;

use self::swarm::Swarm;
use self::world::World;

pub use self::engines::{run_engines, run_programs, run_reuse};
pub use self::swarm::Fault;
pub use self::world::Failure;
pub use self::years::{run_autoscaling, run_years};

/// Runs a seed with some of the `allowed` faults, and describes it. Without a number of `hosts`, it has a few. The nodes do not follow the `disabled` rules.
pub fn run(
    seed: u64,
    hosts: Option<usize>,
    steps: usize,
    allowed: &[Fault],
    disabled: &[Rule],
) -> Result<String, Failure> {
    let runtime = Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build();
    let runtime = runtime.expect("the system has room for a runtime");
    runtime.block_on(async {
        let mut swarm = Swarm::new(seed, allowed);
        let hosts = hosts.unwrap_or(swarm.hosts());
        let mut world = World::new(seed, hosts, disabled).await?;
        swarm.run(&mut world, steps).await?;
        let faults: Vec<String> = swarm.faults.iter().map(ToString::to_string).collect();
        let (lines, faults) = (world.history.len(), faults.join(","));
        Ok(format!("{hosts} hosts, {lines} events, faults {faults}"))
    })
}
