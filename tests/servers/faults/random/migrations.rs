//! Migrates a prefix back and forth between the two groups, and waits for migrations to end after
//! the last fault.

use std::sync::atomic::Ordering;
use std::time::Duration;

use rand::RngExt;
use redlockd::proto::operator_service_client::OperatorServiceClient;
use redlockd::proto::{ListNodesRequest, MoveNamesRequest, Route};
use tokio::time::{sleep, timeout};
use tonic::Code;

use super::clients::Client;
use super::lease_history::{Migration, MigrationWait};
use super::plan::PROXIES;
use super::requests::MIGRATING_PREFIX;
use crate::oracle::history::RunTime;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long to wait for a response before trying again, so that a paused proxy causes little delay.
const CALL_TIMEOUT: Duration = Duration::from_millis(1_500);

/// The time allowed for one migration without faults. It is generous because speed is not tested.
const MIGRATION_TIMEOUT: Duration = Duration::from_secs(60);

fn other_group(group: &str) -> &'static str {
    if group == "default" { "eu" } else { "default" }
}

impl Client {
    /// Returns a proxy's route for the prefix, or `None` if the proxy is down or lacks a quorum.
    async fn route(&self, proxy: usize) -> Option<Route> {
        let mut operator = OperatorServiceClient::new(self.channel(proxy));
        let nodes = timeout(CALL_TIMEOUT, operator.list_nodes(ListNodesRequest {}))
            .await
            .ok()?
            .ok()?
            .into_inner();
        let route = nodes.routes.into_iter().find(|route| route.prefix == MIGRATING_PREFIX);
        (nodes.voting >= nodes.quorum)
            .then(|| route.unwrap_or(Route { group: "default".to_owned(), ..Route::default() }))
    }

    /// Sends `MoveNames`, and returns whether the prefix is now migrating to the group `to`.
    async fn move_prefix(&self, proxy: usize, to: &str) -> bool {
        let request = MoveNamesRequest {
            prefix: MIGRATING_PREFIX.to_owned(),
            group: to.to_owned(),
            ..Default::default()
        };
        let mut operator = OperatorServiceClient::new(self.channel(proxy));

        match timeout(CALL_TIMEOUT, operator.move_names(request)).await {
            Ok(Ok(response)) => {
                response.into_inner().route.is_some_and(|route| route.moves_to == to)
            }
            Ok(Err(status)) if status.code() == Code::InvalidArgument => panic!("{status:?}"),
            failure => {
                self.record.note(format_args!("migration to {to} not started: {failure:?}"));
                false
            }
        }
    }

    /// Starts one migration after another until the run stops.
    pub async fn run_migrations(mut self) {
        while !self.stopping.load(Ordering::Relaxed) {
            let proxy = self.rng.random_range(0..PROXIES);
            if let Some(route) = self.route(proxy).await {
                let to = other_group(&route.group);
                if self.move_prefix(proxy, to).await {
                    self.follow_migration(proxy, to).await;
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until a migration ends at the proxy that started it. Tries to abort one in five.
    async fn follow_migration(&mut self, proxy: usize, to: &'static str) {
        let started = self.record.now();
        self.record.note(format_args!("migration to {to} started at proxy {}", proxy + 1));
        let mut abort_at = self
            .rng
            .random_bool(0.2)
            .then(|| started + Duration::from_millis(self.rng.random_range(0..5_500)));

        let completed = loop {
            sleep(POLL_INTERVAL).await;
            if abort_at.take_if(|at| *at <= self.record.now()).is_some() {
                self.record.count("requests to abort a migration");
                let any_proxy = self.rng.random_range(0..PROXIES);
                self.move_prefix(any_proxy, other_group(to)).await;
            }
            match self.route(proxy).await {
                Some(route) if route.moves_to != to => break Some(route.group == to),
                _ if self.stopping.load(Ordering::Relaxed) => break None,
                _ => {}
            }
        };

        self.record.note(format_args!("migration to {to} completed: {completed:?}"));
        self.record.state().leases.migrations.push(Migration {
            to,
            during: started..self.record.now(),
            completed,
        });
    }

    /// Returns the prefix's group if all proxies agree on it and report no migration.
    async fn settled_group(&self) -> Option<String> {
        let mut groups = Vec::new();
        for proxy in 0..PROXIES {
            groups.push(self.route(proxy).await.filter(|route| route.moves_to.is_empty())?.group);
        }
        groups.dedup();
        groups.pop().filter(|_| groups.is_empty())
    }

    /// Waits, without any operator request, until no migration is running. Returns the prefix's
    /// group, or `None` after a timeout.
    pub async fn wait_for_no_migration(&self) -> Option<String> {
        let due = self.record.now() + MIGRATION_TIMEOUT;
        let mut group = self.settled_group().await;
        while group.is_none() && self.record.now() < due {
            sleep(POLL_INTERVAL).await;
            group = self.settled_group().await;
        }
        self.record_wait("no running migration".to_owned(), group.is_some(), due);
        group
    }

    /// Migrates the prefix out of the group `from`. Repeats the request, because it is refused soon
    /// after another migration, and because a migration can abort on a busy machine.
    pub async fn complete_migration(&self, from: &str) {
        let to = other_group(from);
        let due = self.record.now() + MIGRATION_TIMEOUT;
        let mut arrived = false;
        while !arrived && self.record.now() < due {
            self.move_prefix(0, to).await;
            sleep(POLL_INTERVAL).await;
            arrived = self.settled_group().await.is_some_and(|group| group == to);
        }

        if !arrived {
            let mut operator = OperatorServiceClient::new(self.channel(0));
            println!("{:?}", timeout(CALL_TIMEOUT, operator.list_nodes(ListNodesRequest {})).await);
        }
        self.record_wait(format!("a completed migration to {to}"), arrived, due);
    }

    fn record_wait(&self, what: String, reached: bool, due: RunTime) {
        let reached = reached.then(|| self.record.now());
        self.record.state().leases.migration_waits.push(MigrationWait { what, reached, due });
    }
}
