//! Connects the clients of a target to the servers.

use super::{BenchRunner, TargetRun};
use crate::Error;
use crate::driver::workers::{ClientWorkload, LoadDriver, WorkerPool};
use crate::results::ServerSetup;
use crate::rpc_client::{H2Client, JsonClient, TonicClient};
use crate::servers::BenchServers;
use crate::targets::client::LockClient;
use crate::targets::set_nx::SetNxClient;
use crate::targets::{BenchTarget, bare, direct, etcd, rslock, stream, unary};
use crate::transport::ServerAddress;

impl BenchRunner {
    /// Connects `clients` clients for `target`, distributed over all proxies.
    pub async fn prepare_target<'a>(
        &mut self,
        target: BenchTarget,
        servers: &'a BenchServers,
        clients: usize,
    ) -> Result<TargetRun<'a>, Error> {
        self.prepare_target_at(target, servers, &servers.proxies(), clients).await
    }

    /// Connects `clients` clients for `target`, distributed over the given proxies.
    pub async fn prepare_target_at<'a>(
        &mut self,
        target: BenchTarget,
        servers: &'a BenchServers,
        proxies: &[ServerAddress],
        clients: usize,
    ) -> Result<TargetRun<'a>, Error> {
        if target.uses_proxy() {
            self.results.run.unoptimized_proxy |= servers.has_unoptimized_proxy().await;
        }

        let prefix = format!("{}{}", self.prefix(), self.name_set);
        let workload = ClientWorkload {
            names: self.settings.names,
            prefix,
            hold: self.settings.hold,
            log: servers.lock_log().cloned(),
        };
        let driver = self.connect_driver(target, servers, proxies, clients, workload).await?;

        let redis_cluster = servers.redis_cluster().is_some();
        let setup = ServerSetup {
            nodes: match target {
                BenchTarget::Etcd => 0,
                BenchTarget::SetNx if !redis_cluster => 1,
                _ => servers.node_count() as u32,
            },
            redis_cluster,
            proxies: if target.uses_proxy() { proxies.len() as u32 } else { 0 },
            ..ServerSetup::default()
        };
        Ok(TargetRun { target, servers, setup, driver, windows: vec![], outages: vec![] })
    }

    async fn connect_driver(
        &self,
        target: BenchTarget,
        servers: &BenchServers,
        proxies: &[ServerAddress],
        clients: usize,
        workload: ClientWorkload,
    ) -> Result<Box<dyn LoadDriver>, Error> {
        let options = self.settings.options;
        let load = &workload;
        Ok(match target {
            BenchTarget::Unary => {
                pool(unary::clients::<H2Client>(proxies, clients, options).await?, load)
            }
            BenchTarget::Json => {
                pool(unary::clients::<JsonClient>(proxies, clients, options).await?, load)
            }
            BenchTarget::Tonic => {
                pool(unary::clients::<TonicClient>(proxies, clients, options).await?, load)
            }
            BenchTarget::Stream => pool(stream::clients(proxies, clients, options).await?, load),
            BenchTarget::Direct => {
                pool(direct::clients(&servers.serve_arguments(), clients, options).await?, load)
            }
            BenchTarget::Bare => pool(bare::clients(servers, clients, options).await?, load),
            BenchTarget::Rslock => pool(
                rslock::clients(&servers.urls(), clients, options, load.names.is_contended())?,
                load,
            ),
            BenchTarget::SetNx => {
                pool(vec![SetNxClient::connect(servers, options).await?; clients], load)
            }
            BenchTarget::Etcd => {
                let etcd = self.etcd.as_ref().ok_or("the etcd target needs an etcd server")?;
                pool(etcd::clients(etcd, clients).await?, load)
            }
        })
    }
}

fn pool(clients: Vec<impl LockClient>, workload: &ClientWorkload) -> Box<dyn LoadDriver> {
    Box::new(WorkerPool::new(clients, workload))
}
