//! Runs a temporary Redis Cluster on a thread of its own.
//!
//! The cluster's functions block, and a server dies with the thread that started it. One long-lived
//! thread therefore does all the work, and the clients keep running during a fault.

use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use futures::channel::oneshot;
use redlockd::dev::redis_cluster::RedisCluster;
use redlockd::dev::{DevError, Server};

use crate::Error;

const THREAD_ENDED: &str = "the thread that runs the Redis Cluster has ended";

type Job = Box<dyn FnOnce(&mut RedisCluster) + Send>;

/// The size and the failure detection time of a temporary Redis Cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterLayout {
    pub shards: usize,
    /// The number of replicas in each shard.
    pub replicas: usize,
    pub node_timeout: Duration,
}

/// A temporary Redis Cluster, which is killed when dropped.
pub struct LocalCluster {
    url: String,
    pids: Arc<Mutex<Vec<u32>>>,
    /// The queue of the cluster's thread. `None` ends the thread.
    jobs: mpsc::Sender<Option<Job>>,
    thread: Option<JoinHandle<()>>,
}

impl LocalCluster {
    /// Starts the cluster, and waits until its members agree.
    pub fn start(program: Option<&Path>, layout: ClusterLayout) -> Result<Self, Error> {
        let program = program.map(Path::to_owned);
        let pids = Arc::<Mutex<Vec<u32>>>::default();
        let (jobs, queue) = mpsc::channel::<Option<Job>>();
        let (started, outcome) = mpsc::channel();

        let current_pids = pids.clone();
        let thread = std::thread::Builder::new().name("cluster".to_owned()).spawn(move || {
            let timeout = layout.node_timeout.as_millis().to_string();
            let options = |_| vec!["--cluster-node-timeout".to_owned(), timeout.clone()];
            let cluster =
                RedisCluster::start(program.as_deref(), layout.shards, layout.replicas, options);
            let mut cluster = match cluster {
                Ok(cluster) => cluster,
                Err(error) => return drop(started.send(Err(error))),
            };

            publish_pids(&cluster, &current_pids);
            drop(started.send(Ok(cluster.url())));
            while let Ok(Some(job)) = queue.recv() {
                job(&mut cluster);
                publish_pids(&cluster, &current_pids);
            }
        })?;

        let url = outcome.recv().map_err(|_| THREAD_ENDED)??;
        Ok(Self { url, pids, jobs, thread: Some(thread) })
    }

    /// Returns a `redis+cluster://` URL with every member as a seed.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Returns the process IDs of the members.
    pub fn pids(&self) -> Vec<u32> {
        self.pids.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Runs `job` on the cluster's thread.
    pub async fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce(&mut RedisCluster) -> Result<T, DevError> + Send + 'static,
    ) -> Result<T, Error> {
        let (sender, result) = oneshot::channel();
        let job: Job = Box::new(move |cluster| drop(sender.send(job(cluster))));
        self.jobs.send(Some(job)).map_err(|_| THREAD_ENDED)?;
        Ok(result.await.map_err(|_| THREAD_ENDED)??)
    }
}

fn publish_pids(cluster: &RedisCluster, pids: &Mutex<Vec<u32>>) {
    *pids.lock().unwrap_or_else(PoisonError::into_inner) =
        cluster.members().iter().map(Server::pid).collect();
}

impl Drop for LocalCluster {
    fn drop(&mut self) {
        // Wait for the thread, so that it removes the cluster's directory.
        drop(self.jobs.send(None));
        drop(self.thread.take().map(JoinHandle::join));
    }
}
