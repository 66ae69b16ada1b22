//! Limits the connections of a server that several clients share, so that no client can lock the others out.

use std::collections::BTreeMap;

use tokio::task::{AbortHandle, JoinSet};

/// The open connections with their tasks. Dropping this value aborts the tasks.
#[derive(Debug)]
pub struct Connections<C> {
    tasks: JoinSet<()>,
    /// The client and the task of each connection, the oldest first.
    open: Vec<(C, AbortHandle)>,
    limit: usize,
}

impl<C: Ord> Connections<C> {
    /// Creates an empty set that holds at most `limit` connections.
    #[must_use]
    pub fn new(limit: usize) -> Self {
        Self {
            tasks: JoinSet::new(),
            open: Vec::new(),
            limit,
        }
    }

    /// Returns true if no connection is open.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    /// Returns true if the next connection replaces another one.
    #[must_use]
    pub(crate) fn is_full(&self) -> bool {
        self.open.len() >= self.limit
    }

    /// Serves a connection. If that exceeds the limit, closes the oldest connection of the client with the most
    /// connections.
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

    /// Waits until a connection has closed. Returns `None` at once if no connection is open.
    pub async fn ended(&mut self) -> Option<()> {
        // A failed task affects only its own client, so the error is ignored.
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
