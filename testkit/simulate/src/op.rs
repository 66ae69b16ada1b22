//! Operations on a simulated cluster, and their text form.
//!
//! A scenario is a list of lines with one [`Op`] each. A prefix such as `[12.5]` sets the time in seconds. The history of a
//! failed run is a scenario, too, so it can be pasted into a test.

use std::fmt;
use std::str::FromStr;

use crate::sim::Disk;

/// One operation. Nodes, networks and keys are numbers.
#[derive(Clone, Debug, PartialEq)]
pub enum Op {
    /// `n3 create net0 k1 17`: the last number is the value, unique in a scenario.
    Create(EntryRef, u64),
    /// `n3 update net0 k1 18`
    Update(EntryRef, u64),
    /// `n3 delete net0 k1`
    Delete(EntryRef),
    /// `n3 store net0 k1 19`: creates or replaces an entry of a stored, cluster-owned table.
    Store(EntryRef, u64),
    /// `n3 erase net0 k1`: deletes such an entry.
    Erase(EntryRef),
    /// `n3 claim net0 k1 17`: creates its entry below a key if all nodes accept that. One node can have a claim to a key.
    Claim(EntryRef, u64),
    /// `n3 release net0 k1`: deletes its claim.
    Release(EntryRef),
    /// `n3 attach net0`
    Attach(usize, usize),
    /// `n3 detach net0`
    Detach(usize, usize),
    /// `n3 leave`: leaves the cluster.
    Leave(usize),
    /// `n3 join n0`
    Join(usize, usize),
    /// `n3 crash kept`, `stale` or `lost`: the state of its disk after the crash.
    Crash(usize, Disk),
    /// `n3 stop`: stops in good order.
    Stop(usize),
    /// `n3 clock 600`: sets its wall clock back by that many seconds, from its next start on.
    SetBack(usize, u64),
    /// `n3 start`: starts with the state on its disk.
    Start(usize),
    /// `n3 host stops`: after a crash the host stops, too. The next start of the node starts it again.
    StopHost(usize),
    /// `n3 pause`: stops the node, but not its clock.
    Pause(usize),
    /// `n3 suspend`: stops the node and its clock.
    Suspend(usize),
    /// `n3 resume`
    Resume(usize),
    /// `n3 rate 950`: sets the rate of its clock, in thousandths.
    Rate(usize, u32),
    /// `block n1 n2`: blocks the direction from the first to the second.
    Block(usize, usize),
    /// `clog n1 n2 50`: raises the delay by that many milliseconds with each message.
    Clog(usize, usize, u64),
    /// `split n0 n1 n2`: separates these from all other nodes, in both directions.
    Split(Vec<usize>),
    /// `heal`: opens all links and cancels pending resets of connections.
    Heal,
    /// `weather 10 5 1 20`: percentage of lost, duplicated and corrupted datagrams, and the longest delay in milliseconds.
    Weather(u32, u32, u32, u64),
    /// `digests 50`: percentage of digests that are lost from now on.
    Digests(u32),
    /// `n3 cut 5`: resets its connections after that many more frames sent.
    Cut(usize, u32),
    /// `n3 burst net0 2000`: writes that many keys to a separate table at once.
    Burst(usize, usize, usize),
    /// `replay 77`: sends an earlier datagram again; the number selects it.
    Replay(u64),
    /// `n3 forged 77`: delivers a datagram that no node sent; the number selects it.
    Forge(usize, u64),
    /// `n3 poisoned net0 41`: delivers a record of an unknown node with a time 2^41 ahead; from 63 on with the highest
    /// possible time.
    Poison(usize, usize, u32),
    /// `n3 attacked 77`: receives messages of a hostile member; the number selects them.
    Attack(usize, u64),
    /// `run 2500`: advances the time by that many milliseconds.
    Run(u64),
}

/// An entry on a node.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct EntryRef {
    /// The node that writes or holds the entry.
    pub node: usize,
    /// Number of the network.
    pub network: usize,
    /// Number of the key.
    pub key: usize,
}

impl fmt::Display for EntryRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "net{} k{}", self.network, self.key)
    }
}

fn disk_word(disk: Disk) -> &'static str {
    match disk {
        Disk::Kept => "kept",
        Disk::Stale => "stale",
        Disk::Lost => "lost",
    }
}

impl fmt::Display for Op {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Create(entry, value) => write!(f, "n{} create {entry} {value}", entry.node),
            Self::Update(entry, value) => write!(f, "n{} update {entry} {value}", entry.node),
            Self::Delete(entry) => write!(f, "n{} delete {entry}", entry.node),
            Self::Store(entry, value) => write!(f, "n{} store {entry} {value}", entry.node),
            Self::Erase(entry) => write!(f, "n{} erase {entry}", entry.node),
            Self::Claim(entry, value) => write!(f, "n{} claim {entry} {value}", entry.node),
            Self::Release(entry) => write!(f, "n{} release {entry}", entry.node),
            Self::Attach(node, network) => write!(f, "n{node} attach net{network}"),
            Self::Detach(node, network) => write!(f, "n{node} detach net{network}"),
            Self::Leave(node) => write!(f, "n{node} leave"),
            Self::Join(node, through) => write!(f, "n{node} join n{through}"),
            Self::Crash(node, disk) => write!(f, "n{node} crash {}", disk_word(*disk)),
            Self::Stop(node) => write!(f, "n{node} stop"),
            Self::SetBack(node, seconds) => write!(f, "n{node} clock {seconds}"),
            Self::Start(node) => write!(f, "n{node} start"),
            Self::StopHost(node) => write!(f, "n{node} host stops"),
            Self::Pause(node) => write!(f, "n{node} pause"),
            Self::Suspend(node) => write!(f, "n{node} suspend"),
            Self::Resume(node) => write!(f, "n{node} resume"),
            Self::Rate(node, rate) => write!(f, "n{node} rate {rate}"),
            Self::Block(from, to) => write!(f, "block n{from} n{to}"),
            Self::Clog(from, to, growth) => write!(f, "clog n{from} n{to} {growth}"),
            Self::Split(nodes) => {
                f.write_str("split")?;
                nodes.iter().try_for_each(|node| write!(f, " n{node}"))
            }
            Self::Heal => f.write_str("heal"),
            Self::Weather(lost, doubled, changed, delay) => {
                write!(f, "weather {lost} {doubled} {changed} {delay}")
            }
            Self::Digests(lost) => write!(f, "digests {lost}"),
            Self::Cut(node, frames) => write!(f, "n{node} cut {frames}"),
            Self::Burst(node, network, keys) => write!(f, "n{node} burst net{network} {keys}"),
            Self::Replay(seed) => write!(f, "replay {seed}"),
            Self::Forge(node, seed) => write!(f, "n{node} forged {seed}"),
            Self::Poison(node, network, power) => {
                write!(f, "n{node} poisoned net{network} {power}")
            }
            Self::Attack(node, seed) => write!(f, "n{node} attacked {seed}"),
            Self::Run(millis) => write!(f, "run {millis}"),
        }
    }
}

fn number<T: FromStr>(word: &str, prefix: &str) -> Option<T> {
    word.strip_prefix(prefix)?.parse().ok()
}

fn node(word: &str) -> Option<usize> {
    number(word, "n")
}

fn network(word: &str) -> Option<usize> {
    number(word, "net")
}

fn entry(node: usize, net: &str, key: &str) -> Option<EntryRef> {
    Some(EntryRef {
        node,
        network: network(net)?,
        key: number(key, "k")?,
    })
}

impl FromStr for Op {
    type Err = String;

    fn from_str(line: &str) -> Result<Self, String> {
        let words: Vec<&str> = line.split_whitespace().collect();
        let parsed = match words.first().and_then(|word| node(word)) {
            Some(node) => node_op(node, &words[1..]),
            None => cluster_op(&words),
        };
        parsed.ok_or_else(|| format!("invalid operation {line:?}"))
    }
}

fn node_op(me: usize, words: &[&str]) -> Option<Op> {
    Some(match *words {
        ["create", net, key, value] => Op::Create(entry(me, net, key)?, number(value, "")?),
        ["update", net, key, value] => Op::Update(entry(me, net, key)?, number(value, "")?),
        ["delete", net, key] => Op::Delete(entry(me, net, key)?),
        ["store", net, key, value] => Op::Store(entry(me, net, key)?, number(value, "")?),
        ["erase", net, key] => Op::Erase(entry(me, net, key)?),
        ["claim", net, key, value] => Op::Claim(entry(me, net, key)?, number(value, "")?),
        ["release", net, key] => Op::Release(entry(me, net, key)?),
        ["attach", net] => Op::Attach(me, network(net)?),
        ["detach", net] => Op::Detach(me, network(net)?),
        ["leave"] => Op::Leave(me),
        ["join", through] => Op::Join(me, node(through)?),
        ["crash", "kept"] => Op::Crash(me, Disk::Kept),
        ["crash", "stale"] => Op::Crash(me, Disk::Stale),
        ["crash", "lost"] => Op::Crash(me, Disk::Lost),
        ["stop"] => Op::Stop(me),
        ["clock", seconds] => Op::SetBack(me, number(seconds, "")?),
        ["start"] => Op::Start(me),
        ["host", "stops"] => Op::StopHost(me),
        ["pause"] => Op::Pause(me),
        ["suspend"] => Op::Suspend(me),
        ["resume"] => Op::Resume(me),
        ["rate", rate] => Op::Rate(me, number(rate, "")?),
        ["cut", frames] => Op::Cut(me, number(frames, "")?),
        ["burst", net, keys] => Op::Burst(me, network(net)?, number(keys, "")?),
        ["forged", seed] => Op::Forge(me, number(seed, "")?),
        ["attacked", seed] => Op::Attack(me, number(seed, "")?),
        ["poisoned", net, power] => Op::Poison(me, network(net)?, number(power, "")?),
        _ => return None,
    })
}

fn cluster_op(words: &[&str]) -> Option<Op> {
    Some(match *words {
        ["block", from, to] => Op::Block(node(from)?, node(to)?),
        ["clog", from, to, growth] => Op::Clog(node(from)?, node(to)?, number(growth, "")?),
        ["split", ref nodes @ ..] => {
            Op::Split(nodes.iter().map(|word| node(word)).collect::<Option<_>>()?)
        }
        ["heal"] => Op::Heal,
        ["weather", lost, doubled, changed, delay] => Op::Weather(
            number(lost, "")?,
            number(doubled, "")?,
            number(changed, "")?,
            number(delay, "")?,
        ),
        ["digests", lost] => Op::Digests(number(lost, "")?),
        ["replay", seed] => Op::Replay(number(seed, "")?),
        ["run", millis] => Op::Run(number(millis, "")?),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operations_round_trip_through_text() {
        let scenario = "n3 create net0 k1 17\nn3 delete net0 k1\nn1 store net0 k2 18\nn1 erase net0 k2\nn3 claim net0 k1 19\n\
                      n3 release net0 k1\nn0 crash stale\nsplit n1 n2\n\
                     weather 10 0 1 20\nn1 poisoned net0 41\nblock n1 n2\n\
                     digests 50\nn1 stop\nn1 clock 600\nn1 cut 3\nn2 burst net1 2000\nn1 attacked 7\nn1 host stops\nrun 2500";
        for line in scenario.lines() {
            assert_eq!(line.parse::<Op>().unwrap().to_string(), line);
        }
        assert!("n1 crash badly".parse::<Op>().is_err());
    }
}
