//! The connections of a server that several clients share. No client can keep another one out.

use std::collections::BTreeMap;

use tokio::task::{AbortHandle, JoinSet};

/// Connections with their tasks, which end when this is dropped.
#[derive(Debug)]
pub struct Connections<C> {
    tasks: JoinSet<()>,
    /// The oldest is first.
    open: Vec<(C, AbortHandle)>,
    limit: usize,
}

impl<C: Ord> Connections<C> {
    /// Creates room for some connections.
    #[must_use]
    pub fn new(limit: usize) -> Self {
        Self {
            tasks: JoinSet::new(),
            open: Vec::new(),
            limit,
        }
    }

    /// Returns true if none is open.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    /// Returns true if the next connection replaces another one.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.open.len() >= self.limit
    }

    /// Serves a connection. Beyond the limit, the client with the most connections loses its oldest one.
    pub fn serve(&mut self, client: C, task: impl Future<Output = ()> + Send + 'static) {
        self.open.retain(|(_, task)| !task.is_finished());
        self.open.push((client, self.tasks.spawn(task)));
        if self.open.len() > self.limit {
            let mut counts = BTreeMap::<&C, usize>::new();
            self.open
                .iter()
                .for_each(|(client, _)| *counts.entry(client).or_default() += 1);
            let most = counts.values().max();
            let oldest = self
                .open
                .iter()
                .position(|(client, _)| counts.get(client) == most);
            self.open
                .remove(oldest.expect("a client has the most"))
                .1
                .abort();
        }
    }

    /// Waits until one has ended. Returns `None` at once if there is none.
    pub async fn ended(&mut self) -> Option<()> {
        // An error concerns only its client.
        drop(self.tasks.join_next().await?);
        self.open.retain(|(_, task)| !task.is_finished());
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn client_with_the_most_connections_loses_one() {
        let mut connections = Connections::new(4);
        for client in "abbbbbbcd".chars() {
            connections.serve(client, std::future::pending());
        }
        assert_eq!(
            String::from_iter(connections.open.iter().map(|it| it.0)),
            "abcd"
        );
        for _ in 0..5 {
            connections.ended().await.unwrap();
        }
        assert_eq!(connections.tasks.len(), 4);
    }
}
