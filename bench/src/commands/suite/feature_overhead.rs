//! Measures how access control, lease auditing and tracing affect the throughput of a session.

use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Response};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::goals::GoalId;
use super::{CLIENTS, SuiteRunner};
use crate::Error;
use crate::driver::aggregate::throughput_ratio;
use crate::servers::{BenchServers, ClusterSize};
use crate::targets::BenchTarget;

/// The maximum time to wait for the proxy to export its first trace.
const FIRST_TRACE_TIMEOUT: Duration = Duration::from_secs(60);

/// Compares a proxy with access control, lease auditing and 1% trace sampling against a proxy with
/// none of them.
pub async fn measure(suite: &mut SuiteRunner<'_>) -> Result<(), Error> {
    let folder = tempfile::tempdir()?;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let access = folder.path().join("access.toml");
    let audit = folder.path().join("audit.log");
    std::fs::write(&access, "[anybody]\nlock = [\"*\"]\noperate = true\n")?;

    let mut all_on = suite.args.servers.clone();
    all_on.serve.extend([
        format!("--access-file={}", access.display()),
        format!("--audit-file={}", audit.display()),
        "--audit-leases=true".to_owned(),
        format!("--tracing-otlp-endpoint=http://{}", listener.local_addr()?),
        "--tracing-sample-ratio=0.01".to_owned(),
    ]);

    let (collected, mut has_traces) = watch::channel(());
    let mut collector = JoinSet::new();
    collector.spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            // Ignore errors, because the proxy reconnects.
            drop(serve_mock_collector(stream, &collected).await);
        }
    });

    let clusters = [
        BenchServers::start(&suite.args.servers, ClusterSize::default())?,
        BenchServers::start(&all_on, ClusterSize::default())?,
    ];
    let mut runs = Vec::new();
    for servers in &clusters {
        servers.wait_until_ready().await?;
        runs.push(suite.bench.prepare_target(BenchTarget::Stream, servers, CLIENTS).await?);
    }
    runs[1].setup.all_on = true;

    let mut runs = suite.bench.run_interleaved(runs, CLIENTS).await?;
    tokio::time::timeout(FIRST_TRACE_TIMEOUT, has_traces.changed())
        .await
        .map_err(|_| "the proxy exported no traces during the benchmark; increase --window")??;
    suite.goals.set(GoalId::AllOn, throughput_ratio(&runs[1].windows, &runs[0].windows));

    // Omit the baseline's row, because the target comparison already reports it.
    suite.bench.finish_target(runs.remove(0));
    suite.bench.add_rows(runs, CLIENTS, "access control, audit log and tracing");
    for servers in &clusters {
        suite.bench.check_no_leftover_keys(servers).await?;
    }
    Ok(())
}

/// Acts as a mock OTLP collector: discards each gRPC request and replies with an empty success
/// response.
async fn serve_mock_collector(
    stream: TcpStream,
    collected: &watch::Sender<()>,
) -> Result<(), Error> {
    let mut connection = h2::server::handshake(stream).await?;
    while let Some((request, mut respond)) = connection.accept().await.transpose()? {
        let mut body = request.into_body();
        let collected = collected.clone();
        tokio::spawn(async move {
            while let Some(data) = body.data().await {
                body.flow_control().release_capacity(data?.len())?;
            }

            let mut response = respond.send_response(
                Response::builder().header("content-type", "application/grpc").body(())?,
                false,
            )?;
            response.send_data(Bytes::from_static(&[0; 5]), false)?;
            response.send_trailers(HeaderMap::from_iter([(
                tonic::Status::GRPC_STATUS,
                HeaderValue::from(0),
            )]))?;
            collected.send_replace(());
            Ok::<(), Error>(())
        });
    }
    Ok(())
}
